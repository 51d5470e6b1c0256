"""Debian packages that conflict with the installed ones. They are unpacked below target, and the machine keeps its own.

    target/packages/root    the files of the packages, and of the dependencies that the machine lacks
    target/packages/bin     a script for each program, which runs it with the libraries and modules in root
    target/packages/done    an empty file for each package that is complete
"""

import fcntl
import os
import pathlib
import subprocess
import sysconfig
import tempfile
from collections.abc import Sequence

from build import ROOT
from commands import output_of
from ui import Failure

FOLDER = ROOT / "target" / "packages"

_SCRIPT = """\
#!/bin/sh
root=$(dirname "$(readlink -f "$0")")/../root
triplet={triplet}
export LD_LIBRARY_PATH="$root/usr/lib/$triplet:$root/lib/$triplet${{LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}}"
export QEMU_MODULE_DIR="$root/usr/lib/$triplet/qemu"
exec "$root/{program}" {options}"$@"
"""
# QEMU looks for firmware relative to its binary, but some firmware packages may be installed on the machine.
_FIRMWARE = "".join(f'-L "{root}{folder}" ' for root in ("$root", "") for folder in ("/usr/share/qemu", "/usr/share/seabios", "/usr/lib/ipxe/qemu"))


def has(name: str) -> bool:
    """Whether the package is unpacked."""
    return (FOLDER / "done" / name).exists()


def extend_path(*, even_if_empty: bool = False) -> None:
    """Lets this process and its children find the unpacked programs before the machine's."""
    folder, path = FOLDER / "bin", os.environ.get("PATH", os.defpath)
    if (even_if_empty or folder.is_dir()) and str(folder) not in path.split(":"):
        os.environ["PATH"] = f"{folder}:{path}"


def add(names: Sequence[str], versions: Sequence[str]) -> None:
    """Unpacks `versions`, each a NAME=VERSION, which are the packages `names` and their missing dependencies."""
    for folder in ("root", "bin", "done"):
        (FOLDER / folder).mkdir(parents=True, exist_ok=True)
    with (FOLDER / "lock").open("w") as lock, tempfile.TemporaryDirectory(dir=FOLDER) as downloads:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if all(map(has, names)):
            return
        # apt's own user may not write there, and says so.
        done = subprocess.run(["apt-get", "download", *versions], cwd=downloads, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Failure(f"apt-get cannot download {' '.join(names)}: {(done.stderr or done.stdout).strip()}")
        for package in sorted(pathlib.Path(downloads).glob("*.deb")):
            files = output_of("dpkg-deb", "--vextract", package, FOLDER / "root").splitlines()
            for file in map(pathlib.PurePosixPath, files):
                if str(file.parent) in ("bin", "sbin", "usr/bin", "usr/sbin"):
                    _write_script(file)
        for name in names:
            (FOLDER / "done" / name).touch()
    extend_path()


def _write_script(program: pathlib.PurePosixPath) -> None:
    options = _FIRMWARE if program.name.startswith("qemu-system-") else ""
    script, partial = FOLDER / "bin" / program.name, FOLDER / "script.partial"
    partial.write_text(_SCRIPT.format(triplet=sysconfig.get_config_var("MULTIARCH"), program=program, options=options))
    partial.chmod(0o755)
    partial.replace(script)
