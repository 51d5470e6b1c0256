meta:
- desc: the manual's procedures, and the host's files
tasks:
- lus_nvme:
    kernel: "6.12"
    systemd: true
    scenarios: [access-changes, other-site, host-files]
