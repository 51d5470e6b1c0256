meta:
- desc: Debian takes its root disk over through the iBFT, and writes through a daemon's restart and its kill
tasks:
- lus_boot:
    kind: linux
