meta:
- desc: from LUS 0.10, with iSCSI and NVMe hosts that also write through forwarders
overrides:
  lusd:
    cuts: true
  lus_failover:
    before: "d559910"
    all_hosts: true
