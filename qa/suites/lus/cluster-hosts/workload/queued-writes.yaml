meta:
- desc: fence_scsi fences a node whose writes wait at a forwarder, and the node returns
overrides:
  lusd:
    conf:
      lus_command_window: 512
tasks:
- workunit:
    timeout: 15m
    clients:
      client.0: [lus/fence_queued_writes.py]
