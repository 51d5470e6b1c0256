"""Imitations of Windows and ESXi with the settings of doc/hosts: their rules for retries and paths, on sessions of libiscsi.

Both stay on a path until it fails. A command that has no response after 60 s ends its session, and is repeated on another path."""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import math
import os
import struct
import subprocess
import time
from collections.abc import AsyncIterator, Sequence

import qa
from initiator import ABORTED_COMMAND, BUSY, CHECK_CONDITION, GOOD, NOT_READY, TASK_ABORTED, TASK_SET_FULL, UNIT_ATTENTION
from outages.hosts import Setup
from outages.load import Device, IoError

BLOCK = 512
READ_16, WRITE_16 = 0x88, 0x8A
IN_TRANSITION, STANDBY, UNAVAILABLE = 0x040A, 0x040B, 0x040C
RETRY_PAUSE_S = 0.25
LOGIN_S, LOGIN_PAUSE_S = 15, 1
# A status, a sense key, an additional sense code, and the data.
Response = tuple[int, int, int, bytes]


@dataclasses.dataclass(frozen=True)
class Rules:
    # The retries of a command after a failure that the host counts.
    retries: float
    # This many BUSY responses count as one failure.
    busy_per_failure: int
    # The host leaves a daemon whose node is silent for this long.
    silence_s: int
    # The host fails its commands when it has had no session for this long.
    no_path_s: int


# Storport repeats a command ten times after BUSY, and classpnp four times after a failure. The times are LinkDownTime and PDORemovePeriod.
WINDOWS = Rules(retries=4, busy_per_failure=11, silence_s=15, no_path_s=120)
# ESXi repeats every temporary failure. The times are those of its pings and RecoveryTimeout together, and Misc.APDTimeout.
ESXI = Rules(retries=math.inf, busy_per_failure=1, silence_s=25, no_path_s=140)


class Path:
    """A session (qa/clients/session.c) that is replaced whenever it ends."""

    def __init__(self, portal: str, target: str, rules: Rules) -> None:
        self._argv = [qa.client("session"), f"iscsi://{portal}/{target}/0", f"{target}-host"]
        # TCP stands in for the host's pings.
        timeouts = {"USER_TIMEOUT": rules.silence_s * 1000, "KEEPIDLE": 5, "KEEPINTVL": 1}
        self._env = {**os.environ, **{f"LIBISCSI_TCP_{name}": str(value) for name, value in timeouts.items()}}
        self._requests: asyncio.StreamWriter | None = None
        self._pending: dict[int, asyncio.Future[Response | None]] = {}
        self._tags = itertools.count(1)
        self.lost_at = time.monotonic()

    @property
    def is_up(self) -> bool:
        return self._requests is not None

    async def execute(self, lun: int, cdb: bytes, data: bytes, size: int) -> Response | None:
        """Returns None if the session ends."""
        assert self._requests
        tag = next(self._tags)
        response = self._pending[tag] = asyncio.get_running_loop().create_future()
        self._requests.write(struct.pack("=5I16s", tag, lun, len(cdb), len(data), size, cdb) + data)
        return await asyncio.shield(response)

    async def maintain(self) -> None:
        while True:
            process = await asyncio.create_subprocess_exec(*self._argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=self._env)
            assert process.stdout
            try:
                await asyncio.wait_for(process.stdout.readexactly(20), LOGIN_S)
                self._requests = process.stdin
                while True:
                    tag, status, key, code, size = struct.unpack("=5I", await process.stdout.readexactly(20))
                    data = await process.stdout.readexactly(size)
                    self._pending.pop(tag).set_result((status, key, code, data))
            except (TimeoutError, asyncio.IncompleteReadError):
                pass
            finally:
                if self.is_up:
                    self._requests, self.lost_at = None, time.monotonic()
                while self._pending:
                    self._pending.popitem()[1].set_result(None)
                if not process.stdout.at_eof():
                    with contextlib.suppress(ProcessLookupError):
                        process.kill()
                await process.wait()
            await asyncio.sleep(LOGIN_PAUSE_S)


@dataclasses.dataclass
class Disk:
    rules: Rules
    paths: Sequence[Path]
    lun: int
    notes: collections.Counter[str]
    current: int = 0

    async def read(self, offset: int, size: int) -> bytes:
        return await self._execute(struct.pack(">BxQI2x", READ_16, offset // BLOCK, size // BLOCK), b"", size)

    async def write(self, offset: int, data: bytes) -> None:
        await self._execute(struct.pack(">BxQI2x", WRITE_16, offset // BLOCK, len(data) // BLOCK), data, 0)

    async def _path(self) -> Path:
        while not any(path.is_up for path in self.paths):
            if time.monotonic() > max(path.lost_at for path in self.paths) + self.rules.no_path_s:
                raise IoError(f"no path for {self.rules.no_path_s} s")
            await asyncio.sleep(RETRY_PAUSE_S)
        while not self.paths[self.current].is_up:
            self.current = (self.current + 1) % len(self.paths)
        return self.paths[self.current]

    async def _execute(self, cdb: bytes, data: bytes, size: int) -> bytes:
        failures = busy = 0
        standby: set[Path] = set()
        while True:
            path = await self._path()
            response = await path.execute(self.lun, cdb, data, size)
            if response is None:
                self.notes["lost session"] += 1
                continue
            status, key, code, received = response
            if status == GOOD:
                return received
            name = f"sense {key:02x}/{code >> 8:02x}/{code & 0xFF:02x}" if status == CHECK_CONDITION else f"status {status:#04x}"
            self.notes[name] += 1
            sense = key if status == CHECK_CONDITION else None
            if status == BUSY:
                busy += 1
                failures += busy % self.rules.busy_per_failure == 0
            elif sense == NOT_READY and code in (STANDBY, UNAVAILABLE):
                standby.add(path)
                self.current = (self.paths.index(path) + 1) % len(self.paths)
                # Windows counts this response unless another path is active.
                failures += code == STANDBY and all(other in standby for other in self.paths if other.is_up)
            elif status == TASK_ABORTED or sense in (UNIT_ATTENTION, ABORTED_COMMAND):
                failures += 1
            elif status != TASK_SET_FULL and (sense, code) != (NOT_READY, IN_TRANSITION):
                raise IoError(name)
            if failures > self.rules.retries:
                raise IoError(f"{name}, and no retry left")
            await asyncio.sleep(RETRY_PAUSE_S)


@contextlib.asynccontextmanager
async def attach(rules: Rules, setup: Setup) -> AsyncIterator[Sequence[Device]]:
    paths = [Path(setup.nodes.own_portal(id_), setup.target, rules) for id_ in setup.paths]
    tasks = [asyncio.create_task(path.maintain()) for path in paths]
    try:
        while not all(path.is_up for path in paths):
            qa.require(time.monotonic() < paths[0].lost_at + rules.no_path_s, f"{setup.load.host} cannot log in")
            await asyncio.sleep(RETRY_PAUSE_S)
        yield [Disk(rules, paths, lun, setup.notes) for lun in setup.luns]
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
