meta:
- desc: every test of libiscsi's conformance suite, each on a fresh disk
overrides:
  lusd:
    conf:
      # One test sleeps for a minute and answers nothing meanwhile.
      lus_nop_timeout: 90
tasks:
- workunit:
    timeout: 45m
    clients:
      client.0: [lus/conformance.py]
    env:
      LEAST: "209"
      # Seconds for one test. The limit only guards against a hang.
      LIMIT: "120"
