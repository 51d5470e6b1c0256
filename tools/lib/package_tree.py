"""Lays out the files of all packages as they are installed. Every package format is made from this tree."""

import dataclasses
import pathlib
import shutil

import build
import cross
import modules
import third_party
from commands import output_of

TOOLS = build.ROOT / "tools"
HOSTS = build.ROOT / "doc" / "hosts"
# Name in cargo's output directory -> installed path.
BINARIES = {"lus": "usr/bin/lus", "lusd": "usr/bin/lusd", build.PORTAL_HELPER: f"usr/libexec/lus/{build.PORTAL_HELPER}"}
# Shell -> where it looks for the completions of `lus`.
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/lus",
    "fish": "usr/share/fish/vendor_completions.d/lus.fish",
    "zsh": "usr/share/zsh/site-functions/_lus",
}
# Installed path -> source. The units are in tools/debian under the names that debhelper requires.
FILES = {
    "etc/default/ceph-lus-api": TOOLS / "debian/lus.ceph-lus-api.default",
    "etc/multipath/conf.d/lus.conf": HOSTS / "multipath-lus.conf",
    "etc/needrestart/conf.d/ceph-lus.conf": TOOLS / "needrestart/ceph-lus.conf",
    "usr/lib/firewalld/services/ceph-lus.xml": TOOLS / "firewalld/ceph-lus.xml",
    "usr/lib/firewalld/services/ceph-lus-peer.xml": TOOLS / "firewalld/ceph-lus-peer.xml",
    "usr/lib/systemd/system/ceph-lus.target": TOOLS / "debian/lusd.ceph-lus.target",
    "usr/lib/systemd/system/ceph-lus@.service": TOOLS / "debian/lusd@.ceph-lus.service",
    "usr/lib/systemd/system/ceph-lus-api.service": TOOLS / "debian/lus.ceph-lus-api.service",
    "usr/lib/systemd/system/ceph-lus-backup.service": TOOLS / "debian/lus.ceph-lus-backup.service",
    "usr/lib/systemd/system/ceph-lus-backup.timer": TOOLS / "debian/lus.ceph-lus-backup.timer",
    "usr/lib/systemd/system/lus-nvme-connect.service": HOSTS / "lus-nvme-connect.service",
    "usr/lib/systemd/system/tlshd.service.d/tlshd-lus.conf": HOSTS / "tlshd-lus.conf",
    "usr/lib/udev/rules.d/60-lus.rules": HOSTS / "60-lus.rules",
    "usr/libexec/lus/lusd-of-host": TOOLS / "container/lusd-of-host",
    "usr/libexec/lus-host/lus-nvme-connect": HOSTS / "lus-nvme-connect",
    "usr/share/doc/lus-host/examples/iscsid-lus.conf": HOSTS / "iscsid-lus.conf",
    "usr/share/licenses/lus/LICENSE": build.ROOT / "LICENSE",
}


@dataclasses.dataclass(frozen=True)
class Programs:
    """The result of a build."""

    # Debian's name of it.
    architecture: str
    bin_dir: pathlib.Path
    # The same programs in a form that this machine can run.
    runnable: pathlib.Path


def stage(root: pathlib.Path, programs: Programs) -> None:
    """Fills `root`. tools/debian/*.install and tools/rpm/lus.spec divide the files among the packages."""
    for path, source in {**FILES, **{path: programs.bin_dir / name for name, path in BINARIES.items()}}.items():
        shutil.copyfile(source, _with_parents(root / path))
        (root / path).chmod(0o755 if path.startswith(("usr/bin/", "usr/libexec/")) else 0o644)
    (root / "usr/share/licenses/lus" / third_party.NOTICES).write_text(third_party.notices(third_party.linked(build.ROOT)))
    lus, lusd, man = programs.runnable / "lus", programs.runnable / "lusd", root / "usr/share/man/man8"
    for shell, path in COMPLETIONS.items():
        _with_parents(root / path).write_text(output_of(lus, "completion", shell) + "\n")
    man.mkdir(parents=True)
    output_of(lus, "man", man)
    output_of("help2man", "--no-info", "--section=8", "--manual=LUS", "--name=Ceph iSCSI and NVMe/TCP gateway", f"--output={man / 'lusd.8'}", lusd)
    _copy_files(modules.OURS, root / "usr/share/ceph/mgr/lus")
    _copy_files(TOOLS / "monitoring", root / "usr/share/lus/monitoring")


def strip_debug_info(root: pathlib.Path, architecture: str) -> None:
    """Keeps the symbol tables, so that crash reports name functions. Only the Debian packages have separate debug files."""
    output_of(f"{cross.GNU_TYPE}-strip" if cross.is_needed(architecture) else "strip", "--strip-debug", *(root / path for path in BINARIES.values()))


def _with_parents(file: pathlib.Path) -> pathlib.Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    return file


def _copy_files(source: pathlib.Path, target: pathlib.Path) -> None:
    """Copies without the modes of the checkout, which depend on its owner's umask."""
    for file in source.rglob("*"):
        if file.is_file() and "__pycache__" not in file.parts and not file.name.endswith(".test.yml"):
            shutil.copyfile(file, _with_parents(target / file.relative_to(source)))
