meta:
- desc: the UEFI firmware's initiator starts GRUB, which writes and reads after pauses and after a move of its disk
tasks:
- lus_boot:
    kind: edk2
