"""Rounds in which a floating portal moves while a write is pending behind its old holder.

The host (qa/clients/reconnect.c) repeats the write at once through the new holder, and then writes newer data. Only then is the old write released. It must not
overwrite the newer data. The kernel's TCP queues on the old holder's node show whether the old write was still pending at that moment.
"""

import collections
import contextlib
import functools
import json
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import faults
from kill_rounds import FINE, FOUND, LOSSES, Broken, report
from portals import floating, tcp_queues

# These two match qa/clients/reconnect.c. Each round has its own blocks, so that the final check covers every round.
ROUND_BLOCKS = 16
WRITE_BYTES = 32 << 10

STALL_S = 2
MARK_S = 90
MARK_POLL_S = 0.01
POLL_S = 0.1
SIGNAL_S = 0.1  # for a signal to reach the daemon
QUEUED_S = 1  # for a write to pass through the holder into its send queue
DRAINED_S = 60
LANDED_S = 0.3  # for a released write to reach the OSDs
# Longer than the reconnect backoff of Ceph's messenger (15 s).
SETTLE_S = 20
CONTROL_ATTEMPTS = 5
# The share of rounds in which the old write must still be pending. On a slow machine, a timeout may discard it before the newer data is written.
PENDING_SHARE = 0.75

KINDS = ("stop", "cut", "kill", "move", "move-brief")
IN_SOCKET, IN_PEER_LINK, IN_OSD_LINK = "unread in the holder's socket", "in the link to the owner", "in the link to the OSD"


class Daemons(faults.Daemons, Protocol):
    def portal(self, id_: str) -> str:
        """The daemon's own portal."""

    def run_beside(self, id_: str, *words: str) -> str:
        """Runs a command as root on the daemon's node."""


@dataclass(frozen=True)
class Plan:
    """The parameters of one round. `steps` are methods of `Round`."""

    name: str
    steps: tuple[str, ...]
    forwards: bool
    new_isid: bool

    def __str__(self) -> str:
        return f"{self.name}, holder {'forwards' if self.forwards else 'owns the disk'}, {'new' if self.new_isid else 'same'} ISID"


def plan(kind: str, number: int) -> Plan:
    """Returns the plan of round `number`, from 0. Four consecutive rounds combine both ISID behaviours with both roles, or for `move` with both stalls."""
    new_isid, first_variant = number % 2 == 0, number // 2 % 2 == 0
    if kind == "move-brief":
        # An owner closes a link that is silent for 2 s. If the stall is shorter, only the placement epoch keeps the old write out.
        return Plan("moved while the link stalls briefly", ("stall_link", "write", "move", "await_newer"), True, new_isid)
    if kind == "move" and first_variant:
        return Plan("moved while the link stalls", ("stall_link", "write", "move", "await_newer", "finish_stall"), True, new_isid)
    if kind == "move":
        # The address cannot leave a stopped holder in less than 2 s. The write in the socket therefore races with the move, and the one in the link waits.
        steps = ("stall_link", "write", "stop", "write", "move", "finish_stall", "resume", "await_newer")
        return Plan("moved while the process stalls", steps, True, new_isid)
    name, fault = {
        "stop": ("stopped", ("stop", "write")),
        "cut": ("cut off from all networks", ("cut_both",)) if number // 4 % 2 == 0 else ("cut off from Ceph", ("cut_ceph",)),
        "kill": ("killed", ("kill",)),
    }[kind]
    return Plan(name, ("stall_link", "write", *fault, "await_newer"), first_variant, new_isid)


# A daemon's own portal has no placement epoch. If the host changes portals at once, which decision 9 forbids, the old write must overwrite the newer data.
CONTROL = Plan("control without a floating portal", ("stall_link", "write", "switch", "await_newer"), True, True)


def pending(sockets: Sequence[tcp_queues.Socket], portal: str, link: tcp_queues.Socket, forwards: bool) -> set[str]:
    """Returns the places on the holder's node that contain a whole write."""
    places = set()
    for socket in sockets:
        if socket.local == portal and socket.unread >= WRITE_BYTES:
            places.add(IN_SOCKET)
        if (socket.local, socket.peer) == (link.local, link.peer) and socket.unsent >= WRITE_BYTES:
            places.add(IN_PEER_LINK if forwards else IN_OSD_LINK)
    return places


@dataclass
class Setup:
    """Shared by all rounds. `writer` and `checker` run the clients `reconnect` and `stale`. `export()` returns a file with the image's content."""

    daemons: Daemons
    writer: Any
    checker: Any
    export: Callable[[], str]
    iqn: str
    image: str
    address: str
    say: Callable[[str], None]


class Round:
    """One fault of `holder`, the daemon that the host is logged in to."""

    link: tcp_queues.Socket
    client: Any

    def __init__(self, setup: Setup, plan_: Plan, holder: str, destination: str, portal: str) -> None:
        self.setup, self.daemons, self.plan = setup, setup.daemons, plan_
        self.holder, self.destination, self.portal = holder, destination, portal
        self.node = tcp_queues.Node(functools.partial(self.daemons.run_beside, holder))
        self.undo = contextlib.ExitStack()
        self.link_stalled_at = self.stalled_at = self.held_s = 0.0
        self.pending_at_write: set[str] = set()
        self.pending_at_newer: set[str] = set()

    def run(self, blocks: int, first_block: int) -> dict[str, int]:
        """Runs the round until the old write has been delivered or discarded. Returns the client's report."""
        isid = "new-isid" if self.plan.new_isid else "same-isid"
        self.client = self.setup.writer.begin([self.portal, self.setup.iqn, "0", self.setup.writer.log, str(blocks), str(first_block), isid])
        try:
            self._await("ready")
            before = self.node.sockets()
            self._tell("warm")
            self.link = self.node.busiest_since(before)
            with self.undo:
                for step in self.plan.steps:
                    getattr(self, step)()
                self.held_s = time.monotonic() - self.link_stalled_at
        finally:
            self.client.tell("end")
        status, out, err = self.client.result()
        if status != FINE:
            raise Broken(f"the client exited with {status}\n{out}{err}")
        if not _wait(lambda: not self._pending(), DRAINED_S):
            raise Broken(f"the old write is still {' and '.join(self._pending())} {DRAINED_S} s after the fault ended")
        time.sleep(LANDED_S)
        return dict(report(out))

    def stall_link(self) -> None:
        self.undo.callback(self.node.release)
        self.node.stall(self.link)
        self.link_stalled_at = self.stalled_at = time.monotonic()

    def write(self) -> None:
        self._tell("write")
        _wait(lambda: len(self._pending()) > len(self.pending_at_write), QUEUED_S)
        self.pending_at_write = self._pending()

    def stop(self) -> None:
        self.daemons.signal(self.holder, signal.SIGSTOP)
        self.undo.callback(self.daemons.signal, self.holder, signal.SIGCONT)
        self.stalled_at = time.monotonic()
        time.sleep(SIGNAL_S)

    def resume(self) -> None:
        self.daemons.signal(self.holder, signal.SIGCONT)

    def cut_both(self) -> None:
        self._cut("both")

    def cut_ceph(self) -> None:
        self._cut("ceph")

    def kill(self) -> None:
        self.daemons.kill(self.holder)
        # Release the link before the start, which takes a while: the old write should arrive as early as possible.
        self.undo.callback(self.daemons.start, self.holder)
        self.undo.callback(self.node.release)

    def move(self) -> None:
        self.daemons.lus("portal", "move", self.setup.address, self.destination)

    def switch(self) -> None:
        self._tell(f"switch {self.daemons.portal(self.destination)}")

    def await_newer(self) -> None:
        self._await("newer")
        self.pending_at_newer = self._pending()

    def finish_stall(self) -> None:
        time.sleep(max(0.0, self.stalled_at + STALL_S - time.monotonic()))

    def _cut(self, network: str) -> None:
        self.undo.callback(self.daemons.heal, self.holder)
        self.daemons.cut(self.holder, network)

    def _pending(self) -> set[str]:
        return pending(self.node.sockets(), self.portal, self.link, self.plan.forwards)

    def _tell(self, command: str) -> None:
        mark = command.split()[0]
        count = self._count(mark) + 1
        self.client.tell(command)
        self._await(mark, count)

    def _count(self, mark: str) -> int:
        return int(self.client.output().splitlines().count(mark))

    def _await(self, mark: str, count: int = 1) -> None:
        if not _wait(lambda: self._count(mark) >= count or self.client.ended(), MARK_S, MARK_POLL_S):
            raise Broken(f"the client did not reach '{mark}' within {MARK_S} s")
        if self.client.ended():
            raise Broken(f"the client exited before '{mark}': {self.client.result()}")


class Rounds:
    """All rounds of one kind, on three daemons."""

    def __init__(self, setup: Setup) -> None:
        self.setup, self.daemons, self.say = setup, setup.daemons, setup.say
        self.ids = self.daemons.ids()

    def prove(self, log: str) -> None:
        """Shows that the stalled link delivers an old write that the owner would execute, and that both checks find it."""
        owner, holder = self.ids[:2]
        self._place_disk(owner)
        # A busy machine may stretch the stall to 2 s, and the owner then closes the link.
        for attempt in range(CONTROL_ATTEMPTS):
            self.setup.writer.log = f"{log}.control{attempt}"
            Round(self.setup, CONTROL, holder, owner, self.daemons.portal(holder)).run(ROUND_BLOCKS, 0)
            found = [self._read_by_host(owner), self._read_image()]
            self.say(f"{CONTROL}: found {found}")
            if all(counts.get("undone") for counts in found):
                return
        raise Broken(f"the old write never landed in {CONTROL_ATTEMPTS} control rounds, so the other rounds would prove nothing")

    def run(self, kind: str, count: int, log: str) -> None:
        """Runs `count` rounds. Raises Broken if newer data is lost, or if too few rounds had a pending write."""
        self.setup.writer.log = log
        places: collections.Counter[str] = collections.Counter()
        effective, begun = 0, time.monotonic()
        for number in range(count):
            with _named(f"round {number + 1} ({plan(kind, number)})"):
                found = self._round(kind, number, count)
            places.update(found)
            effective += bool(found)
        seconds = (time.monotonic() - begun) / count
        time.sleep(SETTLE_S)
        with _named(f"{SETTLE_S} s after the last round"):
            _require_intact("through iSCSI", self._read_by_host(self._owner()))
            _require_intact("in the image", self._read_image())
        self.say(f"{kind}: newer data stands in {count} of {count} rounds ({seconds:.1f} s each); old write still pending in {effective}: {dict(places)}")
        if effective < count * PENDING_SHARE:
            raise Broken(f"the old write was pending in only {effective} of {count} rounds when the newer data was written")

    def _round(self, kind: str, number: int, count: int) -> set[str]:
        """Returns where the old write was when the newer data had been written."""
        plan_ = plan(kind, number)
        holder, *others = (self.ids[(number + offset) % len(self.ids)] for offset in range(len(self.ids)))
        self._place_disk(others[0] if plan_.forwards else holder)
        self.daemons.lus("portal", "move", self.setup.address, holder)
        portal = floating.await_active(self.daemons.lus, self.setup.address, holder)["portal"]
        registered = self.daemons.up_from(holder)
        # A planned move goes to the owner or to a second forwarder, in turn.
        round_ = Round(self.setup, plan_, holder, others[number // 4 % 2], portal)
        times = round_.run(count * ROUND_BLOCKS, number * ROUND_BLOCKS)
        self.daemons.wait_until_up(holder, 0 if "move" in plan_.steps else registered)
        owner = self._owner()
        _require_intact("through iSCSI", self._read_by_host(owner))
        restarted = " was declared down" if self.daemons.up_from(holder) != registered else " stayed up"
        self.say(
            f"round {number + 1} ({plan_}): lus.{holder}{restarted}; link held for {round_.held_s:.1f} s; reconnected after {times['reconnect_ms']} ms, "
            f"{times['repeated']} writes repeated, newer data after {times['newer_ms']} ms; old write at first {_places(round_.pending_at_write)}, "
            f"then {_places(round_.pending_at_newer)}; newer data stands"
        )
        return round_.pending_at_newer

    def _owner(self) -> str:
        return next(id_ for id_, luns in faults.served(self.daemons.lus, self.ids, [self.setup.image]).items() if luns)

    def _place_disk(self, owner: str) -> None:
        def all_up() -> bool:
            return all(entry["state"] == "up" for entry in json.loads(self.daemons.lus("daemon", "ls", "-f", "json")))

        if not _wait(all_up, faults.SERVED_S):
            raise Broken(f"not all daemons are up after {faults.SERVED_S} s")
        self.daemons.lus("lu", "move", self.setup.image, owner)
        if not _wait(lambda: self._owner() == owner, faults.SERVED_S):
            raise Broken(f"{self.setup.image} did not move to lus.{owner} within {faults.SERVED_S} s")

    def _read_by_host(self, id_: str) -> dict[str, int]:
        return self._findings("check", self.daemons.portal(id_), self.setup.iqn, "0")

    def _read_image(self) -> dict[str, int]:
        return self._findings("image", self.setup.export())

    def _findings(self, *words: str) -> dict[str, int]:
        status, out, err = self.setup.checker.run([*words, self.setup.writer.log]).result()
        if status not in (FINE, FOUND):
            raise Broken(f"stale {' '.join(words)} exited with {status}\n{out}{err}")
        if err:
            self.say(err.strip())
        return {kind: count for kind, count in report(out).items() if kind in LOSSES and count}


def _require_intact(where: str, findings: dict[str, int]) -> None:
    if findings:
        raise Broken(f"the newer data is damaged {where}: {findings}")


def _places(places: set[str]) -> str:
    return " and ".join(sorted(places)) or "in no queue"


def _wait(condition: Callable[[], bool], seconds: float, pause: float = POLL_S) -> bool:
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(pause)
    return True


@contextlib.contextmanager
def _named(name: str) -> Iterator[None]:
    try:
        yield
    except Broken as error:
        raise Broken(f"{name}: {error}") from error
