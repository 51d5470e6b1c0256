"""A round runs several rows at once, each on its own disk. They share one fault and one further move."""

import concurrent.futures
import enum
import pathlib
import random
import threading
import time
from collections.abc import Callable, Sequence

import rados
import rbd

import qa
from rbd_commands.disk import Disk
from rbd_commands.gateways import Gateways
from rbd_commands.host import Host, Lun
from rbd_commands.row import Row
from rbd_commands.trial import Harmed, Trial

# Long commands start first. When one of them has opened its image, the short commands start and the fault comes, each after a seeded delay up
# to these times. The fault thus interrupts some commands, and others find the lock free.
STAGGER_S = 1.0
FAULT_DELAY_S = 0.7


class Mode(enum.StrEnum):
    ALONE = "alone"
    MOVE = "move"
    KILL = "kill"
    # The owner's client is blocklisted, so the same daemon takes its disks over.
    FENCE = "fence"
    # Both daemons are stopped, so `rbd` always finds the lock free. In a move or a kill it does so only by chance.
    OUTAGE = "outage"

    def suits(self, row: Row) -> bool:
        """The last two modes run only the rows for which they differ from a kill."""
        if self is Mode.FENCE:
            return row.is_racy
        return self is not Mode.OUTAGE or (row.is_refused and (row.notice is not None or row.may_harm(True)))


class Round:
    def __init__(self, gateways: Gateways, ceph: rados.Rados, folder: pathlib.Path, number: int, rows: Sequence[Row], mode: Mode, seed: int) -> None:
        self._gateways, self._mode = gateways, mode
        self._dice = random.Random(f"{seed} {number}")
        self._target = f"{qa.IQN}:rbd-commands-{number}"
        self._host = Host(gateways.cluster.portals, self._target)
        self._trials = [
            Trial(row, Disk(ceph, f"{row.name}-{number}", row.layout, folder), Lun(self._host, lun), gateways, mode is not Mode.ALONE, f"{seed} {row.name}")
            for lun, row in enumerate(rows)
        ]
        self._active = list(self._trials)
        self._failures: dict[str, str] = {}

    def run(self) -> list[str]:
        """Returns the names of the rows that have failed."""
        gateways = self._gateways
        gateways.exclude_standby()
        try:
            self._each(Trial.prepare)
            gateways.configure(self._target, {trial.lun.number: trial.disk.spec for trial in self._active})
            gateways.include_standby()
            self._each(Trial.start_load)
            if self._mode is Mode.OUTAGE:
                with gateways.stopped():
                    self._each(Trial.run_commands)
            else:
                self._run_commands()
            self._each(Trial.recover)
            gateways.include_standby()
            gateways.move()
            self._each(Trial.compare)
        finally:
            for trial in self._trials:
                trial.abandon()
            self._host.close()
        for trial in self._trials:
            failure = self._failures.get(trial.row.name)
            qa.say(f"{trial.row.name} (kind {trial.row.kind}, {self._mode}): {'; '.join([*trial.notes, *([f'FAILED: {failure}'] if failure else [])])}")
        gateways.require_running()
        gateways.include_standby()
        return list(self._failures)

    def _each(self, step: Callable[[Trial], None]) -> None:
        """Takes a step for all rows at once. A row that fails leaves the round."""

        def take(trial: Trial) -> None:
            try:
                step(trial)
                return
            except Harmed as harm:
                trial.notes.append(f"harm, as the manual warns: {harm}")
            except (qa.Failed, rbd.Error, rados.Error) as failure:
                if trial.may_be_harmed:
                    trial.notes.append(f"harm, as the manual warns: {failure}")
                else:
                    self._failures[trial.row.name] = str(failure)
            trial.abandon()
            self._active.remove(trial)

        with concurrent.futures.ThreadPoolExecutor(len(self._trials)) as pool:
            list(pool.map(take, list(self._active)))

    def _run_commands(self) -> None:
        if not self._active:
            return
        delays = {trial: self._dice.uniform(0, STAGGER_S) for trial in self._active}
        leader = min(self._active, key=lambda trial: (not trial.row.is_long, delays[trial]))
        watchers, (_, _, holder) = leader.disk.watchers(), leader.disk.lock()
        countdown = threading.Event()

        def run(trial: Trial) -> None:
            if not trial.row.is_long:
                countdown.wait()
                time.sleep(delays[trial])
            trial.run_commands()

        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            commands = pool.submit(self._each, run)
            try:
                while leader.row.is_long and not leader.has_run.wait(0.1) and leader.disk.watchers() <= watchers:
                    pass
            finally:
                countdown.set()
            if self._mode is not Mode.ALONE:
                time.sleep(self._dice.uniform(0, FAULT_DELAY_S))
                self._disturb(holder)
            commands.result()

    def _disturb(self, holder: str) -> None:
        if self._mode is Mode.MOVE:
            self._gateways.move()
        elif self._mode is Mode.KILL:
            self._gateways.kill()
        else:
            self._gateways.fence(holder)
        now = time.monotonic()
        for trial in self._trials:
            trial.notes.insert(0, f"the {self._mode} came {'after' if trial.ended < now else 'during' if trial.begun < now else 'just before'} the commands")
        if self._mode is Mode.KILL:
            self._gateways.restart_standby()
