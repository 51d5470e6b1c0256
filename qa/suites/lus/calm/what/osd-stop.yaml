meta:
- desc: one OSD after the other stands still for some seconds, for a minute
overrides:
  ceph:
    log-ignorelist:
    - \(OSD_SLOW_PING_TIME_
tasks:
- lus_failover:
    fault: osd-stop
    # Each OSD has had each length of a stop by then.
    seconds: 50
    rounds: 1
