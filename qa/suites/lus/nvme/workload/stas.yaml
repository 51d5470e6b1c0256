meta:
- desc: Debian 13's nvme-stas follows the discovery log, during and after a host's grace period
tasks:
- lus_nvme:
    kernel: platforms
    scenarios: [stas]
