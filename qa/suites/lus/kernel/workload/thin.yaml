meta:
- desc: the pool of a thin disk fills up; the host is warned, and hears why when it is full
overrides:
  ceph:
    log-ignorelist:
    - \(POOL_FULL\)
    - is full \(reached quota
  lusd:
    conf:
      lus_full_pool_wait: 10
      lus_pool_usage_interval: 1
tasks:
- workunit:
    timeout: 15m
    clients:
      client.0: [lus/kernel_thin.py]
