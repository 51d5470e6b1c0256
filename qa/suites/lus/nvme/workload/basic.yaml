meta:
- desc: the protocol, events, reservations, authentication, a stale write, and the manual's procedures
tasks:
- lus_nvme:
    kernel: "6.12"
    systemd: true
    scenarios: [protocol, commands, properties, events, reservations, authentication, control, held-write, access-changes, other-site, host-files]
