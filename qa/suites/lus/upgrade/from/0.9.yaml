meta:
- desc: from LUS 0.9, with iSCSI and NVMe hosts that also write through forwarders
overrides:
  lusd:
    cuts: true
  lus_failover:
    before: "dbe0248"
    all_hosts: true
