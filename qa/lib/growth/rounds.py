"""Rounds of random faults from thrash.py, which one daemon lives through."""

import collections
import concurrent.futures
import random
import signal
import threading
import time
from collections.abc import Callable

import cluster as vstart
import clusters
import faults
import qa
import thrash
from growth import load
from growth.report import SURVIVOR
from portals import floating

# The target of the administrator, who works during the faults. It has no hosts.
TARGET, PREFIX = f"{load.TARGET}-administrator", "rbd/soak-made"
COMMAND_PAUSE_S, RETRY_S = 2, 180


class _Daemons(clusters.Daemons):
    """With time limits that a busy machine does not reach, even once in hundreds of rounds."""

    UP_S = RETRY_S

    def __init__(self, cluster: clusters.Cluster) -> None:
        super().__init__(cluster)
        for daemon in self._made.values():
            daemon.START_S = daemon.STOP_S = RETRY_S

    def lus(self, *words: str) -> str:
        """Retries, because a command can fail during a fault. All that are used here are idempotent."""
        end = time.monotonic() + RETRY_S
        while True:
            try:
                return super().lus(*words)
            except qa.Failed as error:
                if time.monotonic() > end:
                    raise
                qa.say(f"retrying: {error}")
            time.sleep(COMMAND_PAUSE_S)


class _Ceph:
    """`thrash.Ceph` for tools/vstart."""

    def __init__(self, cluster: clusters.Cluster, events: collections.Counter[str]) -> None:
        self._cluster, self._made, self._events = cluster, vstart.Cluster(cluster.dir), events
        self._processes = {name: self._made.process(name) for name in self._made.names()}

    def osds(self) -> list[str]:
        return self._made.osd_names()

    def kill(self, role: str) -> None:
        self._events["Ceph fault"] += 1
        qa.require(self._processes[role].send(signal.SIGKILL), f"{role} does not run")
        qa.await_true(f"{role} is gone", lambda: not self._processes[role].pid(), RETRY_S)

    def start(self, role: str) -> None:
        self._processes[role].start(self._made.argv(role))

    def await_recovery(self) -> None:
        def is_clean() -> bool:
            status = self._cluster.ceph("status")
            states = [set(entry["state_name"].split("+")) for entry in status["pgmap"]["pgs_by_state"]]
            return status["osdmap"]["num_up_osds"] == len(self.osds()) and all({"active", "clean"} <= state for state in states)

        qa.await_true("Ceph recovers", is_clean, RETRY_S, pause=2)


class _Thrasher(thrash.Thrasher):
    def _daemon_fault(self, rng: random.Random, id_: str) -> Callable[[], None]:
        """The survivor is only drained. Every other fault can end its instance or its sessions, and so hide a leak."""
        if id_ != SURVIVOR:
            return super()._daemon_fault(rng, id_)

        def drain() -> None:
            self.say(f"round {self.number}: lus.{id_} is drained")
            self.recoveries.append((f"lus.{id_} drained", lambda: thrash.FAULTS["drained"].recover(self.daemons, id_)))
            thrash.FAULTS["drained"].inject(self.daemons, id_)

        return drain


class Rounds:
    def __init__(self, cluster: clusters.Cluster, floating_address: str, seed: int, events: collections.Counter[str]) -> None:
        self._daemons, self._address, self._events = _Daemons(cluster), floating_address, events
        cluster.lus("target", "create", TARGET)
        self._administrator = thrash.Administrator(self._daemons.lus, TARGET, PREFIX, load.DISKS, seed)
        self._thrasher = _Thrasher(self._daemons, _Ceph(cluster, events), self._administrator, seed, qa.say)
        self._thrasher.portals = [floating_address]
        self._restore_placement()

    def run(self) -> None:
        """Injects one round of faults, and waits until the cluster has recovered."""
        self._events["round"] += 1
        instances = {id_: self._daemons.up_from(id_) for id_ in self._daemons.ids()}
        done, commands = threading.Event(), concurrent.futures.Future[None]()
        threading.Thread(target=self._administer, args=(done, commands), daemon=True).start()
        try:
            self._thrasher.strike(lambda: None)
            injected = [fault for fault, _ in self._thrasher.recoveries]
            self._thrasher.heal()
        finally:
            done.set()
        commands.result()
        for id_, before in instances.items():
            if self._daemons.up_from(id_) != before:
                self._events["restart"] += 1
                self._events["crash"] += f"lus.{id_} restarted" not in injected

    def clean_up(self) -> None:
        """Returns to the same disks on the same daemons, so that the samples are comparable."""
        self._administrator.remove()
        self._administrator.sizes.clear()
        self._administrator.mapped.clear()
        self._restore_placement()

    def _administer(self, done: threading.Event, outcome: "concurrent.futures.Future[None]") -> None:
        try:
            while not done.wait(COMMAND_PAUSE_S):
                self._administrator.step()
            outcome.set_result(None)
        except Exception as error:
            outcome.set_exception(error)

    def _restore_placement(self) -> None:
        ids = self._daemons.ids()
        homes = {id_: load.DISKS[at :: len(ids)] for at, id_ in enumerate(ids)}

        def is_restored() -> bool:
            owners = faults.served(self._daemons.lus, ids, load.DISKS)
            return all([load.DISKS[index] for index in sorted(owners[id_])] == homes[id_] for id_ in ids)

        for id_, disks in homes.items():
            self._daemons.lus("lu", "move", *disks, id_)
        # From there it fails over, often to the survivor.
        self._daemons.lus("portal", "move", self._address, ids[-1])
        qa.await_true("the disks are back on their daemons", is_restored, RETRY_S, pause=0.5)
        floating.await_active(self._daemons.lus, self._address, ids[-1])
