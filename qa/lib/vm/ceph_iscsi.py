"""A Debian 12 guest with ceph-iscsi and tcmu-runner, the gateway that LUS replaces.

It boots only with systemd, and their units are not enabled.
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

NAME = "ceph-iscsi"
SUITE = "bookworm"
PACKAGES = (
    "bash coreutils util-linux mount grep sed mawk findutils procps kmod udev iproute2 libc-bin busybox-static qemu-guest-agent systemd dbus "
    "curl ceph-common ceph-iscsi tcmu-runner linux-image-amd64"
).split()
PYTHON = re.compile(r"python3|libpython3|libsqlite")
MODULES = "virtio_net virtio_console virtio_rng crc32c_intel target_core_user iscsi_target_mod md5".split()
# Directories that maintainer scripts would create.
DIRECTORIES = ("etc/ceph", "etc/rtslib-fb-target", "var/log/rbd-target-api", "var/log/rbd-target-gw", "var/log/ceph", "var/tmp")


def image() -> pathlib.Path:
    """The folder with `vmlinux`, `initrd` and `root.img`. It is built again when a recipe changes."""
    made = CACHE / f"image-{NAME}"
    recipes = b"".join(pathlib.Path(path).read_bytes() for path in (releases.__file__, __file__))
    stamp = hashlib.sha256(base._stamp().encode() + recipes).hexdigest()
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{NAME}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (made / "stamp").is_file() or (made / "stamp").read_text() != stamp:
            progress("vm", f"building the guest with ceph-iscsi in {CACHE} (once, takes a few minutes)")
            with tempfile.TemporaryDirectory(prefix="new.", dir=CACHE) as name:
                new = _build(pathlib.Path(name))
                (new / "stamp").write_text(stamp)
                shutil.rmtree(made, ignore_errors=True)
                new.rename(made)
    return made


def _build(work: pathlib.Path) -> pathlib.Path:
    root, new = work / "root", work / "image"
    new.mkdir()
    packages = releases._download(work / SUITE, SUITE, PACKAGES)
    packages += [path for path in (work / SUITE / "archives").glob("*.deb") if PYTHON.match(path.name)]
    base._unpack(packages, root)
    base._settle(root)
    # The other guests lack these files. ceph-iscsi reads os-release, and the unit of tcmu-runner waits for a name on D-Bus.
    for pattern in ("base-files_*", "dbus-system-bus-common_*", "systemd_*"):
        base._run(["dpkg-deb", "--extract", *(work / SUITE / "archives").glob(pattern), work / "extra"])
    shutil.copy(work / "extra/usr/lib/os-release", root / "etc")
    shutil.copytree(work / "extra/usr/share/dbus-1", root / "usr/share/dbus-1")
    base._run(["chroot", root, "systemd-sysusers", "dbus.conf"])
    for name in DIRECTORIES:
        (root / name).mkdir(parents=True, exist_ok=True)
    # `systemctl enable` would pass these scripts to update-rc.d, which is written in Perl.
    shutil.rmtree(root / "etc/init.d")
    (root / "var/run").symlink_to("/run")
    # The units cannot write to /usr, so the emulated guest would compile each module at every start.
    base._run(["chroot", root, "python3", "-m", "compileall", "-qq", "/usr/lib/python3", "/usr/lib/python3.11"])
    for pattern in ("system/sysinit.target.wants/*", "system-generators/*"):
        for path in (root / "usr/lib/systemd").glob(pattern):
            if path.name not in releases.BOOT_UNITS:
                path.unlink()

    (modules,) = (root / "usr/lib/modules").iterdir()
    (kernel,) = root.glob("boot/vmlinuz-*")
    (new / "vmlinux").write_bytes(base._elf(kernel.read_bytes()))
    kernel.unlink()
    base._initramfs(new, root, _keep_modules(root, modules))
    base._disk(root, new / "root.img")
    (new / "packages").write_text("".join(f"{package.name}\n" for package in sorted(packages)))
    return new


def _keep_modules(root: pathlib.Path, modules: pathlib.Path) -> list[str]:
    """Removes the modules that a gateway does not need, and returns those of the initramfs."""
    for directory in releases.UNUSED_MODULES:
        shutil.rmtree(modules / "kernel" / directory)
    depmod = ["chroot", root, "depmod", "-a", modules.name]
    base._run(depmod)
    keep = {root / path for path in base._needed(root, modules.name, [*base.FIRST_MODULES, *MODULES])}
    for module in set(modules.glob("kernel/**/*.ko*")) - keep:
        module.unlink()
    base._run(depmod)
    return base._needed(root, modules.name, base.FIRST_MODULES)
