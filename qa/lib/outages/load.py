"""The load that both sides run. It verifies every read, and records errors and the longest command."""

import asyncio
import collections
import contextlib
import itertools
import os
import time
from collections.abc import Sequence
from typing import Protocol

from outages import disks
from outages.plan import Load

WINDOW = 128
SMALL = 4096
STEADY_PAUSE_S = 0.25
# The window fills during this time. Its later commands find a disk that has already been stalled for seconds.
FILL_S = 8
# Bounds the rate of the commands that the outage does not stall.
WINDOW_PAUSE_S = 20
WRONG_DATA = "WRONG DATA"
TIMED_OUT = "timeouts, and no retry left"


class IoError(Exception):
    """An error that the host passes on to its application."""


class Device(Protocol):
    """A disk as a host's application sees it. Commands may overlap."""

    async def read(self, offset: int, size: int) -> bytes: ...
    async def write(self, offset: int, data: bytes) -> None: ...


def slots(load: Load) -> int:
    """The greatest number of commands in flight on one LUN. The LUNs share the window."""
    return 1 if load.depth == "one" else WINDOW // int(load.luns)


class Side:
    """A load on the disks of LUS, or on their twins.

    One slot of each LUN writes and reads all the time, in each region in turn. The other slots join it when the outage begins."""

    def __init__(self, load: Load, devices: Sequence[Device]) -> None:
        self._load, self._devices = load, devices
        self.errors: collections.Counter[str] = collections.Counter()
        self.completed = 0
        self.longest_s = 0.0
        # By LUN and offset. After a failed write, an extent has no known data.
        self._written: dict[tuple[int, int], bytes | None] = {}
        self._stopping = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def __str__(self) -> str:
        errors = ", ".join(f"{count} x {error}" for error, count in self.errors.most_common())
        return f"longest pause {self.longest_s:5.1f} s, {self.completed} commands, {errors or 'no error'}"

    async def start(self) -> None:
        """Returns when each LUN has completed a write."""
        await asyncio.gather(*(self._write(lun, self._steady_offset(0), SMALL) for lun in range(len(self._devices))))
        self._tasks += [asyncio.create_task(self._steady(lun)) for lun in range(len(self._devices))]

    def fill_window(self) -> None:
        self.longest_s = 0.0
        self._tasks += [asyncio.create_task(self._slot(lun, slot)) for lun in range(len(self._devices)) for slot in range(1, slots(self._load))]

    async def finish(self, seconds: float) -> None:
        """Waits for the commands in flight, and reads everything back."""
        self._stopping.set()
        try:
            async with asyncio.timeout(seconds):
                await asyncio.gather(*self._tasks)
                longest_s = self.longest_s
                for (lun, offset), data in self._written.items():
                    if data:
                        await self._read(lun, offset, len(data))
                self.longest_s = longest_s
        except TimeoutError:
            self.errors[f"no response {seconds} s after the outage"] += 1

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    @staticmethod
    def _steady_offset(number: int) -> int:
        return number % disks.REGIONS * disks.REGION + (disks.EXTENTS - 1) * disks.MIB

    async def _steady(self, lun: int) -> None:
        for offset in map(self._steady_offset, itertools.count(1)):
            await self._write(lun, offset, SMALL)
            await self._read(lun, offset, SMALL)
            if not await self._pause(STEADY_PAUSE_S):
                return

    async def _slot(self, lun: int, slot: int) -> None:
        extent, region = divmod(slot, disks.REGIONS)
        offset, size = region * disks.REGION + extent * disks.MIB, disks.MIB if self._load.depth == "large" else SMALL
        # Every fifth slot begins with a read.
        commands = itertools.cycle((self._write, self._read) if slot % 5 else (self._read, self._write))
        pause_s = FILL_S * slot / slots(self._load)
        while await self._pause(pause_s):
            await next(commands)(lun, offset, size)
            pause_s = WINDOW_PAUSE_S

    async def _pause(self, seconds: float) -> bool:
        """Returns whether the load goes on."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopping.wait(), seconds)
        return not self._stopping.is_set()

    async def _write(self, lun: int, offset: int, size: int) -> None:
        data, begun = os.urandom(size), time.monotonic()
        self._written[lun, offset] = None
        try:
            await self._devices[lun].write(offset, data)
            self._written[lun, offset] = data
            self.completed += 1
        except IoError as error:
            self.errors[f"write: {error}"] += 1
        finally:
            self.longest_s = max(self.longest_s, time.monotonic() - begun)

    async def _read(self, lun: int, offset: int, size: int) -> None:
        expected, begun = self._written.get((lun, offset), disks.initial(self._load.disk, offset, size)), time.monotonic()
        try:
            if await self._devices[lun].read(offset, size) != expected and expected is not None:
                self.errors[WRONG_DATA] += 1
            self.completed += 1
        except IoError as error:
            self.errors[f"read: {error}"] += 1
        finally:
            self.longest_s = max(self.longest_s, time.monotonic() - begun)
