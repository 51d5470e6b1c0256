"""The crates that are linked into the programs: their licence notices for the packages, and the SBOM of a release.

Cargo says which crates these are. Build scripts, procedural macros and the dependencies of tests are not linked, and are left out."""

import dataclasses
import json
import pathlib
import re
import shutil
import tempfile
import tomllib
from collections.abc import Sequence

import build
import cross
from commands import output_of
from ui import Failure

NOTICES = "THIRD-PARTY-NOTICES"
# One list serves all architectures, so that the packages without programs are the same for all.
TARGETS = tuple(f"{machine}-unknown-linux-gnu" for machine in cross.ARCHITECTURES.values())
_LICENCE_FILE = re.compile(r"(?i)((un)?licen[cs]e|copying|copyright|notice)([-_][\w.-]*)?(\.txt|\.md)?")
_RULE = "=" * 79
_PREFACE = f"""\
The programs of LUS contain the crates that this file lists, and the standard
library of Rust, which is copyright The Rust Project Developers and used under
the Apache License 2.0. That library includes further crates, such as addr2line,
gimli and rustc-demangle, which are used under the same licence.
The programs load Ceph's libraries, OpenSSL and tcmalloc from the system, whose
packages have their own notices.

{_RULE}
The Apache License 2.0, for LUS and for each crate that offers it without a text
{_RULE}
"""


@dataclasses.dataclass(frozen=True)
class Crate:
    name: str
    version: str
    # An SPDX expression.
    licence: str
    authors: tuple[str, ...]
    # The unpacked source. None for the crates of LUS.
    folder: pathlib.Path | None


def linked(root: pathlib.Path) -> list[Crate]:
    """Cargo downloads the crates that it lacks."""
    cargo = build.require_cargo()
    selection = [*(f"--package={name}" for name in build.BINARIES), *(f"--target={target}" for target in TARGETS)]
    tree = output_of(cargo, "tree", "--locked", *selection, "--edges=normal,no-proc-macro", "--prefix=none", "--format={p}", cwd=root)
    wanted = set(re.findall(r"(?m)^(\S+) v(\S+)", tree))
    metadata = json.loads(output_of(cargo, "metadata", "--locked", "--format-version=1", *(f"--filter-platform={target}" for target in TARGETS), cwd=root))
    crates = []
    for package in metadata["packages"]:
        if (package["name"], package["version"]) in wanted:
            folder = pathlib.Path(package["manifest_path"]).parent if package["source"] else None
            # Old crates write a choice of licences with a slash.
            licence = re.sub(r" ?/ ?", " OR ", package["license"] or "")
            crates.append(Crate(package["name"], package["version"], licence, tuple(package["authors"]), folder))
    return sorted(crates, key=lambda crate: (crate.name, crate.version))


def notices(crates: Sequence[Crate]) -> str:
    """The crates' own licence files, with their copyright lines. A text that several crates share appears once."""
    users: dict[str, list[str]] = {}
    for crate in crates:
        for text in _texts(crate):
            users.setdefault(text, []).append(f"{crate.name} {crate.version} ({crate.licence})")
    sections = ["\n".join((_RULE, *dict.fromkeys(names), _RULE, "", text, "")) for text, names in users.items()]
    return "\n".join((_PREFACE, (build.ROOT / "LICENSE").read_text(), *sections))


def _texts(crate: Crate) -> list[str]:
    if crate.folder is None:
        return []
    files = sorted(path for path in crate.folder.rglob("*") if _LICENCE_FILE.fullmatch(path.name) and path.suffix != ".rs" and path.is_file())
    if files:
        return [path.read_text(errors="replace").strip("\n") for path in files]
    if "Apache-2.0" not in crate.licence.split(" OR "):
        raise Failure(f"the crate {crate.name} {crate.version} lacks the text of its licence '{crate.licence}'", "use a version of it that has the text")
    return [f"By {', '.join(crate.authors) or 'its authors'}. Used under the Apache License 2.0, which is at the top of this file."]


def require_syft() -> None:
    if shutil.which("syft") is None:
        raise Failure("syft, which writes the SBOM, is not installed", "install it from https://github.com/anchore/syft or conda-forge")


def write_sbom(root: pathlib.Path, version: str, path: pathlib.Path) -> None:
    """Writes CycloneDX. Syft reads a lock file that has only the linked crates, and cannot find their licences in it."""
    crates = {(crate.name, crate.version): crate for crate in linked(root)}
    lock = tomllib.loads((root / "Cargo.lock").read_text())
    entries = [entry for entry in lock["package"] if (entry["name"], entry["version"]) in crates]
    tables = ["[[package]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in entry.items()) for entry in entries]
    with tempfile.TemporaryDirectory(prefix="lus-sbom-") as folder:
        pathlib.Path(folder, "Cargo.lock").write_text("\n".join([f"version = {lock['version']}\n", *tables]))
        settings = {"SYFT_CHECK_FOR_APP_UPDATE": "false", "SYFT_FILE_METADATA_SELECTION": "none"}
        options = ("--source-name=lus", f"--source-version={version}", "--output=cyclonedx-json")
        sbom = json.loads(output_of("syft", "scan", f"dir:{folder}", *options, variables=settings))
    components = [component for component in sbom.get("components", []) if component["type"] == "library"]
    if {(component["name"], component["version"]) for component in components} != crates.keys():
        raise Failure("syft's SBOM does not list exactly the linked crates", "use syft 1.44 or later")
    for component in components:
        component["licenses"] = [{"expression": crates[component["name"], component["version"]].licence}]
    path.write_text(json.dumps(sbom | {"components": components}, indent=1) + "\n")
