"""Imitations of Windows and ESXi with the settings of doc/hosts: their rules for retries and paths, on sessions of libiscsi.

Both stay on a path until it fails. A command that times out ends its session, which stands in for a reset. Every command of that session
then uses up a retry, and is repeated on another path."""

import asyncio
import collections
import contextlib
import dataclasses
import enum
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
from outages.load import TIMED_OUT, Device, IoError

BLOCK = 512
READ_16, WRITE_16 = 0x88, 0x8A
IN_TRANSITION, STANDBY, UNAVAILABLE = 0x040A, 0x040B, 0x040C
RESET_OCCURRED = 0x29
RETRY_PAUSE_S = 0.25
LOGIN_S, LOGIN_PAUSE_S = 15, 1
# A status, a sense key, an additional sense code, and the data.
Response = tuple[int, int, int, bytes]


class NoResponse(enum.Enum):
    LOST = "lost session"
    TIMEOUT = "timeout"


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
    # The host gives up an attempt after this long.
    timeout_s: int

    @property
    def patience_s(self) -> float:
        return (self.retries + 1) * self.timeout_s


# Storport repeats a command ten times after BUSY, and classpnp four times after a failure or a timeout.
# The times are LinkDownTime, PDORemovePeriod and DiskTimeout.
WINDOWS = Rules(retries=4, busy_per_failure=11, silence_s=15, no_path_s=120, timeout_s=65)
# ESXi repeats every temporary failure. The times are those of its pings and RecoveryTimeout together, Misc.APDTimeout, and a guest's disk timeout.
ESXI = Rules(retries=math.inf, busy_per_failure=1, silence_s=25, no_path_s=140, timeout_s=60)


class Path:
    """A session (qa/clients/session.c) that is replaced whenever it ends."""

    def __init__(self, portal: str, target: str, rules: Rules) -> None:
        self._argv = [qa.client("session"), f"iscsi://{portal}/{target}/0", f"{target}-host", "--no-timeout"]
        self._timeout_s = rules.timeout_s
        # TCP stands in for the host's pings.
        timeouts = {"USER_TIMEOUT": rules.silence_s * 1000, "KEEPIDLE": 5, "KEEPINTVL": 1}
        self._env = {**os.environ, **{f"LIBISCSI_TCP_{name}": str(value) for name, value in timeouts.items()}}
        self._process: asyncio.subprocess.Process | None = None
        self._ending = NoResponse.LOST
        self._pending: dict[int, asyncio.Future[Response | NoResponse]] = {}
        self._tags = itertools.count(1)
        self.lost_at = time.monotonic()

    @property
    def is_up(self) -> bool:
        return self._process is not None

    async def execute(self, lun: int, cdb: bytes, data: bytes, size: int) -> Response | NoResponse:
        process = self._process
        assert process and process.stdin
        tag = next(self._tags)
        response = self._pending[tag] = asyncio.get_running_loop().create_future()
        process.stdin.write(struct.pack("=5I16s", tag, lun, len(cdb), len(data), size, cdb) + data)
        await asyncio.wait([response], timeout=self._timeout_s)
        if not response.done() and self._ending is NoResponse.LOST:
            self._ending = NoResponse.TIMEOUT
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        return await asyncio.shield(response)

    async def maintain(self) -> None:
        while True:
            process = await asyncio.create_subprocess_exec(*self._argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=self._env)
            assert process.stdout
            try:
                await asyncio.wait_for(process.stdout.readexactly(20), LOGIN_S)
                self._process, self._ending = process, NoResponse.LOST
                while True:
                    tag, status, key, code, size = struct.unpack("=5I", await process.stdout.readexactly(20))
                    data = await process.stdout.readexactly(size)
                    self._pending.pop(tag).set_result((status, key, code, data))
            except (TimeoutError, asyncio.IncompleteReadError):
                pass
            finally:
                if self.is_up:
                    self._process, self.lost_at = None, time.monotonic()
                while self._pending:
                    self._pending.popitem()[1].set_result(self._ending)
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

    def _require_retry(self, failures: int, timeouts: int, last: str) -> None:
        if failures + timeouts > self.rules.retries:
            raise IoError(TIMED_OUT if timeouts else f"{last}, and no retry left")

    async def _execute(self, cdb: bytes, data: bytes, size: int) -> bytes:
        failures = busy = timeouts = 0
        standby: set[Path] = set()
        while True:
            path = await self._path()
            response = await path.execute(self.lun, cdb, data, size)
            if isinstance(response, NoResponse):
                self.notes[response.value] += 1
                timeouts += response is NoResponse.TIMEOUT
                self._require_retry(failures, timeouts, response.value)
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
                # The timeout has already been counted, and the new session only reports its reset.
                failures += not (timeouts and sense == UNIT_ATTENTION and code >> 8 == RESET_OCCURRED)
            elif status != TASK_SET_FULL and (sense, code) != (NOT_READY, IN_TRANSITION):
                raise IoError(name)
            self._require_retry(failures, timeouts, name)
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
