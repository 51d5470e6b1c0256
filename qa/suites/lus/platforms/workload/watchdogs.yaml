meta:
- desc: sbd, sanlock and the checks of fence_scsi and fence_mpath, while a daemon is killed and while Ceph stalls
overrides:
  ceph:
    conf:
      osd:
        # If a single OSD is frozen beyond its read lease, Ceph 16 can leave a placement group laggy for good.
        osd pool default read lease ratio: 10
    log-ignorelist:
    - \(OSDMAP_FLAGS\)
tasks:
- lus_platforms:
    scenarios: [watchdogs]
