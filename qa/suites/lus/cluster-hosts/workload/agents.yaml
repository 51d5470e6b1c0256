meta:
- desc: mpathpersist, fence_scsi, fence_mpath, and the steps of Windows' validation of a cluster's disks
tasks:
- workunit:
    timeout: 25m
    clients:
      client.0: [lus/cluster_hosts.py]
