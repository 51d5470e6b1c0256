meta:
- desc: the protocol, events, reservations, authentication and a stale write
tasks:
- lus_nvme:
    scenarios: [protocol, commands, events, reservations, authentication, control, held-write]
