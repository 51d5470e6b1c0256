"""Injects random faults into daemons and Ceph, in rounds for path_rounds, while admin commands run.

Each round has its own generator, derived from the seed. Victims are chosen by rank (the leader, the
owner of the most LUs), so that a seed is reproducible. One daemon and two of three replicas always stay
up, so no error may reach a host."""

import json
import random
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import faults
from kill_rounds import Broken
from portals import floating, single_path

# The cluster must recover within this time, and then stay healthy for STABLE_S. On a busy machine each
# poll takes seconds.
RECOVERY_TIMEOUT_S = 120
STABLE_S = 2
POLL_S = 0.5
# Ranges for the delay between two steps, and for the duration of a round's faults. A third of the rounds
# end before failure detection.
GAP_S = (0.0, 1.5)
DURATION_S = ((0.0, 1.0), (2.0, 6.0), (6.0, 12.0))
OSD_PERCENT, MON_PERCENT, MOVE_PERCENT, PORTAL_PERCENT = 30, 15, 50, 50


class Ceph(Protocol):
    """The daemons of Ceph."""

    def kill(self, role: str) -> None: ...
    def start(self, role: str) -> None: ...
    def osds(self) -> list[str]: ...
    def await_recovery(self) -> None:
        """Waits until all replicas have recovered."""


@dataclass(frozen=True)
class Fault:
    """The injection of a daemon fault, the recovery from it, and its relative frequency."""

    inject: Callable[[faults.Daemons, str], None]
    recover: Callable[[faults.Daemons, str], None]
    weight: int = 2


def _nothing(_daemons: faults.Daemons, _id: str) -> None:
    pass


def _restart(daemons: faults.Daemons, id_: str) -> None:
    daemons.stop(id_)
    daemons.start(id_)


def _crash(daemons: faults.Daemons, id_: str) -> None:
    daemons.kill(id_)
    daemons.start(id_)


def _cut(network: str) -> Fault:
    return Fault(lambda daemons, id_: daemons.cut(id_, network), lambda daemons, id_: daemons.heal(id_))


FAULTS: dict[str, Fault] = {
    "killed": Fault(lambda daemons, id_: daemons.kill(id_), lambda daemons, id_: daemons.start(id_), weight=4),
    "stopped": Fault(lambda daemons, id_: daemons.signal(id_, signal.SIGSTOP), lambda daemons, id_: daemons.signal(id_, signal.SIGCONT), weight=4),
    "cut off from Ceph": _cut("ceph"),
    "cut off from hosts": _cut("public"),
    "cut off from other daemons": _cut("peers"),
    "cut off": _cut("both"),
    "restarted": Fault(_restart, _nothing),
    "killed and started": Fault(_crash, _nothing),
    "drained": Fault(lambda daemons, id_: _lus(daemons, "daemon", "drain", id_), lambda daemons, id_: _lus(daemons, "daemon", "in", id_)),
}


def _lus(daemons: faults.Daemons, *words: str) -> None:
    daemons.lus(*words)


class Thrasher:
    """A fault for path_rounds: `strike` injects one round of faults, and `heal` recovers from them."""

    name = "thrashed"
    patience = 0

    def __init__(self, daemons: faults.Daemons, ceph: Ceph, administrator: "Administrator", seed: int, say: Callable[[str], None]) -> None:
        self.daemons, self.ceph, self.administrator, self.seed, self.say = daemons, ceph, administrator, seed, say
        self.images = administrator.others
        self.number = 0
        self.recoveries: list[tuple[str, Callable[[], None]]] = []
        self.slowest = 0.0
        # Whether an OSD was killed since Ceph last recovered.
        self.is_degraded = False
        # The addresses of the floating portals, and the hosts that use them.
        self.portals: list[str] = []
        self.single_path_hosts: list[single_path.Host] = []
        self.portal_moves = 0
        # Further checks that end each round.
        self.after_round: list[Callable[[], None]] = []

    def strike(self, mark: Callable[[], None]) -> list[int]:
        """Injects a random round of faults. Returns no LUNs, because none has to change paths."""
        self.number += 1
        self.rng = rng = random.Random(f"{self.seed} {self.number}")
        ids = self.daemons.ids()
        ranks = self._ranks()
        victims = rng.sample(ranks, rng.choice([1, 1, *range(1, len(ids))]))
        steps = [self._daemon_fault(rng, id_) for id_ in victims]
        if rng.randrange(100) < OSD_PERCENT:
            if self.is_degraded:
                self.ceph.await_recovery()
            self.is_degraded = True
            steps.append(self._osd(rng.choice(self.ceph.osds())))
        if rng.randrange(100) < MON_PERCENT:
            steps.append(lambda: self._monitor(rng.uniform(*GAP_S) * 2))
        if rng.randrange(100) < MOVE_PERCENT:
            steps.append(lambda: self._move(rng, [id_ for id_ in ids if id_ not in victims]))
        rng.shuffle(steps)
        # Portal moves have their own generator, so that a seed gives the same other faults with and without portals.
        portal_rng = random.Random(f"{self.seed} {self.number} portal")
        moves_portal = self.portals and portal_rng.randrange(100) < PORTAL_PERCENT
        move_after = portal_rng.choice(steps) if moves_portal else None
        self.administrator.resume()
        mark()
        for step in steps:
            step()
            if step is move_after:
                self._move_portal(portal_rng, [id_ for id_ in ids if id_ not in victims])
            time.sleep(rng.uniform(*GAP_S))
        time.sleep(rng.uniform(*rng.choice(DURATION_S)))
        return []

    def heal(self) -> None:
        """Recovers from all faults in random order, waits for a healthy cluster, and runs the verifiers."""
        self.rng.shuffle(self.recoveries)
        while self.recoveries:
            fault, recover = self.recoveries.pop()
            self.say(f"round {self.number}: recovering from: {fault}")
            recover()
            time.sleep(self.rng.uniform(*GAP_S))
        begun = time.monotonic()
        self.administrator.pause()
        self._wait_until_healthy()
        took = time.monotonic() - begun
        self.slowest = max(self.slowest, took)
        self.administrator.verify()
        for host in self.single_path_hosts:
            host.await_progress()
        for check in self.after_round:
            check()
        self.say(f"round {self.number}: recovered within {took:.1f} s; {self.administrator.count} changes by the administrator so far")

    def _ranks(self) -> list[str]:
        """The daemons: the leader first, then by the LUs that they own."""
        owners = faults.served(self.daemons.lus, self.daemons.ids(), self.images)
        leader = faults.leader(self.daemons)
        return sorted(owners, key=lambda id_: (id_ != leader, -len(owners[id_]), id_))

    def _daemon_fault(self, rng: random.Random, id_: str) -> Callable[[], None]:
        name = rng.choices(list(FAULTS), [fault.weight for fault in FAULTS.values()])[0]

        def step() -> None:
            self.say(f"round {self.number}: lus.{id_} is {name}")
            self.recoveries.append((f"lus.{id_} {name}", lambda: FAULTS[name].recover(self.daemons, id_)))
            FAULTS[name].inject(self.daemons, id_)

        return step

    def _osd(self, role: str) -> Callable[[], None]:
        def step() -> None:
            self.say(f"round {self.number}: {role} is killed")
            self.recoveries.append((f"{role} killed", lambda: self.ceph.start(role)))
            self.ceph.kill(role)

        return step

    def _monitor(self, seconds: float) -> None:
        # The outage is short, because other steps need the monitor.
        self.say(f"round {self.number}: the monitor is killed, and started after {seconds:.1f} s")
        self.ceph.kill("mon.a")
        time.sleep(seconds)
        self.ceph.start("mon.a")

    def _move(self, rng: random.Random, ids: Sequence[str]) -> None:
        image, id_ = rng.choice(self.images), rng.choice(ids)
        self.say(f"round {self.number}: {image} is moved to lus.{id_}")
        self.daemons.lus("lu", "move", image, id_)

    def _move_portal(self, rng: random.Random, ids: Sequence[str]) -> None:
        """Moves a floating portal to one of `ids`, if possible one that is not there yet."""
        id_ = rng.choice(ids)
        holders = floating.listed(self.daemons.lus)
        address = rng.choice([address for address in self.portals if holders[address]["holder"] != id_] or self.portals)
        self.say(f"round {self.number}: portal {address} is moved from lus.{holders[address]['holder']} to lus.{id_}")
        self.daemons.lus("portal", "move", address, id_)
        self.portal_moves += 1

    def _wait_until_healthy(self) -> None:
        """Waits until the cluster has been healthy for STABLE_S: a resumed daemon may still be declared
        down."""
        end = time.monotonic() + RECOVERY_TIMEOUT_S
        healthy_since = None
        while healthy_since is None or time.monotonic() - healthy_since < STABLE_S:
            problems = self._problems()
            healthy_since = None if problems else healthy_since or time.monotonic()
            if problems and time.monotonic() > end:
                raise Broken(f"round {self.number}: not recovered within {RECOVERY_TIMEOUT_S} s: {problems}")
            time.sleep(POLL_S)

    def _problems(self) -> list[str]:
        daemons = json.loads(self.daemons.lus("daemon", "ls", "-f", "json"))
        units = json.loads(self.daemons.lus("lu", "ls", "-f", "json"))
        problems = [f"lus.{entry['id']} is {entry['state']}" for entry in daemons if entry["state"] != "up" or entry["leaving"] or not entry["in"]]
        problems += [f"{unit['name']} is {unit['state']} at {unit['owner']}" for unit in units if unit["state"] != "serving"]
        if self.portals:
            problems += [f"portal {address} is {entry['state']}" for address, entry in floating.listed(self.daemons.lus).items() if entry["state"] != "active"]
        return problems if faults.leader(self.daemons) else [*problems, "there is no leader"]


class Administrator:
    """Creates, resizes, maps and removes LUs of a target, and tracks the expected state.

    A background task calls `step` in a loop."""

    LUS_MAX = 6
    MIB = (4, 64)

    def __init__(self, lus: Callable[..., str], iqn: str, prefix: str, others: Sequence[str], seed: int) -> None:
        """`others` are the target's LUs that this class must not change."""
        self.lus, self.iqn, self.prefix, self.others = lus, iqn, prefix, list(others)
        self.rng = random.Random(f"{seed} administrator")
        self.sizes: dict[str, int] = {}
        self.mapped: set[str] = set()
        self.created = self.count = 0
        self.paused, self.busy = True, False

    def resume(self) -> None:
        self.paused = False

    def pause(self) -> None:
        """Returns when no command is in flight."""
        self.paused = True
        while self.busy:
            time.sleep(POLL_S)

    def step(self) -> None:
        """Makes one change, unless paused."""
        if self.paused:
            return
        self.busy = True
        try:
            self._change()
            self.count += 1
        finally:
            self.busy = False

    def _change(self) -> None:
        name = self.rng.choice(sorted(self.sizes)) if self.sizes else None
        unmapped = sorted(set(self.sizes) - self.mapped)
        action = self.rng.choice(["create", "map", "map", "resize", "unmap", "remove"])
        if name is None or (action == "create" and len(self.sizes) < self.LUS_MAX):
            self.created += 1
            name, size = f"{self.prefix}{self.created}", self.rng.randint(*self.MIB)
            self.lus("lu", "create", name, f"{size}M")
            self.sizes[name] = size
        elif action == "map" and unmapped:
            self.lus("lun", "map", self.iqn, unmapped[0])
            self.mapped.add(unmapped[0])
        elif action == "unmap" and name in self.mapped:
            self.lus("lun", "unmap", self.iqn, name)
            self.mapped.remove(name)
        elif action == "remove" and name not in self.mapped:
            self.lus("lu", "rm", name, "--yes-i-really-mean-it")
            del self.sizes[name]
        else:
            self.sizes[name] += self.rng.randint(1, 8)
            self.lus("lu", "resize", name, f"{self.sizes[name]}M")

    def verify(self) -> None:
        """Compares the cluster's LUs and LUNs with the expected state."""
        units = json.loads(self.lus("lu", "ls", "-f", "json"))
        luns = json.loads(self.lus("lun", "ls", self.iqn, "-f", "json"))
        actual = sorted((unit["name"], unit["size_bytes"]) for unit in units if unit["name"] not in self.others)
        mapped = sorted(entry["lu"] for entry in luns if entry["lu"] not in self.others)
        expected = sorted((name, size << 20) for name, size in self.sizes.items())
        if actual != expected or mapped != sorted(self.mapped) or len({entry["lun"] for entry in luns}) != len(luns):
            raise Broken(f"found LUs {actual} and LUNs {luns}, but expected LUs {expected} and LUNs of {sorted(self.mapped)}")

    def remove(self) -> None:
        """Removes all created LUs, including those of an interrupted command."""
        self.pause()
        for unit in json.loads(self.lus("lu", "ls", "-f", "json")):
            if unit["name"].startswith(self.prefix):
                self.lus("lu", "rm", unit["name"], "--yes-i-really-mean-it")
