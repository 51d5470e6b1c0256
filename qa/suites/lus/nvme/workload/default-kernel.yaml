meta:
- desc: Debian's default kernel, with two I/O queues. In Debian 12 that is Linux 6.1, without DH-HMAC-CHAP
tasks:
- lus_nvme:
    cpus: 2
    scenarios: [protocol, commands, properties, events, reservations, held-write, held-first-write, policies, no-path]
