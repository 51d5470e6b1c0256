meta:
- desc: fence_scsi fences a node whose writes wait at a forwarder, and the node returns
tasks:
- workunit:
    timeout: 15m
    clients:
      client.0: [lus/fence_queued_writes.py]
