"""A guest of Debian 13, for NVMe/TCP with TLS: Debian 12 has no tlshd, and its nvme-cli cannot derive keys. It boots only with systemd.

nvme-cli of Debian forky is installed beside Debian 13's, because the two derive TLS keys differently.
"""

import fcntl
import hashlib
import pathlib
import platform
import shutil
import tempfile

from ui import Failure, progress
from vm import CACHE
from vm import image as base

NAME = "trixie"
# With this directory first in PATH, `nvme` is forky's.
FORKY_PATH = "/opt/forky/wrappers"
PACKAGES = (
    "bash coreutils util-linux mount grep sed mawk diffutils findutils procps kmod udev iproute2 libc-bin busybox-static qemu-guest-agent "
    "fio systemd nvme-cli ktls-utils keyutils linux-image-amd64"
).split()
MODULES = [*base.FIRST_MODULES, *base.MODULES, "tls", "gcm", "ctr", "ghash_generic"]
# /init has done the rest, and each further unit takes seconds under emulation.
BOOT_UNITS = ("systemd-journald.service", "systemd-udevd.service")
WRAPPER = """#!/bin/sh
lib=/opt/forky/usr/lib/x86_64-linux-gnu
exec $lib/ld-linux-x86-64.so.2 --library-path $lib /opt/forky/usr/sbin/nvme "$@"
"""


def image() -> pathlib.Path:
    """The folder with `vmlinux`, `initrd` and `root.img`. It is built again when a recipe changes."""
    made = CACHE / f"image-{NAME}"
    stamp = hashlib.sha256(base._stamp().encode() + pathlib.Path(__file__).read_bytes()).hexdigest()
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (made / "stamp").is_file() or (made / "stamp").read_text() != stamp:
            progress("vm", f"building the Debian 13 guest in {CACHE} (once, takes a few minutes)")
            with tempfile.TemporaryDirectory(prefix="new.", dir=CACHE) as name:
                new = _build(pathlib.Path(name))
                (new / "stamp").write_text(stamp)
                shutil.rmtree(made, ignore_errors=True)
                new.rename(made)
    return made


def _build(work: pathlib.Path) -> pathlib.Path:
    root, new = work / "root", work / "image"
    new.mkdir()
    packages, newer = _download(work / NAME, NAME, PACKAGES), _download(work / "forky", "forky", ["nvme-cli"])
    base._unpack(packages, root)
    base._unpack(newer, root / "opt/forky")
    base._settle(root)
    for pattern in ("system/sysinit.target.wants/*", "system-generators/*"):
        for path in (root / "usr/lib/systemd").glob(pattern):
            if path.name not in BOOT_UNITS:
                path.unlink()
    wrapper = root / FORKY_PATH.lstrip("/") / "nvme"
    wrapper.parent.mkdir()
    wrapper.write_text(WRAPPER)
    wrapper.chmod(0o755)

    (kernel,) = (root / "boot").glob("vmlinuz-*")
    release = kernel.name.removeprefix("vmlinuz-")
    (new / "vmlinux").write_bytes(base._elf(kernel.read_bytes()))
    shutil.rmtree(root / "boot")
    base._run(["chroot", root, "depmod", "-a", release])
    keep = {root / path for path in base._needed(root, release, MODULES)}
    for module in set((root / "usr/lib/modules").glob("*/kernel/**/*.ko*")) - keep:
        module.unlink()
    base._run(["chroot", root, "depmod", "-a", release])
    base._initramfs(new, root, base._needed(root, release, base.FIRST_MODULES))
    base._disk(root, new / "root.img")
    (new / "packages").write_text("".join(f"{package.name}\n" for package in packages + newer))
    return new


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
    return sorted(path for path in (folder / "archives").glob("*.deb") if not base.UNNEEDED.match(path.name))
