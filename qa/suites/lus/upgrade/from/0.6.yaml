meta:
- desc: from LUS 0.6, with iSCSI and NVMe hosts that also write through forwarders
overrides:
  lusd:
    cuts: true
  lus_failover:
    before: "bf0d36c"
    all_hosts: true
