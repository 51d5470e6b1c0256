"""An administrator's steps on a private cluster, for the checks `operations` and `quarantine`."""

import contextlib
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import clusters
import qa
import qemu
from health_checks import health_scenarios as health

TARGET = f"{qa.IQN}:admin"
SURE = "--yes-i-really-mean-it"


def info(cluster: clusters.Cluster, name: str) -> dict[str, Any]:
    """`lus lu info`."""
    return cluster.lus_json("lu", "info", name)


def move(cluster: clusters.Cluster, name: str, daemon: str) -> None:
    """Moves a disk and waits until that daemon serves it."""
    cluster.lus("lu", "move", name, daemon)
    await_holder(cluster, name, daemon)


def await_holder(cluster: clusters.Cluster, name: str, daemon: str) -> None:
    """Waits until a daemon serves a disk."""

    def serves() -> bool:
        shown = info(cluster, name)
        return shown["state"] == "serving" and [lock["daemon"] for lock in shown["lockers"]] == [daemon]

    qa.await_true(f"lus.{daemon} serves {name}", serves, health.RAISED_S, pause=0.2)


def attach(cluster: clusters.Cluster, name: str, portal: int = 0, target: str = TARGET) -> str:
    """Maps a disk. Returns its URL at a portal once it is served."""
    cluster.lus("lun", "map", target, name)
    health.await_serving(cluster, name)
    (lun,) = (entry["lun"] for entry in cluster.lus_json("lun", "ls", target) if entry["lu"] == name)
    return f"iscsi://{cluster.portals[portal]}/{target}/{lun}"


def create(cluster: clusters.Cluster, name: str, size: str, *options: str, portal: int = 0) -> str:
    """Creates and maps a disk. Returns its URL."""
    cluster.lus("lu", "create", name, size, *options)
    return attach(cluster, name, portal)


def refused(cluster: clusters.Cluster, reason: str, *words: str) -> str:
    """Runs a `lus` command that must fail with `reason`, change no logical unit, and create or remove no image. Returns its message."""

    def state() -> list[object]:
        return [cluster.lus_json("dump")["lus"], cluster.rbd_json("ls", "rbd")]

    before = state()
    done = cluster.lus(*words, check=False)
    qa.require(done.returncode != 0 and reason in done.stderr, f"lus {' '.join(words)} is not refused with '{reason}': {done.stderr}")
    after = state()
    qa.require(after == before, f"lus {' '.join(words)} was refused, but changed\n{before}\nto\n{after}")
    return done.stderr


def follow(cluster: clusters.Cluster, message: str, lead: str) -> None:
    """Pastes the command that follows `lead` in a message into a shell. The shell must run nothing else: it may leave no file."""
    found = re.search(rf"{re.escape(lead)} ((?:lus|rbd|ceph) .*?)(?:; |$)", message, re.MULTILINE)
    if not found:
        raise qa.Failed(f"no command after '{lead}' in: {message}")
    qa.say(f"$ {found[1]}")
    folder = qa.scratch(f"{cluster.dir.name}-shell")
    qa.run(["env", "-C", folder, "bash", "-c", found[1]], env=cluster.env)
    qa.require(not any(folder.iterdir()), f"the shell ran a part of a name in: {found[1]}")


def start(cluster: clusters.Cluster, *words: str) -> subprocess.Popen[str]:
    """Starts a `lus` command in the background."""
    return qa.spawn(["lus", *words], env=cluster.env, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)


@contextlib.contextmanager
def writing(url: str, offset: int = 0) -> Iterator[qemu.Writer]:
    """A host writes and verifies 1 MiB at `offset` during the block, and must get no error. Its last writes are read back afterwards."""
    writer = qemu.Writer(url, offset, 4)
    try:
        qa.await_true("the host has written", lambda: len(writer.written) == writer.blocks, health.RAISED_S)
    except qa.Failed:
        # This names the host's error.
        writer.end()
        raise
    yield writer
    writer.end()
    writer.verify(url)
    qa.say(f"the host had no error, and waited for {writer.longest:.1f} s at most")
