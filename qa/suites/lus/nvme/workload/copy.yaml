meta:
- desc: Copy between namespaces with Debian 13's nvme-cli, while the owner of each is killed
tasks:
- lus_nvme:
    kernel: trixie
    scenarios: [copy]
