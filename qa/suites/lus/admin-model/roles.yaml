meta:
- desc: three OSDs, two lusd
roles:
- [mon.a, mgr.x, osd.0, osd.1, osd.2, client.0]
- [lus.a]
- [lus.b]
