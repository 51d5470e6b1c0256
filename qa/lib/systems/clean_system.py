"""A clean Debian in a folder, our packages for it, and what a host does with the daemon in there."""

import hashlib
import os
import pathlib
import platform
import re
import subprocess
from collections.abc import Iterable

import clusters
import qa

NAMES = ("ceph-mgr-lus", "lus", "lus-host", "lusd")
OWN_SUITE = platform.freedesktop_os_release().get("VERSION_CODENAME", "")
ENV = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C.UTF-8", "MANPAGER": "cat"}
TARGET = f"{qa.IQN}:packaged"
LIMIT_S = 800
START_S = 60


def pack(folder: pathlib.Path, *options: str) -> list[pathlib.Path]:
    """Runs tools/package on the existing binaries of LUS_PROFILE, with fast compression."""
    env = {**os.environ, "DEB_BUILD_OPTIONS": "noautodbgsym", "DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
    words = [qa.ROOT / "tools/package", "--no-build", "--profile", os.environ.get("LUS_PROFILE") or "release", "--output", folder, *options]
    return [pathlib.Path(path) for path in qa.run(words, env=env, timeout=LIMIT_S).stdout.splitlines()]


def packages(folder: pathlib.Path, *options: str) -> list[pathlib.Path]:
    """The Debian packages. `options` may add other formats to the folder."""
    debs = [path for path in pack(folder, "--format=deb", *options) if path.suffix == ".deb"]
    qa.require({deb.name.split("_")[0] for deb in debs} == set(NAMES), f"other packages than {NAMES}: {debs}")
    return debs


def archive(suite: str, wanted: Iterable[str] = ()) -> pathlib.Path:
    """A system with apt and these packages, as a tar file. It is kept in target/qa/systems."""
    names = sorted(wanted)
    kept = qa.BUILD / "systems" / f"{suite}-{hashlib.sha256(' '.join(names).encode()).hexdigest()[:12]}.tar"
    if not kept.exists():
        mirror = qa.run(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", f"Codename: {OWN_SUITE}"]).stdout.split()
        qa.require(mirror, f"no Debian {OWN_SUITE} in the apt sources of this machine")
        qa.say(f"makes a system of {suite} with {' '.join(['apt', *names])}")
        kept.parent.mkdir(parents=True, exist_ok=True)
        new = kept.with_suffix(".new.tar")
        more = [f"--include={name}" for name in names]
        if suite == "forky":
            # A mirror of Debian testing may lag behind by more than the time for which a package list is valid.
            more.append('--aptopt=Acquire::Check-Valid-Until "false"')
        qa.run(["mmdebstrap", "--variant=apt", "--dpkgopt=force-unsafe-io", *more, suite, new, mirror[0]], timeout=LIMIT_S)
        new.rename(kept)
    return kept


class System:
    """The files below `root`. What runs there shares the network of this machine, and sees none of its processes."""

    def __init__(self, root: pathlib.Path) -> None:
        self.root = root
        self.portal = f"127.0.0.1:{qa.free_port()}"

    def unpack(self, tar: pathlib.Path, *only: str) -> None:
        """Takes the files of an `archive`."""
        self.root.mkdir(parents=True, exist_ok=True)
        qa.run(["tar", "-C", self.root, "-xf", tar, *only])

    def path(self, path: str) -> pathlib.Path:
        """Where a file of the system is."""
        return self.root / path.lstrip("/")

    def write(self, path: str, text: str) -> pathlib.Path:
        """A file of the system."""
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def _inside(self, words: Iterable[str]) -> list[str]:
        return ["unshare", "--mount", "--pid", "--fork", "--kill-child", f"--root={self.root}", "--mount-proc", *words]

    def run(self, *words: str) -> str:
        """What a command prints there."""
        return qa.run(self._inside(words), env=ENV, timeout=LIMIT_S).stdout

    def join(self, cluster: clusters.Cluster) -> list[pathlib.Path]:
        """Makes it a host of the cluster, with the administrator's key; the files that this takes."""
        conf = qa.run(["ceph", "config", "generate-minimal-conf"], env=cluster.env).stdout
        return [
            self.write("/etc/ceph/ceph.conf", f"{conf}\n[client.lus]\nlus_portal = {self.portal}\n"),
            self.write("/etc/ceph/ceph.client.admin.keyring", (cluster.dir / "keyring").read_text()),
        ]

    def spawn(self, *words: str) -> "subprocess.Popen[bytes]":
        """Starts a command that runs until the check ends."""
        child: subprocess.Popen[bytes] = qa.spawn(self._inside(words), patience=0, env=ENV)
        return child

    def start(self, *words: str) -> "Daemon":
        """Starts a daemon, and waits until it listens."""
        child = self.spawn(*words)
        qa.await_true("the daemon listens", lambda: child.poll() is not None or qa.port_answers(self.portal), START_S)
        qa.require(child.poll() is None, f"{' '.join(words)} ended with {child.returncode}; see {self.path('/var/log/ceph')}")
        return Daemon(child)

    def use_disk(self, *commands: str, portal: str = "") -> None:
        """Commands of qemu-io on LUN 0 of TARGET, through this system's first daemon or the one at `portal`."""
        url = f"iscsi://{portal or self.portal}/{TARGET}/0"
        qa.await_true("the disk is ready", lambda: "tur good" in qa.run([qa.client("probe"), url, "tur"], check=False).stdout, START_S, pause=0.2)
        said = qa.run(["qemu-io", "-f", "raw", *(word for command in commands for word in ("-c", command)), url]).stdout
        qa.require("failed" not in said, said)


class Daemon:
    """The first process of a system, as this machine sees it."""

    def __init__(self, unshare: "subprocess.Popen[bytes]") -> None:
        self.unshare = unshare
        self.pid = int(qa.run(["pgrep", "--parent", unshare.pid]).stdout)

    def uid(self) -> int:
        """The user of lusd, which is a child of the container's entry point."""
        lusd = qa.run(["pgrep", "--parent", self.pid, "--exact", "lusd"]).stdout.strip()
        return int(re.findall(r"(?m)^Uid:\s+(\d+)", pathlib.Path(f"/proc/{lusd}/status").read_text())[0])

    def stop(self) -> None:
        """SIGTERM: it has to end with 0."""
        qa.run(["kill", self.pid])
        qa.require(self.unshare.wait(START_S) == 0, f"the daemon ended with {self.unshare.returncode}")
