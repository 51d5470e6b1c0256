"""Makes Debian packages, RPMs and a tar archive of a staged tree (package_tree.py). Nothing is compiled here."""

import dataclasses
import email.utils
import pathlib
import platform
import re
import shutil
import tarfile
import time

import cross
import package_tree
from commands import output_of
from package_tree import TOOLS


@dataclasses.dataclass(frozen=True)
class Release:
    """The input of every format."""

    tree: pathlib.Path
    # Debian's name of it.
    architecture: str
    version: str
    # The commit's time, in seconds since the Unix epoch.
    time: int

    @property
    def machine(self) -> str:
        """The name of the architecture for Linux and RPM."""
        return cross.ARCHITECTURES.get(self.architecture, self.architecture)


def deb(release: Release, work: pathlib.Path) -> list[pathlib.Path]:
    """The version ends in the build machine's Debian release, whose glibc may be a dependency."""
    source = work / "source"
    shutil.copytree(release.tree, source)
    shutil.copytree(TOOLS / "debian", source / "debian")
    shutil.copy(source / "usr/lib/udev/rules.d/60-lus.rules", source / "debian/lus-host.lus.udev")
    shutil.copy(source / "usr/lib/systemd/system/lus-nvme-connect.service", source / "debian/lus-host.lus-nvme-connect.service")
    version = f"{release.version}+deb{platform.freedesktop_os_release().get('VERSION_ID', '')}"
    entry = f"lus ({version}) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- {_maintainer()}  {email.utils.formatdate(release.time)}\n"
    (source / "debian/changelog").write_text(entry)
    variables = {}
    if cross.is_needed(release.architecture):
        with (source / "debian/shlibs.local").open("a") as libraries:
            libraries.write((TOOLS / "debian/shlibs.cross").read_text())
        variables["LUS_LIBRARIES"] = ":".join(str(cross.SYSROOT / folder / cross.GNU_TYPE) for folder in ("lib", "usr/lib"))
    # -d: the build needs no build-essential.
    output_of("dpkg-buildpackage", f"--host-arch={release.architecture}", "-b", "-d", "-us", "-uc", cwd=source, variables=variables)
    return sorted(work.glob("*.deb"))


def rpm(release: Release, work: pathlib.Path) -> list[pathlib.Path]:
    """Debian's rpmbuild makes them, so the spec file uses no macro of another distribution."""
    macros = {
        "_topdir": work,
        "lus_tree": _stripped(release, work),
        "lus_version": release.version,
        "lus_packager": _maintainer(),
        "lus_date": time.strftime("%a %b %d %Y", time.gmtime(release.time)),
    }
    output_of("rpmbuild", "-bb", f"--target={release.machine}-linux", *(f"--define={name} {value}" for name, value in macros.items()), TOOLS / "rpm/lus.spec")
    return sorted(work.glob("RPMS/*/*.rpm"))


def tar(release: Release, work: pathlib.Path) -> list[pathlib.Path]:
    """The files below usr of a gateway, an admin node and a manager, for unpacking in /."""
    tree, archive = _stripped(release, work), work / f"lus-{release.version}-linux-{release.machine}.tar.gz"

    def as_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "root", "root", release.time
        return member

    with tarfile.open(archive, "w:gz", compresslevel=6) as file:
        for path in sorted(tree.glob("usr/**/*")):
            name = path.relative_to(tree)
            is_for_hosts = "udev" in name.parts or "lus-host" in name.parts or name.stem in ("lus-nvme-connect", "tlshd-lus")
            # An entry for a shared directory such as usr/bin would change its mode, or replace a symbolic link.
            if not is_for_hosts and (path.is_file() or "lus" in name.parts):
                file.add(path, str(name), recursive=False, filter=as_root)
    return [archive]


def _stripped(release: Release, work: pathlib.Path) -> pathlib.Path:
    shutil.copytree(release.tree, work / "tree")
    package_tree.strip_debug_info(work / "tree", release.architecture)
    return work / "tree"


def _maintainer() -> str:
    return str(re.findall(r"(?m)^Maintainer: (.*)", (TOOLS / "debian/control").read_text())[0])
