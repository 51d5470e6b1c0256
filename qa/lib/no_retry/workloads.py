"""What the hosts do on their paths, and the errors and pauses that they see."""

import abc
import asyncio
import collections
import contextlib
import itertools
import os
import time
from collections.abc import AsyncIterator, Sequence

from no_retry.paths import BLOCK, IoError, Iscsi, Path

DEPTH = 64
# Each host has a region of this size to itself.
REGION = 8 << 20
# Keeps a failing host from taking all the CPU.
ERROR_PAUSE_S = 0.1


class Workload(abc.ABC):
    """One host. `longest_s` is its slowest command, and `completed` counts the successful ones."""

    def __init__(self, name: str, path: Path, region: int) -> None:
        self.name, self.path, self.start = name, path, region * REGION
        self.errors: collections.Counter[str] = collections.Counter()
        self.completed = 0
        self.longest_s = 0.0
        self.stopping = False

    def __str__(self) -> str:
        errors = ", ".join(f"{count} x {error}" for error, count in self.errors.most_common())
        return f"{self.name}: {self.completed} commands, longest pause {self.longest_s:.2f} s, {errors or 'no error'}"

    @abc.abstractmethod
    async def run(self) -> None:
        """Sends commands until `stopping` is set."""

    @contextlib.asynccontextmanager
    async def _command(self, kind: str) -> AsyncIterator[None]:
        """Times the block, and records its error instead of raising it."""
        begun = time.monotonic()
        try:
            try:
                yield
            finally:
                self.longest_s = max(self.longest_s, time.monotonic() - begun)
            self.completed += 1
        except IoError as error:
            self.errors[f"{kind} {error}"] += 1
            await asyncio.sleep(ERROR_PAUSE_S)


class Verifier(Workload):
    """Writes and reads at DEPTH. Every acknowledged write is read back, before the next write to its extent or at the end."""

    # The large size needs an R2T over NVMe.
    SIZES = (128 << 10, *[4096] * 15)
    EXTENTS_PER_SLOT = 4

    async def run(self) -> None:
        sizes = list(itertools.islice(itertools.cycle(self.SIZES), DEPTH))
        starts = itertools.accumulate((size * self.EXTENTS_PER_SLOT for size in sizes), initial=self.start)
        await asyncio.gather(*map(self._slot, range(DEPTH), starts, sizes))

    async def _slot(self, number: int, start: int, size: int) -> None:
        written: dict[int, bytes] = {}
        if number % 2:
            # The first burst has both reads and writes.
            async with self._command("read"):
                await self.path.read(start, size)
        offsets = itertools.cycle(range(start, start + size * self.EXTENTS_PER_SLOT, size))
        while not self.stopping:
            offset, data = next(offsets), os.urandom(size)
            if offset in written:
                await self._verify(offset, written.pop(offset))
            async with self._command("write"):
                await self.path.write(offset, data)
                written[offset] = data
        for offset, data in written.items():
            await self._verify(offset, data)

    async def _verify(self, offset: int, expected: bytes) -> None:
        async with self._command("read"):
            if await self.path.read(offset, len(expected)) != expected:
                raise IoError("WRONG DATA")


class Reader(Workload):
    """Saturates a limit with large reads at DEPTH."""

    SIZE = 256 << 10

    async def run(self) -> None:
        await asyncio.gather(*(self._slot(self.start + number * self.SIZE % REGION) for number in range(DEPTH)))

    async def _slot(self, offset: int) -> None:
        while not self.stopping:
            async with self._command("read"):
                await self.path.read(offset, self.SIZE)


class Heartbeat(Workload):
    """Updates one block as VMFS does, with a plain write and, over iSCSI, with COMPARE AND WRITE."""

    INTERVAL_S = 0.4

    async def run(self) -> None:
        known = b""
        while not self.stopping:
            old, new, known = known, os.urandom(BLOCK), b""
            if old and isinstance(self.path, Iscsi):
                async with self._command("COMPARE AND WRITE"):
                    await self.path.compare_and_write(self.start, old, new)
            else:
                async with self._command("write"):
                    await self.path.write(self.start, new)
                    known = new
            await asyncio.sleep(self.INTERVAL_S)


@contextlib.asynccontextmanager
async def running(workloads: Sequence[Workload]) -> AsyncIterator[None]:
    """Runs the workloads for the length of a block, then waits for their last commands."""
    tasks = asyncio.gather(*(workload.run() for workload in workloads))
    try:
        yield
    finally:
        for workload in workloads:
            workload.stopping = True
        await tasks
