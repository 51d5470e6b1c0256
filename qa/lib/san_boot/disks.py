"""Bootable disks with one partition."""

import pathlib
import shutil

import qa
from san_boot import PACKAGES
from systems import clean_system
from vm import loader

_SERIAL = "serial\nterminal_input serial\nterminal_output serial\nterminfo serial dumb\n"
_MODULES = "part_msdos fat ext2 normal loadenv hashsum gcry_sha256 linux".split()
_DEBIAN = ("initramfs-tools", "linux-image-cloud-amd64", "open-iscsi", "busybox", "zstd")
_STEP_S = 600


def grub(folder: pathlib.Path, files: dict[str, bytes]) -> pathlib.Path:
    """Makes a disk that boots to GRUB's prompt under a BIOS and under UEFI. Its FAT file system has `files` and an empty `grubenv`."""
    tree, partition = folder / "tree", folder / "partition"
    (tree / "EFI/BOOT").mkdir(parents=True)
    for name, data in files.items():
        (tree / name).write_bytes(data)
    qa.run(["grub-editenv", tree / "grubenv", "create"])
    qa.run(["grub-mkimage", "--format=x86_64-efi", "--prefix=/", "--output", tree / "EFI/BOOT/BOOTX64.EFI", *_MODULES])
    qa.run(["mkfs.vfat", "-C", partition, "16384"])
    qa.run(["mcopy", "-s", "-i", partition, *tree.iterdir(), "::"])
    return _with_loader(folder, partition, "")


def debian(folder: pathlib.Path, host: str) -> pathlib.Path:
    """Makes a disk for a BIOS with Debian's kernel, initramfs and open-iscsi as they are packaged. It boots to a root shell."""
    tree, partition = folder / "tree", folder / "partition"
    tree.mkdir()
    qa.run(["tar", "--extract", "--file", clean_system.archive(clean_system.OWN_SUITE, _DEBIAN), "--directory", tree], timeout=_STEP_S)
    (tree / "etc/iscsi/initiatorname.iscsi").write_text(f"InitiatorName={host}\n")
    # GRUB 2.06 cannot read a file system with a checksum seed.
    qa.run(["mke2fs", "-q", "-t", "ext4", "-O", "^metadata_csum_seed", "-L", "san-root", "-d", tree, partition, "640M"], timeout=_STEP_S)
    shutil.rmtree(tree)
    options = f"{loader.KERNEL_OPTIONS} quiet iscsi_auto root=LABEL=san-root rw init=/bin/sh"
    return _with_loader(folder, partition, f"linux /vmlinuz {options}\ninitrd /initrd.img\nboot\n")


def fat_file(disk: pathlib.Path, name: str) -> str:
    """Returns a text file of a disk that `grub` has made."""
    return qa.run(["mtype", "-i", f"{disk}@@{loader.ROOM}", f"::{name}"]).stdout


def ext4_file(disk: pathlib.Path, name: str) -> str:
    """Checks the file system of a disk that `debian` has made, and returns a text file of it."""
    partition = f"{disk}?offset={loader.ROOM}"
    qa.run(["e2fsck", "-f", "-n", partition], timeout=_STEP_S)
    return qa.run(["debugfs", "-R", f"cat {name}", partition]).stdout


def _with_loader(folder: pathlib.Path, partition: pathlib.Path, commands: str) -> pathlib.Path:
    disk, core, config = folder / "disk", folder / "core", folder / "config"
    config.write_text(_SERIAL + commands)
    modules = ["biosdisk", "serial", "terminal", "terminfo", *_MODULES]
    qa.run(["grub-mkimage", "--format=i386-pc", "--prefix=(hd0,msdos1)/", "--config", config, "--output", core, *modules])
    loader.write(disk, (pathlib.Path(PACKAGES["grub-pc-bin"]).read_bytes(), core.read_bytes()), partition)
    qa.run(["dd", f"if={partition}", f"of={disk}", "bs=1M", f"seek={loader.ROOM >> 20}", "conv=sparse"], timeout=_STEP_S)
    partition.unlink()
    return disk
