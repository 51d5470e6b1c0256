"""Finds what a binary needs beyond the oldest supported systems: Enterprise Linux 9 and Ubuntu 22.04, with Ceph 16.2."""

import pathlib
import re

from commands import output_of

# The newest symbol version of each family. Enterprise Linux 9 sets these limits, with glibc 2.34, GCC 11 and OpenSSL 3.0.
NEWEST = {"GLIBC": (2, 34), "GLIBCXX": (3, 4, 29), "CXXABI": (1, 3, 13), "GCC": (7, 0, 0), "LIBRADOS": (14, 2, 0), "OPENSSL": (3, 0, 0)}
LIBRARIES = re.compile(
    r"ld-linux-[\w-]+\.so\.\d|lib[cm]\.so\.6|libgcc_s\.so\.1|libstdc\+\+\.so\.6|librados\.so\.2|librbd\.so\.1|libtcmalloc_minimal\.so\.4"
    r"|libssl\.so\.3|libcrypto\.so\.3"
)
# Ceph's C functions have no symbol versions, so only a list tells which of them a release has.
CEPH_SYMBOLS = pathlib.Path(__file__).with_name("ceph-16.2-symbols.txt")
_OF_CEPH = re.compile(r"rados_|rbd_|_Z\w*lib(rados|rbd)")


def too_new_for_ceph(binary: pathlib.Path) -> list[str]:
    """The functions of librados and librbd that the binary needs and Ceph 16.2 lacks, one message each."""
    known = set(CEPH_SYMBOLS.read_text().splitlines())
    needed = [name for name in _undefined(binary) if _OF_CEPH.match(name.partition("@")[0])]
    return [f"{binary.name} needs {name}, which Ceph 16.2 lacks" for name in needed if name.partition("@")[0] not in known]


def too_new_for_system(binary: pathlib.Path) -> list[str]:
    """The libraries and symbol versions that the binary needs and the oldest systems lack, one message each."""
    headers = output_of("objdump", "--private-headers", binary)
    problems = [f"{binary.name} needs the library {name}" for name in re.findall(r"(?m)^\s*NEEDED\s+(\S+)", headers) if not LIBRARIES.fullmatch(name)]
    # The loader refuses a binary for a missing version even if all its symbols are weak, or if it has none, as GLIBC_ABI_DT_RELR.
    for version in re.findall(r"(?m)^\s+0x\w+ 0x\w+ \d+ (\S+)$", headers.partition("Version References:")[2]):
        if not _is_old_enough(version):
            symbols = [name.partition("@")[0] for name in _undefined(binary) if name.endswith(f"@{version}")]
            problems.append(f"{binary.name} needs {version}" + (f" for {', '.join(symbols)}" if symbols else ""))
    return problems


def _is_old_enough(version: str) -> bool:
    parsed = re.fullmatch(r"([A-Z]+)_(\d+(?:\.\d+)*)", version)
    return parsed is not None and tuple(map(int, parsed[2].split("."))) <= NEWEST.get(parsed[1], ())


def _undefined(binary: pathlib.Path) -> list[str]:
    return [line.split()[-1] for line in output_of("nm", "--dynamic", "--undefined-only", binary).splitlines()]
