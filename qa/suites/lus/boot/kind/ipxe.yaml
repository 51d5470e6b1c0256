meta:
- desc: iPXE starts GRUB, which writes and reads after pauses and after a move of its disk
tasks:
- lus_boot:
    kind: ipxe
