"""tools/package: Debian packages, RPMs and a tar archive of this checkout, from one build."""

import argparse
import os
import pathlib
import re
import shutil
import sys
import tempfile
import tomllib

import abi
import build
import cross
import package_formats
import package_tree
import packages
import ui
from commands import output_of
from ui import Failure, progress

PROGRAM = "tools/package"
ABOUT = """\
Builds this checkout once, and packs it as the Debian packages and RPMs lusd, lus, lus-host and ceph-mgr-lus, and as a tar archive.
Prints their paths. Built on Debian 12, they also suit Ubuntu 22.04, Enterprise Linux 9 and later systems (doc/install.md).
Uncommitted changes are packed too, and the version then contains "dirty". An x86-64 machine can also build for arm64.
"""
FORMATS = {"deb": package_formats.deb, "rpm": package_formats.rpm, "tar": package_formats.tar}
# The files of an earlier run. Other files in the output directory are kept.
EARLIER = re.compile(r"(lusd?|lus-host|ceph-mgr-lus)(-dbgsym)?[-_]\d.*\.(deb|rpm|tar\.gz)")


def main() -> int:
    """Parses the arguments, builds, prints the paths."""
    parser = argparse.ArgumentParser(prog=PROGRAM, description=ABOUT, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--format", choices=FORMATS, action="append", help="make only this format (repeatable)")
    parser.add_argument("--arch", choices=cross.ARCHITECTURES, default=cross.native(), help="the architecture of the nodes (default: this machine's)")
    parser.add_argument("--output", type=pathlib.Path, metavar="DIR", help="where the packages go, replacing earlier ones (default: target/package)")
    parser.add_argument("--portable", action="store_true", help="fail instead of warning if the binaries need more than glibc 2.34")
    parser.add_argument("--profile", choices=build.PROFILES, default="release", help="dev packs the unoptimized build, for tests (default: release)")
    parser.add_argument("--no-build", action="store_true", help="take the existing binaries")
    parser.add_argument("--install", action="store_true", help="install the Debian packages that this needs, if they are missing")
    options = parser.parse_args()
    try:
        is_cross = cross.is_needed(options.arch)
        bin_dir = cross.bin_dir(options.profile) if is_cross else build.bin_dir(options.profile)
        packages.ensure(options.install, packages.PACKAGE, {} if options.no_build else packages.BUILD, cross.PACKAGES if is_cross else {})
        if is_cross:
            cross.ensure_sysroot()
        if is_cross and not options.no_build:
            cross.require_rust(options.install)
            build.build(options.profile, f"--target={cross.TARGET}", env=cross.environment())
        elif not options.no_build:
            build.build(options.profile)
        missing = [name for name in package_tree.BINARIES if not (bin_dir / name).exists()]
        if missing:
            raise Failure(f"{bin_dir} has no {' and no '.join(missing)}", "leave out --no-build")
        check_abi([bin_dir / name for name in package_tree.BINARIES], options.portable or is_cross)
        number = version(build.ROOT) + (".dev" if options.profile == "dev" else "")
        programs = package_tree.Programs(options.arch, bin_dir, cross.emulated(options.profile) if is_cross else bin_dir)
        for path in pack(programs, number, options.format or list(FORMATS), options.output or build.target_dir() / "package"):
            print(path)
    except (Failure, OSError) as error:
        ui.report(error if isinstance(error, Failure) else Failure(str(error)), PROGRAM)
        return 1
    except KeyboardInterrupt:
        ui.report(Failure("interrupted"), PROGRAM)
        return 130
    return 0


def cargo_version(root: pathlib.Path) -> str:
    return str(tomllib.loads((root / "Cargo.toml").read_text())["workspace"]["package"]["version"])


def version(root: pathlib.Path) -> str:
    """Cargo's version, the commit's time, by which a later commit sorts higher, and the commit's hash.

    A pre-release gets a tilde, as in 1.0.0~rc.1, which dpkg and rpm sort before 1.0.0."""
    commit = output_of("git", "-C", root, "log", "-1", "--date=format-local:%Y%m%d%H%M%S", "--format=%cd")
    name = output_of("git", "-C", root, "describe", "--always", "--exclude=*", "--dirty=.dirty")
    return f"{cargo_version(root).replace('-', '~')}+git{commit}.{name}"


def file_name(package: pathlib.Path) -> str:
    """Spells a pre-release as Cargo does. GitHub would rename a download with a tilde, which SHA256SUMS then does not list."""
    return package.name.replace("~", "-")


def check_abi(binaries: list[pathlib.Path], portable: bool) -> None:
    """A newer function of Ceph is always an error, because the packages declare 16.2. A newer glibc appears in their dependencies."""
    ceph = [problem for binary in binaries for problem in abi.too_new_for_ceph(binary)]
    if ceph:
        raise Failure("; ".join(ceph), "use only functions that tools/lib/ceph-16.2-symbols.txt lists")
    system = [problem for binary in binaries for problem in abi.too_new_for_system(binary)]
    if system and portable:
        raise Failure(f"too new for Enterprise Linux 9: {'; '.join(system)}", "build on Debian 12")
    if system:
        progress("warning", f"these packages will not run on Enterprise Linux 9 or other older systems; build on Debian 12 for those: {'; '.join(system)}")


def pack(programs: package_tree.Programs, number: str, formats: list[str], output: pathlib.Path) -> list[pathlib.Path]:
    """Makes the packages. Those of an earlier run are replaced only when all formats have succeeded."""
    output.mkdir(parents=True, exist_ok=True)
    umask = os.umask(0o022)
    try:
        with tempfile.TemporaryDirectory(prefix="lus-package-") as folder:
            work, made = pathlib.Path(folder), []
            time = int(output_of("git", "-C", build.ROOT, "log", "-1", "--format=%ct"))
            release = package_formats.Release(work / "tree", programs.architecture, number, time)
            package_tree.stage(release.tree, programs)
            for name in dict.fromkeys(formats):
                progress("package", f"{name} {number}")
                (work / name).mkdir()
                made += FORMATS[name](release, work / name)
            for earlier in output.iterdir():
                if EARLIER.fullmatch(earlier.name):
                    earlier.unlink()
            return [pathlib.Path(shutil.move(path, output.absolute() / file_name(path))) for path in made]
    finally:
        os.umask(umask)


if __name__ == "__main__":
    sys.exit(main())
