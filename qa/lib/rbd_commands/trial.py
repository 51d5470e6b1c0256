"""One row on one disk, in the steps that a round takes for all its rows together."""

import errno
import math
import random
import re
import shlex
import subprocess
import threading
import time

import qa
from rbd_commands.disk import Disk
from rbd_commands.gateways import SETTLE_S, Gateways
from rbd_commands.host import Lun
from rbd_commands.load import Load
from rbd_commands.model import Model
from rbd_commands.row import OBJECT_BYTES, OBJECTS, Notice, Row

COMMAND_S = 240
READ_BYTES = 1 << 20
# A command that a change of owner has interrupted may have taken effect. Its repetition then ends with one of these.
_ALREADY_DONE = (errno.EEXIST, errno.ENOENT, errno.EINVAL, errno.EBUSY)


class Harmed(Exception):
    """A command has done the harm that the manual warns of."""


class Trial:
    def __init__(self, row: Row, disk: Disk, lun: Lun, gateways: Gateways, is_disturbed: bool, seed: str) -> None:
        self.row, self.disk, self.lun, self._gateways, self._seed = row, disk, lun, gateways, seed
        self._cluster, self._is_disturbed = gateways.cluster, is_disturbed
        self._model = Model(b"")
        self._load: Load | None = None
        self._changes = 0
        self._pending = list(row.commands)
        # The times between which each snapshot was taken.
        self._snapshots: dict[int, tuple[float, float]] = {}
        self._may_see_errors = False
        # Whether a failure from now on is the row's trap.
        self.may_be_harmed = False
        self.begun = self.ended = math.inf
        self.has_run = threading.Event()
        self.notes: list[str] = []

    def prepare(self) -> None:
        self._model = Model(self.disk.create(random.Random(self._seed), self._cluster.rbd))
        for command in self.row.before:
            self._cluster.rbd(*self.disk.expand(command))
        self.disk.refresh_id()
        if self.row.is_long and self._is_disturbed:
            self.disk.slow_down_maintenance()
        if "journal client disconnect" in self.row.subcommands:
            self.disk.register_journal_client()
        self._note_snapshots(-math.inf)

    def start_load(self) -> None:
        self._gateways.await_served(self.disk.names)
        self.lun.capacity()
        if not self._may_see_errors:
            self.lun.errors.clear()
        self._load = Load(self.lun, self._model, min((OBJECTS, *self.row.sizes)), f"{self._seed} {self._changes}")

    def _stop_load(self) -> None:
        if load := self._load:
            self._load = None
            try:
                load.stop()
            finally:
                self._changes += load.changes

    def run_commands(self) -> None:
        """Stops at the first command that fails."""
        assert self._load
        self._load.set_eager(self.row.is_racy)
        self.begun = time.monotonic()
        try:
            while self._pending and (result := self._rbd(self._pending[0])).returncode == 0:
                self._pending.pop(0)
        finally:
            self._load.set_eager(False)
            self.ended = time.monotonic()
            self.has_run.set()
        is_refusal = self.row.is_refused and len(self._pending) == 1
        if self._pending:
            qa.require(result.returncode > 0, f"{_outcome(result)}\n{result.stderr}")
            qa.require(is_refusal or self._is_disturbed, f"{_outcome(result)}\n{result.stderr}")
            self.notes.append(f"{'refused' if is_refusal else 'failed'} with {errno.errorcode.get(result.returncode, result.returncode)}")
        elif self.row.is_refused:
            qa.require(self._is_disturbed, "the command was not refused")
            self.notes.append("took the free lock")
            if self.row.may_harm(True):
                raise Harmed("the command has changed the served disk")
        self.may_be_harmed = self.row.may_harm(self._is_disturbed)

    def _rbd(self, command: str) -> subprocess.CompletedProcess[str]:
        time.sleep(self.row.pause_s if command == self.row.commands[-1] else 0)
        begun = time.monotonic()
        is_shrink = "--allow-shrink" in command
        end = min((OBJECTS, *self.row.sizes)) * OBJECT_BYTES
        erased = self._model.begin(end, bytes(OBJECTS * OBJECT_BYTES - end), begun) if is_shrink else []
        result = qa.run(["rbd", *self.disk.expand(command)], env=self._cluster.env, check=False, timeout=COMMAND_S)
        for version in erased if result.returncode == 0 else []:
            version.ended = time.monotonic()
        if not (self.row.is_refused and self.row.may_harm(self._is_disturbed)):
            # An interrupted command can leave its snapshot to the next owner.
            self._note_snapshots(begun)
        return result

    def _note_snapshots(self, since: float) -> None:
        for snapshot in self.disk.snapshots():
            self._snapshots.setdefault(snapshot, (since, time.monotonic()))

    def recover(self) -> None:
        """Does what an administrator would do next: follows health's advice, repeats a failed command, or releases the disk for it."""
        if self.row.notice and (not self._pending or not self.row.is_refused):
            self._finish_commands()
            self._follow_advice(self.row.notice)
            self._gateways.move_to_owner(self.disk.spec)
        self._gateways.await_served(self.disk.names)
        if not self.row.is_refused and not self.row.may_harm(self._is_disturbed):
            self._finish_commands()
        elif self.row.works_released and not self._is_disturbed:
            self._run_released()
        begun = time.monotonic()
        self.disk.take_snapshot("afterwards")
        self._note_snapshots(begun)

    def _finish_commands(self) -> None:
        for command in self._pending:
            result = self._rbd(command)
            qa.require(result.returncode in (0, *(_ALREADY_DONE if command == self._pending[0] else ())), f"repeated, {_outcome(result)}\n{result.stderr}")
        self._pending = []

    def _advice(self, notice: Notice) -> tuple[str, str] | None:
        """The code and the command in the line about this disk."""
        code, pool = "", f"pool '{self.row.layout.pool}'"
        for line in self._gateways.health().splitlines():
            code = heading[1] if (heading := re.match(r"\[\w+\] (LUS_\w+)", line)) else code
            is_named = re.search(rf"{re.escape(self.disk.spec)}(?![\w-])", line) or (pool in line and " pool " in notice.remedy)
            if code in notice.codes and is_named and (command := re.search(rf"{notice.remedy} [^;']*", line)):
                return code, command[0]
        return None

    def _follow_advice(self, notice: Notice) -> None:
        self._may_see_errors = True
        try:
            code, command = qa.await_true(f"health advises `{notice.remedy}`", lambda: self._advice(notice), SETTLE_S)
        except qa.Failed as late:
            raise qa.Failed(f"{late}\n{self._gateways.health()}") from None
        begun = time.monotonic()
        result = qa.run(shlex.split(command), env=self._cluster.env, check=False)
        if result.returncode and "--yes-i-really-mean-it" in result.stderr:
            result = qa.run([*shlex.split(command), "--yes-i-really-mean-it"], env=self._cluster.env, check=False)
        qa.require(result.returncode == 0, f"the advice fails: {_outcome(result)}\n{result.stderr}")
        # A promotion takes a mirror snapshot.
        self._note_snapshots(begun)
        qa.await_true(f"{code} clears after `{command}`", lambda: not self._advice(notice), SETTLE_S)
        self.notes.append(f"{code}, cleared by `{notice.remedy}`")

    def _run_released(self) -> None:
        self._verify("after the refusal")
        self._cluster.lus("lu", "release", self.disk.spec)
        result = self._rbd(self._pending[0])
        qa.require(result.returncode == 0, f"on the released disk, {_outcome(result)}\n{result.stderr}")
        if self.row.may_harm(True):
            for version in self._model.begin(0, self.disk.read(), time.monotonic()):
                version.ended = version.begun
        self.notes.append("works on the released disk")
        self._cluster.lus("lu", "reacquire", self.disk.spec)
        self.start_load()

    def _verify(self, when: str) -> None:
        self._stop_load()
        qa.require(self._may_see_errors or not self.lun.errors, f"the host got {', '.join(sorted(self.lun.errors))}")
        size, now = (self.row.sizes or (OBJECTS,))[-1] * OBJECT_BYTES, time.monotonic()
        qa.require((found := self.lun.capacity()) == size, f"{when}, the disk has {found} bytes instead of {size}")
        data = b"".join(self.lun.read(offset, READ_BYTES) for offset in range(0, size, READ_BYTES))
        qa.require(not (wrong := self._model.mismatch(0, data, now, now)), f"{when}, {wrong}")

    def compare(self) -> None:
        """Call this after the further move, whose new owner has loaded the stored object map."""
        if self._may_see_errors:
            self._gateways.move_to_owner(self.disk.spec)
        self._gateways.await_served(self.disk.names)
        self._verify("after a further move")
        snapshots = self.disk.snapshots()
        for snapshot, name in snapshots.items():
            wrong = self._model.mismatch(0, self.disk.read(snapshot), *self._snapshots.get(snapshot, (self.begun, time.monotonic())))
            qa.require(not wrong, f"in the snapshot {name}, {wrong}")
        qa.require(self._changes, "the load has changed nothing")
        self.notes.append(f"{self._changes} changes and {len(snapshots)} snapshots verified")

    def abandon(self) -> None:
        self.lun.is_abandoned = True
        try:
            self._stop_load()
        except qa.Failed as failure:
            self.notes.append(str(failure))


def _outcome(result: subprocess.CompletedProcess[str]) -> str:
    return f"`{shlex.join(result.args)}` exited with {result.returncode}"
