meta:
- desc: a disk's names and size on the host, and libvirt's pools
tasks:
- lus_platforms:
    scenarios: [one-name, resize, libvirt-direct-pool, libvirt-kernel-pool]
