meta:
- desc: from LUS 0.8, with iSCSI and NVMe hosts that also write through forwarders
overrides:
  lusd:
    cuts: true
  lus_failover:
    before: "3d3f8ab"
    all_hosts: true
