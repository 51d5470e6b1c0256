meta:
- desc: TLS with Debian 13's Linux 6.12, tlshd and nvme-cli, and with the nvme-cli of Debian forky
tasks:
- lus_nvme:
    kernel: trixie
    systemd: true
    scenarios: [tls-lifecycle, tls-clients]
