meta:
- desc: sbd, sanlock and the checks of fence_scsi and fence_mpath, while a daemon is killed and while Ceph stalls
overrides:
  ceph:
    log-ignorelist:
    - \(OSDMAP_FLAGS\)
tasks:
- lus_platforms:
    scenarios: [watchdogs]
