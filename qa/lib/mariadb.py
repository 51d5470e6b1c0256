"""Debian's MariaDB, unpacked and not installed. A guest runs it from a disk, and this machine runs its `innochecksum`."""

import pathlib
import platform
import re
import tempfile

import qa
from vm import CACHE, releases

PACKAGES = ["mariadb-server-core", "mariadb-client-core"]
UNPACKED = CACHE / "mariadb"
# The guest has this machine's release of Debian, so both have their own C library.
LIBRARIES = "{root}/usr/lib/x86_64-linux-gnu:{root}/lib/x86_64-linux-gnu"


def disk_image() -> pathlib.Path:
    """An ext4 image with the programs. The first call downloads them."""
    image = UNPACKED / "programs.img"
    if not image.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="new.", dir=CACHE) as name:
            work = pathlib.Path(name)
            root = work / "made" / "root"
            root.mkdir(parents=True)
            for package in releases._download(work, platform.freedesktop_os_release()["VERSION_CODENAME"], PACKAGES):
                if not package.name.startswith("libc6_"):
                    qa.run(["dpkg-deb", "--extract", package, root], timeout=600)
            qa.run(["mke2fs", "-q", "-t", "ext4", "-O", "^has_journal", "-d", root, root.with_name(image.name), "256M"], timeout=600)
            root.parent.rename(UNPACKED)
    return image


def _command(program: str) -> list[str]:
    root = UNPACKED / "root"
    return ["env", f"LD_LIBRARY_PATH={LIBRARIES.format(root=root)}", str(root / "usr" / program)]


def data_archive(folder: pathlib.Path, options: list[str], statements: str) -> pathlib.Path:
    """A tar file of a new data directory, after these statements of one line each. An emulated guest would take minutes to make it."""
    data, archive = folder / "data", folder / "data.tar"
    data.mkdir()
    qa.run([*_command("sbin/mariadbd"), *options, f"--basedir={UNPACKED}/root/usr", f"--datadir={data}", "--bootstrap"], stdin=statements, timeout=600)
    qa.run(["tar", "-cf", archive, "-C", data, "."])
    return archive


def invalid_pages(file: pathlib.Path) -> list[int]:
    """The pages of a tablespace whose checksums `innochecksum` rejects."""
    done = qa.run([*_command("bin/innochecksum"), "--allow-mismatches=1000000", file], check=False)
    pages = [int(page) for page in re.findall(r"page::(\d+) invalid", done.stdout + done.stderr)]
    qa.require(pages or done.returncode == 0, f"innochecksum cannot judge {file}: {done.stdout}{done.stderr}")
    return pages
