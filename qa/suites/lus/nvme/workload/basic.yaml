meta:
- desc: the protocol, events, reservations, authentication, and a stale write
tasks:
- lus_nvme:
    kernel: "6.12"
    systemd: true
    scenarios: [protocol, commands, properties, events, reservations, authentication, control, held-write]
