"""Container images without a registry: this checkout's programs and entry point, with this machine's libraries and Python."""

import hashlib
import json
import os
import pathlib
import re
import shutil
import sys
import tempfile

import qa

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import build  # noqa: E402
import package  # noqa: E402

# Two names of one image. The first is that of doc/rook.md.
NAMES = (f"localhost/lus:{package.cargo_version(qa.ROOT)}", "localhost/lus:next")
PAUSE = "localhost/pause:1"
ENTRY_POINT = "/usr/libexec/lus/lusd-of-host"
_PROGRAMS = ("usr/bin/lus", "usr/bin/lusd", "usr/libexec/lus/lusd-portal-helper")
_TOOLS = ("/bin/sh", "/bin/cat", "/bin/ls", "/bin/sleep", "/bin/tar", "/usr/bin/test", "/usr/bin/python3")


def binaries() -> pathlib.Path:
    """The directory with the programs of LUS_PROFILE, or else with those built last."""
    return build.bin_dir(os.environ.get("LUS_PROFILE") or build.newest_profile() or "dev")


def write(archive: pathlib.Path) -> None:
    """Writes all images in the format of `docker save`. They share their only layer."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as name:
        work = pathlib.Path(name)
        _populate(work / "root")
        qa.run(["tar", "-C", work / "root", "-cf", work / "layer.tar", "."], timeout=600)
        with open(work / "layer.tar", "rb") as layer:
            rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.file_digest(layer, 'sha256').hexdigest()}"]}
        platform = {"os": "linux", "architecture": qa.run(["dpkg", "--print-architecture"]).stdout.strip()}
        manifest = []
        for file, names, command in (("lus.json", NAMES, [ENTRY_POINT]), ("pause.json", (PAUSE,), ["sleep", "infinity"])):
            (work / file).write_text(json.dumps({**platform, "rootfs": rootfs, "config": {"Entrypoint": command, "Env": ["PATH=/usr/bin:/bin"]}}))
            manifest.append({"Config": file, "RepoTags": names, "Layers": ["layer.tar"]})
        (work / "manifest.json").write_text(json.dumps(manifest))
        qa.run(["tar", "-C", work, "-cf", archive, "manifest.json", "lus.json", "pause.json", "layer.tar"], timeout=600)


def _populate(root: pathlib.Path) -> None:
    for folder in ("usr/bin", "usr/libexec/lus", "etc/ceph", "run", "tmp", "var/lib/ceph"):
        (root / folder).mkdir(parents=True)
    (root / "var/run").symlink_to("../run")
    (root / "etc/passwd").write_text("root:x:0:0::/:\nceph:x:167:167::/var/lib/ceph:\n")
    (root / "etc/group").write_text("root:x:0:\nceph:x:167:\n")
    # As in Ceph's packages.
    os.chown(root / "var/lib/ceph", 167, 167)
    (root / "var/lib/ceph").chmod(0o750)
    programs = [root / path for path in _PROGRAMS]
    for program in programs:
        qa.run(["strip", "-o", program, binaries() / program.name], timeout=600)
    shutil.copy(qa.ROOT / "tools/container/lusd-of-host", f"{root}{ENTRY_POINT}")
    python = pathlib.Path("/usr/lib") / pathlib.Path("/usr/bin/python3").resolve().name
    shutil.copytree(python, f"{root}{python}", ignore=shutil.ignore_patterns("config-*", "test", "sitecustomize.py"))
    libraries = set(re.findall(r"\s(/\S+) \(", qa.run(["ldd", *programs, *_TOOLS, *python.glob("lib-dynload/*.so")]).stdout))
    qa.run(["cp", "--dereference", "--parents", *_TOOLS, *libraries, root])
    # The image has no ld.so.conf that would name Ceph's private directory.
    for library in list(root.rglob("ceph/libceph-common*")):
        (library.parent.parent / library.name).symlink_to(f"ceph/{library.name}")
