"""Troubles at random, of daemons and of Ceph, and an administrator meanwhile: rounds as path_rounds takes them.

All is drawn from a seed, each round by itself: whom it befalls is drawn as a part that daemons have (the leader, the owner
of most LUs), so that a seed means the same again. One daemon always stays untouched, and so do two of three copies of the
data: a path lives, and no error may reach a host.
"""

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

# Everything is well again within so many seconds of the end of the last trouble, and stays so for a moment. Each look takes seconds where other jobs run.
HEALED_S = 120
CALM_S = 2
POLL_S = 0.5
# Seconds between two things that happen, and for which all troubles stay. A third of the rounds is shorter than any verdict.
GAP_S = (0.0, 1.5)
STAY_S = ((0.0, 1.0), (2.0, 6.0), (6.0, 12.0))
OSD_PERCENT, MON_PERCENT, MOVE_PERCENT, PORTAL_PERCENT = 30, 15, 50, 50


class Ceph(Protocol):
    """The daemons of Ceph."""

    def kill(self, role: str) -> None: ...
    def start(self, role: str) -> None: ...
    def osds(self) -> list[str]: ...
    def settle(self) -> None:
        """Waits until every copy of the data is there."""


@dataclass(frozen=True)
class Trouble:
    """What may befall a daemon, and its end."""

    begin: Callable[[faults.Daemons, str], None]
    end: Callable[[faults.Daemons, str], None]
    weight: int = 2


def _nothing(_daemons: faults.Daemons, _id: str) -> None:
    pass


def _restart(daemons: faults.Daemons, id_: str) -> None:
    daemons.stop(id_)
    daemons.start(id_)


def _crash(daemons: faults.Daemons, id_: str) -> None:
    daemons.kill(id_)
    daemons.start(id_)


def _cut(network: str) -> Trouble:
    return Trouble(lambda daemons, id_: daemons.cut(id_, network), lambda daemons, id_: daemons.heal(id_))


TROUBLES: dict[str, Trouble] = {
    "killed": Trouble(lambda daemons, id_: daemons.kill(id_), lambda daemons, id_: daemons.start(id_), weight=4),
    "stopped": Trouble(lambda daemons, id_: daemons.signal(id_, signal.SIGSTOP), lambda daemons, id_: daemons.signal(id_, signal.SIGCONT), weight=4),
    "cut off from Ceph": _cut("ceph"),
    "cut off from hosts": _cut("public"),
    "cut off from other daemons": _cut("peers"),
    "cut off": _cut("both"),
    "restarted": Trouble(_restart, _nothing),
    "killed and started": Trouble(_crash, _nothing),
    "drained": Trouble(lambda daemons, id_: _lus(daemons, "daemon", "drain", id_), lambda daemons, id_: _lus(daemons, "daemon", "in", id_)),
}


def _lus(daemons: faults.Daemons, *words: str) -> None:
    daemons.lus(*words)


class Thrasher:
    """A disturbance of path_rounds: `strike` is a round of troubles, `heal` their end."""

    name = "thrashed"
    patience = 0

    def __init__(self, daemons: faults.Daemons, ceph: Ceph, administrator: "Administrator", seed: int, say: Callable[[str], None]) -> None:
        self.daemons, self.ceph, self.administrator, self.seed, self.say = daemons, ceph, administrator, seed, say
        self.images = administrator.others
        self.number = 0
        self.undo: list[tuple[str, Callable[[], None]]] = []
        self.slowest = 0.0
        # An OSD was killed since every copy of the data was there.
        self.lacks_copies = False
        # The addresses of the floating portals, and the hosts that use them.
        self.portals: list[str] = []
        self.single_path_hosts: list[single_path.Host] = []
        self.portal_moves = 0
        # Further checks that end each round.
        self.after_round: list[Callable[[], None]] = []

    def strike(self, mark: Callable[[], None]) -> list[int]:
        """Draws a round and has it happen. No LUN must go elsewhere."""
        self.number += 1
        self.dice = dice = random.Random(f"{self.seed} {self.number}")
        ids = self.daemons.ids()
        ranks = self._ranks()
        victims = dice.sample(ranks, dice.choice([1, 1, *range(1, len(ids))]))
        steps = [self._trouble(dice, id_) for id_ in victims]
        if dice.randrange(100) < OSD_PERCENT:
            if self.lacks_copies:
                self.ceph.settle()
            self.lacks_copies = True
            steps.append(self._osd(dice.choice(self.ceph.osds())))
        if dice.randrange(100) < MON_PERCENT:
            steps.append(lambda: self._monitor(dice.uniform(*GAP_S) * 2))
        if dice.randrange(100) < MOVE_PERCENT:
            steps.append(lambda: self._move(dice, [id_ for id_ in ids if id_ not in victims]))
        dice.shuffle(steps)
        # Portal moves have their own generator, so that a seed gives the same other faults with and without portals.
        portal_dice = random.Random(f"{self.seed} {self.number} portal")
        moves_portal = self.portals and portal_dice.randrange(100) < PORTAL_PERCENT
        move_after = portal_dice.choice(steps) if moves_portal else None
        self.administrator.go_on()
        mark()
        for step in steps:
            step()
            if step is move_after:
                self._move_portal(portal_dice, [id_ for id_ in ids if id_ not in victims])
            time.sleep(dice.uniform(*GAP_S))
        time.sleep(dice.uniform(*dice.choice(STAY_S)))
        return []

    def heal(self) -> None:
        """Ends all troubles, in any order, and waits until everything is as it should be."""
        self.dice.shuffle(self.undo)
        while self.undo:
            what, end = self.undo.pop()
            self.say(f"round {self.number}: no longer {what}")
            end()
            time.sleep(self.dice.uniform(*GAP_S))
        begun = time.monotonic()
        self.administrator.pause()
        self._wait_until_healthy()
        took = time.monotonic() - begun
        self.slowest = max(self.slowest, took)
        self.administrator.compare()
        for host in self.single_path_hosts:
            host.await_progress()
        for check in self.after_round:
            check()
        self.say(f"round {self.number}: healed within {took:.1f} s; {self.administrator.count} changes by the administrator so far")

    def _ranks(self) -> list[str]:
        """The daemons: the leader first, then by the LUs that they own."""
        owners = faults.served(self.daemons.lus, self.daemons.ids(), self.images)
        leads = faults.leader(self.daemons)
        return sorted(owners, key=lambda id_: (id_ != leads, -len(owners[id_]), id_))

    def _trouble(self, dice: random.Random, id_: str) -> Callable[[], None]:
        name = dice.choices(list(TROUBLES), [trouble.weight for trouble in TROUBLES.values()])[0]

        def step() -> None:
            self.say(f"round {self.number}: lus.{id_} is {name}")
            self.undo.append((f"lus.{id_} {name}", lambda: TROUBLES[name].end(self.daemons, id_)))
            TROUBLES[name].begin(self.daemons, id_)

        return step

    def _osd(self, role: str) -> Callable[[], None]:
        def step() -> None:
            self.say(f"round {self.number}: {role} is killed")
            self.undo.append((f"{role} killed", lambda: self.ceph.start(role)))
            self.ceph.kill(role)

        return step

    def _monitor(self, seconds: float) -> None:
        # Not longer: other steps need it.
        self.say(f"round {self.number}: the monitor is killed, and started after {seconds:.1f} s")
        self.ceph.kill("mon.a")
        time.sleep(seconds)
        self.ceph.start("mon.a")

    def _move(self, dice: random.Random, ids: Sequence[str]) -> None:
        image, id_ = dice.choice(self.images), dice.choice(ids)
        self.say(f"round {self.number}: {image} is moved to lus.{id_}")
        self.daemons.lus("lu", "move", image, id_)

    def _move_portal(self, dice: random.Random, ids: Sequence[str]) -> None:
        """Moves a floating portal to one of `ids`, if possible one that is not there yet."""
        id_ = dice.choice(ids)
        holders = floating.listed(self.daemons.lus)
        address = dice.choice([address for address in self.portals if holders[address]["holder"] != id_] or self.portals)
        self.say(f"round {self.number}: portal {address} is moved from lus.{holders[address]['holder']} to lus.{id_}")
        self.daemons.lus("portal", "move", address, id_)
        self.portal_moves += 1

    def _wait_until_healthy(self) -> None:
        """Every daemon is up and every LU served, and that for a while: who stood still may still have to find that it was declared down."""
        end = time.monotonic() + HEALED_S
        well_since = None
        while well_since is None or time.monotonic() - well_since < CALM_S:
            amiss = self._amiss()
            well_since = None if amiss else well_since or time.monotonic()
            if amiss and time.monotonic() > end:
                raise Broken(f"round {self.number}: not healed within {HEALED_S} s: {amiss}")
            time.sleep(POLL_S)

    def _amiss(self) -> list[str]:
        daemons = json.loads(self.daemons.lus("daemon", "ls", "-f", "json"))
        units = json.loads(self.daemons.lus("lu", "ls", "-f", "json"))
        amiss = [f"lus.{entry['id']} is {entry['state']}" for entry in daemons if entry["state"] != "up" or entry["leaving"] or not entry["in"]]
        amiss += [f"{unit['name']} is {unit['state']} at {unit['owner']}" for unit in units if unit["state"] != "serving"]
        if self.portals:
            amiss += [f"portal {address} is {entry['state']}" for address, entry in floating.listed(self.daemons.lus).items() if entry["state"] != "active"]
        return amiss if faults.leader(self.daemons) else [*amiss, "nobody leads"]


class Administrator:
    """Makes, resizes, maps and removes LUs of a target, and knows what must be there. `step` is called again and again, by whoever runs beside the troubles."""

    MOST = 6
    MIB = (4, 64)

    def __init__(self, lus: Callable[..., str], iqn: str, prefix: str, others: Sequence[str], seed: int) -> None:
        """`others`: LUs of the target that are not this administrator's."""
        self.lus, self.iqn, self.prefix, self.others = lus, iqn, prefix, list(others)
        self.dice = random.Random(f"{seed} administrator")
        self.sizes: dict[str, int] = {}
        self.mapped: set[str] = set()
        self.made = self.count = 0
        self.paused, self.busy = True, False

    def go_on(self) -> None:
        self.paused = False

    def pause(self) -> None:
        """Returns once nothing is under way."""
        self.paused = True
        while self.busy:
            time.sleep(POLL_S)

    def step(self) -> None:
        """One change, unless it is to pause."""
        if self.paused:
            return
        self.busy = True
        try:
            self._change()
            self.count += 1
        finally:
            self.busy = False

    def _change(self) -> None:
        name = self.dice.choice(sorted(self.sizes)) if self.sizes else None
        unmapped = sorted(set(self.sizes) - self.mapped)
        what = self.dice.choice(["create", "map", "map", "resize", "unmap", "remove"])
        if name is None or (what == "create" and len(self.sizes) < self.MOST):
            self.made += 1
            name, size = f"{self.prefix}{self.made}", self.dice.randint(*self.MIB)
            self.lus("lu", "create", name, f"{size}M")
            self.sizes[name] = size
        elif what == "map" and unmapped:
            self.lus("lun", "map", self.iqn, unmapped[0])
            self.mapped.add(unmapped[0])
        elif what == "unmap" and name in self.mapped:
            self.lus("lun", "unmap", self.iqn, name)
            self.mapped.remove(name)
        elif what == "remove" and name not in self.mapped:
            self.lus("lu", "rm", name, "--yes-i-really-mean-it")
            del self.sizes[name]
        else:
            self.sizes[name] += self.dice.randint(1, 8)
            self.lus("lu", "resize", name, f"{self.sizes[name]}M")

    def compare(self) -> None:
        """What there is must be what was made: nothing is lost, and nothing is there twice."""
        units = json.loads(self.lus("lu", "ls", "-f", "json"))
        luns = json.loads(self.lus("lun", "ls", self.iqn, "-f", "json"))
        there = sorted((unit["name"], unit["size_bytes"]) for unit in units if unit["name"] not in self.others)
        mapped = sorted(entry["lu"] for entry in luns if entry["lu"] not in self.others)
        wanted = sorted((name, size << 20) for name, size in self.sizes.items())
        if there != wanted or mapped != sorted(self.mapped) or len({entry["lun"] for entry in luns}) != len(luns):
            raise Broken(f"there are {there}, and LUNs {luns}; there should be {wanted}, and LUNs of {sorted(self.mapped)}")

    def remove(self) -> None:
        """Removes all that was made, also by a change that was cut short."""
        self.pause()
        for unit in json.loads(self.lus("lu", "ls", "-f", "json")):
            if unit["name"].startswith(self.prefix):
                self.lus("lu", "rm", unit["name"], "--yes-i-really-mean-it")
