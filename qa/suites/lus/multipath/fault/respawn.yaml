meta:
- desc: each lusd in turn is SIGKILLed, and started a second later as by systemd
tasks:
- lus_multipath:
    faults: [respawn]
