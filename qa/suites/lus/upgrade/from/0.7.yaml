meta:
- desc: from LUS 0.7, with iSCSI and NVMe hosts that also write through forwarders
overrides:
  lusd:
    cuts: true
  lus_failover:
    before: "0f1fef5"
    all_hosts: true
