meta:
- desc: the host's files with Debian forky's Linux, tlshd and nvme-cli, through TLS key changes and reboots
tasks:
- lus_nvme:
    kernel: forky
    systemd: true
    scenarios: [tls-reboot, host-files]
