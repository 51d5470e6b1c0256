"""Programs for a cluster of tools/vstart that do not come from cargo: the installed ones, or those in a release's archive."""

import os
import pathlib
import shutil
import tarfile

import build
from package_tree import BINARIES
from ui import Failure

# The origin of installed programs. Any other origin is the absolute path of an archive.
INSTALLED = "installed"


def require(origin: str, folder: pathlib.Path) -> None:
    """Fails unless `provide` will find lusd and lus."""
    if origin == INSTALLED:
        _installed(folder)
        return
    try:
        with tarfile.open(origin) as archive:
            files = {member.name for member in archive if member.isfile()}
    except (OSError, EOFError, tarfile.TarError) as error:
        raise Failure(f"cannot read {origin}: {str(error).splitlines()[0].rstrip(':')}", "give a release's lus-VERSION-linux-ARCH.tar.gz") from None
    missing = [BINARIES[name] for name in build.BINARIES if BINARIES[name] not in files]
    if missing:
        raise Failure(f"{origin} has no {' and no '.join(missing)}", "give a release's lus-VERSION-linux-ARCH.tar.gz")


def provide(origin: str, folder: pathlib.Path) -> None:
    """Fills `folder` with links to the installed programs, or with the programs of the archive."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    if origin == INSTALLED:
        for name, path in _installed(folder).items():
            (folder / name).symlink_to(path)
        return
    names = {path: name for name, path in BINARIES.items()}
    with tarfile.open(origin) as archive:
        for member in archive:
            if member.isfile() and member.name in names and (content := archive.extractfile(member)):
                with (folder / names[member.name]).open("wb") as program:
                    shutil.copyfileobj(content, program)
                (folder / names[member.name]).chmod(0o755)


def _installed(folder: pathlib.Path) -> dict[str, pathlib.Path]:
    """`tools/vstart env` adds `folder` or cargo's output to PATH. Programs there are not installed."""
    own = {folder, *map(build.bin_dir, build.PROFILES)}
    path = ":".join(entry for entry in os.get_exec_path() if pathlib.Path(entry) not in own)
    found = {name: pathlib.Path(program).absolute() for name in build.BINARIES if (program := shutil.which(name, path=path))}
    missing = [name for name in build.BINARIES if name not in found]
    if missing:
        raise Failure(f"not installed: {' '.join(missing)}", "install a release's packages lusd and lus (doc/install.md), or leave out --installed")
    return found
