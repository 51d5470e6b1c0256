"""Boot from SAN: a diskless virtual machine whose firmware logs in to LUS, and the disks that it boots."""

# In the format of tools/lib/packages.py. qa/run installs them for the jobs that need them.
PACKAGES = {
    "dosfstools": "mkfs.vfat",
    "grub-efi-amd64-bin": "/usr/lib/grub/x86_64-efi/normal.mod",
    "grub-pc-bin": "/usr/lib/grub/i386-pc/boot.img",
    "ipxe": "/usr/lib/ipxe/ipxe.lkrn",
    "mtools": "mcopy",
    "ovmf": "/usr/share/OVMF/OVMF_CODE_4M.fd",
}
