meta:
- desc: from LUS 0.5, with iSCSI and NVMe hosts that also write through forwarders
overrides:
  lusd:
    cuts: true
  lus_failover:
    before: "dab999a"
    all_hosts: true
