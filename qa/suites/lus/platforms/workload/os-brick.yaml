meta:
- desc: os-brick connects, extends and disconnects a volume, over iSCSI with one path and with multipath, and over NVMe
tasks:
- lus_platforms:
    scenarios: [os-brick-one-path, os-brick-multipath, os-brick-nvme]
