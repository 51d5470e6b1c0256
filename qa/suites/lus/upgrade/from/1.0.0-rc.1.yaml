meta:
- desc: from LUS 1.0.0-rc.1, with iSCSI and NVMe hosts that also write through forwarders
overrides:
  lusd:
    cuts: true
  lus_failover:
    before: "6489f4c"
    all_hosts: true
