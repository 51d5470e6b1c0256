"""Injects daemon faults under host I/O, and recovers from them.

The caller supplies the means to kill or partition a daemon: tasks/lusd.py implements `Daemons` for
teuthology, and clusters.py for tools/vstart."""

import json
import signal
import time
from collections.abc import Callable, Sequence
from typing import Protocol

SERVED_S = 90
POLL_S = 0.3
# How long a daemon stays stopped or partitioned after its LUs have failed over.
STOPPED_S = 3
# Duration of a partition between a daemon and the hosts.
CUT_S = 10


class Daemons(Protocol):
    """The daemons of a cluster, by their ids."""

    def ids(self) -> list[str]: ...
    def kill(self, id_: str) -> None: ...
    def stop(self, id_: str) -> None:
        """Sends SIGTERM, and waits for a clean shutdown."""

    def start(self, id_: str) -> None:
        """Starts the daemon, and waits until it is up in the map."""

    def signal(self, id_: str, number: int) -> None: ...
    def cut(self, id_: str, network: str) -> None: ...
    def heal(self, id_: str) -> None: ...
    def up_from(self, id_: str) -> int: ...
    def wait_until_up(self, id_: str, after: int) -> None:
        """Waits until the daemon has registered in a later epoch than `after`."""

    def lus(self, *words: str) -> str:
        """Runs `lus WORDS`, and returns its stdout."""


def served(lus: Callable[..., str], ids: Sequence[str], images: Sequence[str]) -> dict[str, list[int]]:
    """Waits until all `images` are served, and returns the indices of each owner's images.

    Raises RuntimeError after SERVED_S."""
    numbers = {image: number for number, image in enumerate(images)}
    end = time.monotonic() + SERVED_S
    while True:
        owners: dict[str, list[int]] = {id_: [] for id_ in ids}
        for unit in json.loads(lus("lu", "ls", "-f", "json")):
            if unit["name"] in numbers and unit["state"] == "serving":
                owners[unit["owner"]].append(numbers[unit["name"]])
        if sum(len(luns) for luns in owners.values()) == len(images):
            return owners
        if time.monotonic() > end:
            raise RuntimeError(f"not every LU is served within {SERVED_S} s: {owners}")
        time.sleep(POLL_S)


def leader(daemons: Daemons) -> str | None:
    """The leader's id, if there is a leader."""
    return next((entry["id"] for entry in json.loads(daemons.lus("daemon", "ls", "-f", "json")) if entry["leader"]), None)


class Fault:
    """A daemon fault for path_rounds. A subclass implements `befall` (injection) and `undo` (recovery)."""

    name = ""
    # Timeout of the failover, in seconds.
    patience = 90
    # Whether the victim's LUs get another owner.
    moves = True

    def __init__(self, daemons: Daemons, images: Sequence[str], victims: Sequence[str] = ()) -> None:
        """Without `victims`, each round selects the daemon that owns the most LUs."""
        self.daemons, self.images, self.chosen = daemons, images, victims
        self.victims: dict[str, int] = {}

    def strike(self, mark: Callable[[], None]) -> list[int]:
        """Calls `mark`, injects the fault, and returns the LUNs that must change paths."""
        owners = self.served()
        chosen = self.chosen or [max(owners, key=lambda id_: len(owners[id_]))]
        self.victims = {id_: self.daemons.up_from(id_) for id_ in chosen}
        mark()
        for id_ in self.victims:
            self.befall(id_, owners[id_])
        return sorted(lun for id_ in self.victims for lun in owners[id_]) if self.moves else []

    def heal(self) -> None:
        """Recovers the victims, and waits until all LUs are served."""
        for id_, before in self.victims.items():
            self.undo(id_, before)
        self.served()

    def served(self) -> dict[str, list[int]]:
        """Waits until all LUs are served, and returns the LUNs of each owner."""
        return served(self.daemons.lus, self.daemons.ids(), self.images)

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        """Injects the fault into one daemon, which owns `luns`."""
        raise NotImplementedError

    def undo(self, id_: str, before: int) -> None:
        """Recovers one daemon, which had registered in epoch `before`."""


class Nothing(Fault):
    """No fault: the baseline of a measurement."""

    name = "left alone"
    moves = False

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        time.sleep(STOPPED_S)


class Restart(Fault):
    """A clean shutdown and a restart."""

    name = "restarted"
    moves = False

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        self.daemons.stop(id_)
        self.daemons.start(id_)


class Crash(Fault):
    """SIGKILL and an immediate restart, as under systemd."""

    name = "killed and started"
    moves = False

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        self.daemons.kill(id_)
        self.daemons.start(id_)


class Kill(Fault):
    """SIGKILL. The daemon restarts only after the failover."""

    name = "killed"

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        self.daemons.kill(id_)

    def undo(self, id_: str, before: int) -> None:
        self.daemons.start(id_)


class Stop(Fault):
    """SIGSTOP. After the failover, the daemon resumes with its queued commands."""

    name = "stopped"

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        self.daemons.signal(id_, signal.SIGSTOP)

    def undo(self, id_: str, before: int) -> None:
        time.sleep(STOPPED_S)
        self.daemons.signal(id_, signal.SIGCONT)
        # The daemon notices that it was declared down, and registers again.
        self.daemons.wait_until_up(id_, before)


class CutCeph(Fault):
    """A partition between the daemon and Ceph. Hosts still reach the daemon."""

    name = "cut off from Ceph"
    network = "ceph"

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        self.daemons.cut(id_, self.network)

    def undo(self, id_: str, before: int) -> None:
        time.sleep(STOPPED_S)
        self.daemons.heal(id_)
        # The daemon notices that it was declared down, and registers again.
        self.daemons.wait_until_up(id_, before)


class CutBoth(CutCeph):
    """A partition on all of the daemon's networks."""

    name = "cut off"
    network = "both"


class CutPublic(Fault):
    """A partition between the daemon and the hosts. Its peers still reach it, so it keeps its LUs."""

    name = "cut off from hosts"
    moves = False

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        self.daemons.cut(id_, "public")

    def undo(self, id_: str, before: int) -> None:
        time.sleep(CUT_S)
        self.daemons.heal(id_)


class Move(Fault):
    """A handover of the daemon's LUs to the other daemons, round-robin."""

    name = "rid of its LUs"

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        others = [other for other in self.daemons.ids() if other != id_]
        for lun in luns:
            self.daemons.lus("lu", "move", self.images[lun], others[lun % len(others)])


class Drain(Fault):
    """`lus daemon drain`, and later `lus daemon in`."""

    name = "drained"

    def befall(self, id_: str, luns: Sequence[int]) -> None:
        self.daemons.lus("daemon", "drain", id_)

    def undo(self, id_: str, before: int) -> None:
        self.daemons.lus("daemon", "in", id_)


FAULTS: dict[str, type[Fault]] = {
    "restart": Restart,
    "crash": Crash,
    "kill": Kill,
    "stop": Stop,
    "move": Move,
    "drain": Drain,
    "cut-ceph": CutCeph,
    "cut-both": CutBoth,
    "cut-public": CutPublic,
}
