"""A Debian 13 guest with the software above the initiator: os-brick, libvirt, sbd, sanlock and the fence agents.

Unlike the other guests it has Python. It boots without systemd, and starts none of these programs by itself.
"""

import fcntl
import hashlib
import pathlib
import re
import shutil
import tempfile

from ui import progress
from vm import CACHE, releases
from vm import image as base

NAME = "platforms"
SUITE = "trixie"
PACKAGES = (
    "dmsetup open-iscsi multipath-tools sg3-utils sg3-utils-udev lsscsi python3-os-brick sbd sanlock fence-agents-scsi fence-agents-mpath "
    "libvirt-daemon libvirt-clients libvirt-daemon-driver-storage libvirt-daemon-driver-storage-iscsi libvirt-daemon-driver-storage-iscsi-direct"
).split()
PYTHON = re.compile(r"python3|libpython3|libsqlite")
# The other guests have nothing below /usr/share.
SHARED = ("usr/share/cluster/*", "usr/share/fence/*", "usr/share/ca-certificates/*")
# Directories that maintainer scripts or systemd would create.
DIRECTORIES = ("var/lib/iscsi", "var/log", "var/tmp", "etc/sysconfig", "etc/udev/rules.d", "etc/ssl/certs")


def image() -> pathlib.Path:
    """The folder with `vmlinux`, `initrd` and `root.img`. It is built again when a recipe changes."""
    made = CACHE / f"image-{NAME}"
    recipes = b"".join(pathlib.Path(path).read_bytes() for path in (releases.__file__, __file__))
    stamp = hashlib.sha256(base._stamp().encode() + recipes).hexdigest()
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{NAME}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (made / "stamp").is_file() or (made / "stamp").read_text() != stamp:
            progress("vm", f"building the guest with OpenStack's, libvirt's and Pacemaker's tools in {CACHE} (once, takes a few minutes)")
            with tempfile.TemporaryDirectory(prefix="new.", dir=CACHE) as name:
                new = _build(pathlib.Path(name))
                (new / "stamp").write_text(stamp)
                shutil.rmtree(made, ignore_errors=True)
                new.rename(made)
    return made


def _build(work: pathlib.Path) -> pathlib.Path:
    root, new = work / "root", work / "image"
    new.mkdir()
    packages = releases._download(work / SUITE, SUITE, [*releases.PACKAGES, *PACKAGES])
    packages += [path for path in (work / SUITE / "archives").glob("*.deb") if PYTHON.match(path.name)]
    base._unpack(packages, root)
    for package in packages:
        if package.name.startswith(("fence-agents", "ca-certificates")):
            _unpack_shared(package, root)
    base._settle(root)
    for name in DIRECTORIES:
        (root / name).mkdir(parents=True, exist_ok=True)
    shutil.rmtree(root / "var/run", ignore_errors=True)
    (root / "var/run").symlink_to("/run")
    # os-brick imports `requests`, which loads these certificates.
    (root / "etc/ssl/certs/ca-certificates.crt").write_bytes(b"".join(path.read_bytes() for path in sorted(root.glob("usr/share/ca-certificates/*/*.crt"))))
    # The emulated guest would take minutes to compile these modules at each boot.
    for script in ("import os_brick.initiator.connector", "import sys; sys.path.append('/usr/share/fence'); import fencing"):
        base._run(["chroot", root, "python3", "-c", script])

    (modules,) = (root / "usr/lib/modules").iterdir()
    (kernel,) = (*root.glob("boot/vmlinuz-*"), *modules.glob("vmlinuz"))
    (new / "vmlinux").write_bytes(base._elf(kernel.read_bytes()))
    kernel.unlink()
    base._initramfs(new, root, releases._keep_modules(root, modules))
    base._disk(root, new / "root.img")
    (new / "packages").write_text("".join(f"{package.name}\n" for package in sorted(packages)))
    return new


def _unpack_shared(package: pathlib.Path, root: pathlib.Path) -> None:
    with tempfile.TemporaryDirectory(dir=root.parent) as name:
        base._run(["dpkg-deb", "--extract", package, name])
        for pattern in SHARED:
            for path in pathlib.Path(name).glob(pattern):
                to = root / path.relative_to(name)
                to.parent.mkdir(parents=True, exist_ok=True)
                path.rename(to)
