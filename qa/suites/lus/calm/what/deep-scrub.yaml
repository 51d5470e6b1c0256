meta:
- desc: all placement groups are scrubbed deeply, again and again, for a minute
overrides:
  ceph:
    conf:
      osd:
        # With one at a time, placement groups mostly wait for their turn.
        osd max scrubs: 8
tasks:
- lus_failover:
    fault: deep-scrub
    seconds: 45
    rounds: 1
