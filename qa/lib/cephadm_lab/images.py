"""The LUS images of the lab's hosts."""

import hashlib
import os
import pathlib
import shutil

import qa
from cephadm_lab.lab import CEPH_IMAGE, Lab
from systems import clean_system

OLD_COMMIT = "80e7ed2"
OLD_IMAGE = "localhost/lus:0.3"
BUILD_S = 3600
# The hosts have no Rust. The real tools/package runs on this machine, and this one hands over its archive.
PACKAGE = '#!/bin/sh\nwhile [ "$1" != --output ]; do shift; done\ncp /lab/package/lus-*.tar.gz "$2"\n'


def provide_checkout(lab: Lab) -> str:
    """Gives the hosts /lab/checkout to build from, and gw1 the program `lus`. Returns an image name that changes with the daemon."""
    profile = os.environ.get("LUS_PROFILE") or "release"
    built = pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or qa.ROOT / "target") / ("debug" if profile == "dev" else profile)
    shutil.copytree(qa.ROOT / "tools/container", lab.share / "checkout/tools/container", dirs_exist_ok=True)
    _write_script(lab.share / "checkout/tools/package", PACKAGE)
    shutil.copy(built / "lus", lab.share)
    lab.gw1.run("ln -sf /lab/lus /usr/local/bin")
    shutil.rmtree(lab.share / "package", ignore_errors=True)
    digest = hashlib.sha256()
    for file in (built / "lusd", built / "lusd-portal-helper", qa.ROOT / "tools/container/lusd-of-host"):
        digest.update(file.read_bytes())
    return f"localhost/lus:{digest.hexdigest()[:8]}"


def pack(lab: Lab) -> None:
    """Makes the archive for /lab/checkout, once in each run."""
    if not (lab.share / "package").exists():
        clean_system.pack(lab.share / "package", "--format=tar")


def build(lab: Lab, name: str) -> None:
    """Builds this checkout's image on both hosts, unless they have it."""
    if not _exists(lab, name):
        pack(lab)
        lab.on_all(f"/lab/checkout/tools/container/build --base {CEPH_IMAGE} {name}")


def build_old(lab: Lab, binaries: pathlib.Path | None) -> None:
    """Builds the image of LUS 0.3, with its own entry point. Its `lus` is /lab/old/usr/bin/lus."""
    if _exists(lab, OLD_IMAGE):
        return
    binaries = binaries or pathlib.Path(qa.run([qa.QA / "lib/build-released", OLD_COMMIT], timeout=BUILD_S).stdout.strip()).parent
    tree = lab.share / "old"
    for path in (tree / "usr/bin/lus", tree / "usr/bin/lusd", tree / "usr/libexec/lus/lusd-portal-helper"):
        path.parent.mkdir(parents=True, exist_ok=True)
        qa.run(["strip", "-o", path, binaries / path.name])
    _write_script(tree / "usr/libexec/lus/lusd-of-host", qa.run(["git", "-C", qa.ROOT, "show", f"{OLD_COMMIT}:tools/container/lusd-of-host"]).stdout)
    qa.run(["tar", "-C", tree, "-cf", lab.share / "old.tar", "usr"])
    lab.on_all(f"/lab/checkout/tools/container/build --base {CEPH_IMAGE} --archive /lab/old.tar {OLD_IMAGE}")


def _exists(lab: Lab, name: str) -> bool:
    return all(node.attempt(f"podman image exists {name}").returncode == 0 for node in lab.nodes)


def _write_script(path: pathlib.Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)
