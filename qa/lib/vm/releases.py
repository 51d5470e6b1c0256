"""Guests of Debian 13 and forky, for NVMe/TCP with TLS: Debian 12 has no tlshd, and its nvme-cli cannot derive keys. They boot only with systemd.

The Debian 13 guest has forky's nvme-cli beside its own, because the two derive TLS keys differently.
"""

import fcntl
import hashlib
import pathlib
import platform
import re
import shutil
import tempfile

from ui import Failure, progress
from vm import CACHE
from vm import image as base

SUITES = ("trixie", "forky")
# With this directory first in PATH, `nvme` is forky's.
FORKY_PATH = "/opt/forky/wrappers"
PACKAGES = (
    "bash coreutils util-linux mount grep sed mawk diffutils findutils procps kmod udev iproute2 libc-bin busybox-static qemu-guest-agent "
    "fio systemd nvme-cli ktls-utils keyutils linux-image-amd64"
).split()
# In forky, linux-base-VERSION has the kernel's list of built-in modules.
KERNEL_BASE = re.compile(r"linux-base-\d")
MODULES = [*base.FIRST_MODULES, *base.MODULES, "tls", "ocfs2", "ocfs2_dlmfs", "ocfs2_stack_o2cb"]
# depmod would spend most of its time on these directories.
UNUSED_MODULES = ("sound", "drivers/gpu", "drivers/iio", "drivers/media", "drivers/net/ethernet", "drivers/net/wireless")
# /init has done the rest, and each further unit takes seconds under emulation.
BOOT_UNITS = ("systemd-journald.service", "systemd-udevd.service")
WRAPPER = """#!/bin/sh
lib=/opt/forky/usr/lib/x86_64-linux-gnu
exec $lib/ld-linux-x86-64.so.2 --library-path $lib /opt/forky/usr/sbin/nvme "$@"
"""


def image(suite: str) -> pathlib.Path:
    """The folder with `vmlinux`, `initrd` and `root.img`. It is built again when a recipe changes."""
    made = CACHE / f"image-{suite}"
    stamp = hashlib.sha256(base._stamp().encode() + pathlib.Path(__file__).read_bytes()).hexdigest()
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (made / "stamp").is_file() or (made / "stamp").read_text() != stamp:
            progress("vm", f"building the Debian {suite} guest in {CACHE} (once, takes a few minutes)")
            with tempfile.TemporaryDirectory(prefix="new.", dir=CACHE) as name:
                new = _build(pathlib.Path(name), suite)
                (new / "stamp").write_text(stamp)
                shutil.rmtree(made, ignore_errors=True)
                new.rename(made)
    return made


def _build(work: pathlib.Path, suite: str) -> pathlib.Path:
    root, new = work / "root", work / "image"
    new.mkdir()
    packages = _download(work / suite, suite, PACKAGES)
    base._unpack(packages, root)
    if suite == "trixie":
        packages += _add_forky_nvme(work / "forky", root)
    base._settle(root)
    for pattern in ("system/sysinit.target.wants/*", "system-generators/*"):
        for path in (root / "usr/lib/systemd").glob(pattern):
            if path.name not in BOOT_UNITS:
                path.unlink()

    (modules,) = (root / "usr/lib/modules").iterdir()
    (kernel,) = (*root.glob("boot/vmlinuz-*"), *modules.glob("vmlinuz"))
    (new / "vmlinux").write_bytes(base._elf(kernel.read_bytes()))
    kernel.unlink()
    base._initramfs(new, root, _keep_modules(root, modules))
    base._disk(root, new / "root.img")
    (new / "packages").write_text("".join(f"{package.name}\n" for package in packages))
    return new


def _add_forky_nvme(folder: pathlib.Path, root: pathlib.Path) -> list[pathlib.Path]:
    """Returns the packages that it has unpacked."""
    packages = _download(folder, "forky", ["nvme-cli"])
    base._unpack(packages, root / "opt/forky")
    wrapper = root / FORKY_PATH.lstrip("/") / "nvme"
    wrapper.parent.mkdir()
    wrapper.write_text(WRAPPER)
    wrapper.chmod(0o755)
    return packages


def _keep_modules(root: pathlib.Path, modules: pathlib.Path) -> list[str]:
    """Removes the modules that the guest does not need, and returns those of the initramfs."""

    def by_name(pattern: str) -> dict[str, pathlib.Path]:
        return {path.name.partition(".")[0].replace("-", "_"): path for path in modules.glob(pattern)}

    for directory in UNUSED_MODULES:
        shutil.rmtree(modules / "kernel" / directory)
    depmod = ["chroot", root, "depmod", "-a", modules.name]
    base._run(depmod)
    # Kernels differ in which modules are built in, and in the names of their ciphers and hashes.
    present = by_name("kernel/**/*.ko*")
    wanted = [name for name in (*MODULES, *by_name("kernel/crypto/*.ko*")) if name in present]
    keep = {root / path for path in base._needed(root, modules.name, wanted)}
    for module in set(present.values()) - keep:
        module.unlink()
    base._run(depmod)
    return base._needed(root, modules.name, [name for name in base.FIRST_MODULES if name in present])


def _download(folder: pathlib.Path, suite: str, names: list[str]) -> list[pathlib.Path]:
    """Downloads packages and their dependencies from this machine's Debian mirror, with private package lists."""
    own = platform.freedesktop_os_release().get("VERSION_CODENAME", "")
    mirrors = base._run(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", f"Codename: {own}"]).split()
    if not mirrors:
        raise Failure(f"apt knows no mirror of Debian {own}", "apt-get update")
    for name in ("lists/partial", "archives/partial", "empty"):
        (folder / name).mkdir(parents=True)
    (folder / "status").touch()
    (folder / "sources.list").write_text(f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] {mirrors[0]} {suite} main\n")
    settings = {
        "Dir::State": folder,
        "Dir::State::status": folder / "status",
        "Dir::Cache": folder,
        "Dir::Etc::SourceList": folder / "sources.list",
        "Dir::Etc::SourceParts": folder / "empty",
        "Acquire::Languages": "none",
        # A mirror of Debian testing may lag behind by more than the validity of a package list.
        "Acquire::Check-Valid-Until": suite != "forky",
        "APT::Sandbox::User": "root",
    }
    apt = ["apt-get", "--quiet=2", *(f"-o{name}={value}" for name, value in settings.items())]
    base._run([*apt, "update", "--error-on=any"])
    base._run([*apt, "install", "--download-only", "--no-install-recommends", *names])
    return sorted(path for path in (folder / "archives").glob("*.deb") if KERNEL_BASE.match(path.name) or not base.UNNEEDED.match(path.name))
