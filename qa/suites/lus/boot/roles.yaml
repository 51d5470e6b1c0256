meta:
- desc: one OSD, two lusd on a bridge, and a diskless virtual machine
roles:
- [mon.a, mgr.x, osd.0, client.0]
- [lus.a]
- [lus.b]
overrides:
  lusd:
    cuts: true
