meta:
- desc: from LUS 0.3
overrides:
  lus_failover:
    before: "80e7ed2"
