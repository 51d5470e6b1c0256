meta:
- desc: three lusd
roles:
- [mon.a, mgr.x, osd.0, osd.1, osd.2, client.0]
- [lus.a]
- [lus.b]
- [lus.c]
overrides:
  install:
    ceph:
      extra_system_packages:
        deb: [cpio, qemu-system-x86]
        rpm: [cpio, qemu-kvm]
