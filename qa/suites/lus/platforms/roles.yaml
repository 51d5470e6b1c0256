meta:
- desc: one OSD, two lusd in network namespaces, and a Linux host in a virtual machine
roles:
- [mon.a, mgr.x, osd.0, client.0]
- [lus.a]
- [lus.b]
overrides:
  install:
    ceph:
      extra_system_packages:
        deb: [cpio, qemu-system-x86]
        rpm: [cpio, qemu-kvm]
  lusd:
    cuts: true
