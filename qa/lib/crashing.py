"""Daemons with a librbd that crashes or hangs on request, and hosts that keep asking for it, for the checks `crashing-disk` and `packages`."""

import contextlib
import itertools
import resource
import subprocess
import sys
import threading
from collections.abc import Iterator

import admin
import cdbs
import clusters
import qa
from health_checks import health_scenarios as health
from initiator import GOOD, Initiator, Lost, Session

# The container's entry point restarts a daemon and keeps its listeners, as systemd does.
SUPERVISE = "import pathlib, runpy, sys; sys.exit(runpy.run_path(sys.argv[1])['Supervisor'](sys.argv[3:], pathlib.Path(sys.argv[2])).run())"
DISKS = [f"rbd/d{lun}" for lun in range(6)]
RETRY_PAUSE_S = 0.05

# A CDB, its data, and the length of the response.
Command = tuple[bytes, bytes, int]


def block(text: str) -> bytes:
    return text.encode().ljust(cdbs.BLOCK)


def write(text: str) -> Command:
    """A write of block 1. qa/clients/crash_librbd.c has the texts that crash or hang."""
    return cdbs.write(1, 0)[0], block(text), 0


class Site:
    """A cluster with `DISKS`."""

    def __init__(self, cluster: clusters.Cluster) -> None:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        qa.client("session")
        self.cluster, self._daemons = cluster, {daemon.id: daemon for daemon in cluster.daemons()}
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self.bug = cluster.dir / "bug"
        self.bug.touch()
        cluster.lus("target", "create", admin.TARGET, "--open")
        for name in DISKS:
            admin.create(cluster, name, "16M")

    def start(self, ids: str, *flags: str, restarts: bool = True) -> None:
        """Restarts these daemons with the faulty librbd."""
        for id_ in ids:
            daemon, notify = self._daemons[id_], self.cluster.dir / "run" / f"{id_}.notify"
            daemon.stop()
            if id_ in self._children:
                qa.end(self._children[id_])
            notify.unlink(missing_ok=True)
            supervisor = [sys.executable, "-c", SUPERVISE, qa.ROOT / "tools/container/lusd-of-host", notify] if restarts else []
            words = [*supervisor, "env", f"LD_PRELOAD={qa.preloaded('crash_librbd')}", f"QA_CRASH={self.bug}", *daemon.argv, *flags]
            with daemon.log.with_suffix(".stderr").open("a") as output:
                self._children[id_] = qa.spawn(words, patience=daemon.STOP_S, stdout=output, stderr=output)
            self.host("probe", daemon.portal).wwn(0)

    def pid(self, id_: str) -> int:
        """The process of a daemon that does not restart."""
        return self._children[id_].pid

    def host(self, name: str, *portals: str) -> Initiator:
        return Initiator(list(portals) or self.cluster.portals, admin.TARGET, f"{qa.IQN}:{name}")

    def crashes(self) -> list[str]:
        """The IDs of the daemons' crash reports."""
        return sorted(meta.parent.name for meta in (self.cluster.dir / "crash").glob("*/meta") if '"lusd"' in meta.read_text())

    def await_crashes(self, count: int) -> None:
        qa.await_true(f"{count} crashes", lambda: len(self.crashes()) >= count, count * health.RAISED_S, pause=0.2)

    def await_restarts(self, id_: str, count: int) -> None:
        """Waits for `count` further restarts. On a busy machine, a panic may end the process before its report is written."""

        def restarts() -> int:
            return self._daemons[id_].log.with_suffix(".stderr").read_text().count("lusd exited with")

        wanted = restarts() + count
        qa.await_true(f"{count} restarts", lambda: restarts() >= wanted, count * health.RAISED_S, pause=0.2)

    def require_suspended(self, *luns: int) -> None:
        """Exactly these disks are suspended, and a host can use all others."""
        host = self.host("bystander")
        for lun in set(range(len(DISKS))) - set(luns):
            host.write(lun, cdbs.BLOCK, 0, block(f"disk {lun}"))
            qa.require(host.read(lun, cdbs.BLOCK, 0, cdbs.BLOCK) == block(f"disk {lun}"), f"{DISKS[lun]} returns other data")
        host.log_out()

        def suspended() -> list[int]:
            return [DISKS.index(lu["name"]) for lu in self.cluster.lus_json("lu", "ls") if lu["state"] == "suspended"]

        qa.await_true(f"exactly the disks {luns} are suspended", lambda: suspended() == list(luns), health.RAISED_S, pause=1)

    def repeating(self, lun: int, command: Command) -> contextlib.AbstractContextManager[threading.Event]:
        return repeating(self.cluster.portals, admin.TARGET, lun, command)


@contextlib.contextmanager
def repeating(paths: list[str], target: str, lun: int, command: Command) -> Iterator[threading.Event]:
    """A host sends a command again and again, on any path that is up. The event shows that it has succeeded."""
    stop, succeeded = threading.Event(), threading.Event()
    sessions: list[Session] = []

    def run() -> None:
        portals = itertools.cycle(paths)
        while not stop.wait(RETRY_PAUSE_S):
            with contextlib.suppress(Lost):
                sessions[:] = [Session(next(portals), target, f"{qa.IQN}:repeats-{lun}", None)]
                while not stop.wait(RETRY_PAUSE_S):
                    if sessions[0].execute(lun, *command)[0] == GOOD:
                        succeeded.set()
                sessions[0].abort()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield succeeded
    finally:
        stop.set()
        for session in sessions:
            session.kill()
        thread.join(health.RAISED_S)
