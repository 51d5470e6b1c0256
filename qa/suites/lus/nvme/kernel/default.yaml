meta:
- desc: Debian's default kernel, with two I/O queues. In Debian 12 that is Linux 6.1 without DH-HMAC-CHAP
overrides:
  lus_nvme:
    cpus: 2
    skip: [authentication]
