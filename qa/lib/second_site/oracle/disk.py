"""One disk at the first site. Its host, its administrator and its mirror schedule each have a thread."""

import errno
import functools
import random
import threading
import time
from collections.abc import Callable

import qa
from second_site import sites
from second_site.oracle import model, plan
from second_site.oracle.host import TARGET, Host
from second_site.oracle.model import BLOCK, OBJECT_BLOCKS, Change, State
from second_site.oracle.plan import Action, Kind
from second_site.oracle.run import Run

SURE = "--yes-i-really-mean-it"
BLOCKS = 8 * OBJECT_BLOCKS
# The default of rbd_mirroring_max_mirroring_snapshots.
FULL_BACKLOG = 5
# A disk's commands and its mirror snapshot begin within this time after the start of an interval.
SPREAD_S = 2
_COMMANDS_PER_INTERVAL = 6


class Disk:
    def __init__(self, run: Run, planned: plan.DiskPlan, first: State, family: list["Disk"]) -> None:
        """Adds the disk to `family`, and so does each of its clones."""
        self.plan, self.name, self.lun = planned, f"{sites.POOL}/{planned.name}", next(run.luns)
        self.history = model.History(first)
        # The data of each snapshot that was asked for, and the names that the administrator may still use.
        self.snapshots: dict[str, State] = {}
        self._usable: list[str] = []
        self.actions = list(planned.actions)
        self.running: Action | None = None
        self.is_scheduled = True
        # The newest mirror snapshot, the last interval whose request has ended, and the requests that met a full backlog.
        self.newest, self.requested, self.overflows = 0, -1, 0
        self.host = Host(run.site.cluster.portals, self.lun, run.lost)
        self._run, self._family, self._is_mirrored = run, family, False
        self._draw = random.Random(f"host {planned.name}")
        # Held for each command of the host, and while the administrator has the disk unmounted.
        self._mounted = threading.Lock()
        family.append(self)

    @property
    def has_steady_copy(self) -> bool:
        """Whether the disk is mirrored, and no running command may replace its copy."""
        action = self.running
        return bool(self.newest) and (not action or action.kind in (Kind.SNAPSHOT, Kind.REMOVE, Kind.GROW, Kind.CLONE))

    def start(self) -> None:
        self._await_state(self.history.state)
        if not any(self.history.state):
            self._write(0, BLOCKS - 2 * OBJECT_BLOCKS)
        for body in (self._use, self._administer, self._follow_schedule):
            self._run.start(body)

    def _await_state(self, expected: State) -> None:
        """Verifies the model against the disk. The owner can need a moment to follow a command."""
        deadline = time.monotonic() + sites.MIRRORED_S
        while (found := self.host.read()) is None or len(found) != len(expected):
            qa.require(time.monotonic() < deadline, f"{self.name} is not served with {len(expected)} blocks")
            self._run.pause(0.5)
        qa.require(found == expected, f"at the first site, {self.name} {model.difference(found, expected)}")

    # The host

    def _change(self, what: str, first: int, blocks: State, command: Callable[[], None]) -> None:
        before = self.history.state
        change = Change(before[:first] + blocks + before[first + len(blocks) :], time.time(), may_tear=True)
        self.history.changes.append(change)
        command()
        change.end = time.time()
        self._run.note(self.name, f"{what} {len(self.history.changes) - 1} of blocks {first} to {first + len(blocks) - 1}")
        self._run.count(what)

    def _write(self, first: int, count: int) -> None:
        blocks = (self.lun << 24 | len(self.history.changes),) * count
        self._change("write", first, blocks, lambda: self.host.write(first, blocks))

    def _use(self) -> None:
        """Most writes are small, so that a wrong block of the copy is seldom overwritten."""
        interval = -1
        while True:
            interval = self._run.await_interval_after(interval)
            for _ in range(_COMMANDS_PER_INTERVAL):
                self._run.pause(self._draw.uniform(0, 2 * SPREAD_S / _COMMANDS_PER_INTERVAL))
                kind, place, count = self._draw.random(), self._draw.random(), self._draw.choice([1] * 10 + [3, OBJECT_BLOCKS + 4])
                with self._mounted:
                    size = len(self.history.state)
                    first = int(place * size)
                    if kind < 0.05:
                        first, count = first - first % OBJECT_BLOCKS, OBJECT_BLOCKS
                    count = min(count, size - first)
                    if kind < 0.12:
                        self._change("trim", first, (0,) * count, functools.partial(self.host.unmap, first, count))
                    else:
                        self._write(first, count)

    # The schedule

    def _follow_schedule(self) -> None:
        draw, interval = random.Random(f"schedule {self.name}"), -1
        while True:
            interval = self._run.await_interval_after(interval)
            if self._is_mirrored and self.is_scheduled:
                self._run.pause(draw.uniform(0, SPREAD_S))
                self._run.note(self.name, "mirror snapshot")
                reply = self._run.schedule.call("snapshot", self.plan.name)
                self._run.pause(0)
                self._run.note(self.name, f"mirror snapshot: {reply}")
                self._run.count(f"mirror snapshot, {errno.errorcode[reply.error]}" if reply.error else "mirror snapshot")
                self.newest = reply.newest or self.newest
                # The owner may already refuse the snapshot that would fill the backlog.
                self.overflows += reply.backlog + bool(reply.error) >= FULL_BACKLOG
            self.requested = interval

    # The administrator

    def _administer(self) -> None:
        interval = -1
        while True:
            interval = self._run.await_interval_after(interval)
            self._run.pause(SPREAD_S * random.Random(f"{self.name} {interval}").random())
            for action in [action for action in self.actions if action.interval <= interval]:
                if action not in self.actions:
                    continue
                self.running = action
                is_done = self._act(action)
                self._run.count(action.kind.value if is_done else f"{action.kind.value}, refused")
                if is_done or not action.is_required or action.kind == Kind.ENABLE_CLONE:
                    self.actions = [other for other in self.actions if other is not action]
                self.running = None

    def _act(self, action: Action) -> bool:
        """Returns false after a refusal, which leaves the disk as it was."""
        size = len(self.history.state)
        if action.kind in (Kind.REMOVE, Kind.FORCE_REMOVE, Kind.ROLLBACK, Kind.CLONE) and not self._usable and not self._take_snapshot():
            return False
        snapshot = self._usable[int(action.choice * len(self._usable))] if self._usable else ""
        match action.kind:
            case Kind.ENABLE | Kind.ENABLE_CLONE:
                return self._enable()
            case Kind.SNAPSHOT:
                return self._take_snapshot()
            case Kind.REMOVE | Kind.FORCE_REMOVE:
                is_removed = self._lus("lu", "snap", "rm", self.name, snapshot, "--if-exists", *([SURE] if action.kind == Kind.FORCE_REMOVE else []))
                if is_removed:
                    self._usable.remove(snapshot)
                return is_removed
            case Kind.ROLLBACK:
                return self._replace(lambda _: self.snapshots[snapshot], "lu", "snap", "rollback", self.name, snapshot, SURE)
            case Kind.GROW:
                return self._resize(size + 1 + int(action.choice * 2 * OBJECT_BLOCKS))
            case Kind.SHRINK:
                return self._resize(size - 1 - int(action.choice * size / 3), SURE)
            case Kind.CLONE:
                return self._clone(snapshot)
            case Kind.RESYNC:
                return self._lus("lu", "resync", self.name, SURE)
            case Kind.FLATTEN:
                # Only a mirrored clone needs the confirmation.
                return self._lus("lu", "flatten", self.name) or self._lus("lu", "flatten", self.name, SURE)

    def _lus(self, *words: str) -> bool:
        return self._run.lus(self.name, *words)

    def _enable(self) -> bool:
        if not self._is_mirrored:
            reply = self._run.schedule.call("enable", self.plan.name)
            self._run.note(self.name, f"enable mirroring: {reply}")
            self._is_mirrored, self.newest = not reply.error, reply.newest
        return self._is_mirrored

    def _take_snapshot(self) -> bool:
        name = f"snap-{len(self.snapshots)}"
        with self._mounted:
            self.snapshots[name] = self.history.state
            is_taken = self._lus("lu", "snap", "create", self.name, name)
        self._usable += [name] if is_taken else []
        return is_taken

    def _resize(self, blocks: int, *flags: str) -> bool:
        return self._replace(lambda old: (old + (0,) * blocks)[:blocks], "lu", "resize", self.name, f"{blocks * BLOCK >> 10}K", *flags)

    def _replace(self, result: Callable[[State], State], *words: str) -> bool:
        """Runs a command that changes the data or the size. If it fails halfway, it is repeated."""
        with self._mounted:
            before = self.history.state
            change = Change(result(before), time.time(), may_tear=False)
            self.history.changes.append(change)
            while not self._lus(*words):
                if self.host.read() == before:
                    self.history.changes.pop()
                    return False
                self._run.await_interval_after(self._run.interval)
            change.end = time.time()
            self._await_state(change.state)
            return True

    def _clone(self, snapshot: str) -> bool:
        planned = plan.clone(self.plan.name, self._run.interval)
        if not self._lus("lu", "clone", f"{self.name}@{snapshot}", f"{sites.POOL}/{planned.name}"):
            return False
        self._usable.remove(snapshot)
        clone = Disk(self._run, planned, self.snapshots[snapshot], self._family)
        qa.require(self._lus("lun", "map", TARGET, clone.name, "--lun", str(clone.lun)), f"{clone.name} cannot be mapped")
        clone.start()
        return True
