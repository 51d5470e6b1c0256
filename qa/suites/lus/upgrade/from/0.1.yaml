meta:
- desc: from LUS 0.1
overrides:
  lus_failover:
    before: "0466af5"
