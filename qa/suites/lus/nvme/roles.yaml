meta:
- desc: one OSD, three lusd in network namespaces, and a Linux host in a virtual machine
roles:
- [mon.a, mgr.x, osd.0, client.0]
- [lus.a]
- [lus.b]
- [lus.c]
overrides:
  install:
    ceph:
      extra_system_packages:
        deb: [cpio, qemu-system-x86, tshark]
        rpm: [cpio, qemu-kvm, wireshark-cli]
  lusd:
    cuts: true
