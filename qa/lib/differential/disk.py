"""A served image and its model. Every command goes to both, and every answer is compared."""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import random
import struct
import time
from collections.abc import AsyncIterator, Callable

import qa
from admin import SURE
from differential import commands, kinds
from differential.commands import OBJECT, TRANSFER_MAX, Command, Verb
from differential.model import Model
from differential.multipath import NQN, Multipath, Status
from differential.site import Site, until

# The pause between bursts during maintenance, as a multiple of a command's usual time. It leaves Ceph some CPU time.
LOAD_PAUSE = 4
USUAL_MAX_S = 0.5
DEALLOCATED = 1
_TARGET_NUMBERS = itertools.count()


class Disk:
    host: Multipath

    def __init__(self, site: Site, kind: kinds.Kind, image: str, model: Model) -> None:
        self.site, self.kind, self.image, self.model = site, kind, image, model
        self.may_be_full = False
        self.counts: collections.Counter[str] = collections.Counter()
        self._usual_s = 0.01
        self.begin_round("", is_narrow=False)

    @classmethod
    async def create(cls, site: Site, kind: kinds.Kind, block_size: int) -> "Disk":
        image, data = await kinds.create_image(site, kind, f"{kind.name}-{block_size}")
        await site.run(f"lus lu add {image} --block-size {block_size} {'--detect-zeroes' if kind.detects_zeroes else ''}")
        disk = cls(site, kind, image, Model(block_size, data))
        await disk._map(qa.IQN)
        await disk.await_served()
        return disk

    @property
    def size(self) -> int:
        return len(self.model.data)

    async def use_protocol(self, is_nvme: bool) -> None:
        """A disk is mapped over one protocol at a time."""
        if is_nvme != self.host.is_nvme:
            await self.host.close()
            await self.site.run(f"lus target rm {self.host.target} {SURE}")
            await self._map(NQN if is_nvme else qa.IQN)

    async def _map(self, prefix: str) -> None:
        """Makes the disk the first LUN or namespace of a new target."""
        target = f"{prefix}:differential-{next(_TARGET_NUMBERS)}"
        await self.site.run(f"lus target create {target} --open")
        if prefix == NQN:
            await self.site.run(f"lus target copy {target} on")
        await self.site.run(f"lus lun map {target} {self.image}")
        wwn = (await self.site.json(f"lus lu info {self.image}"))["wwn"]
        self.host = Multipath(self.site.cluster.env, target, self.model.block_size, wwn)
        await self.site.await_current_map()

    async def await_served(self, daemon: str | None = None) -> None:
        async def is_served() -> bool:
            shown = await self.site.json(f"lus lu info {self.image}")
            return shown["state"] == "serving" and daemon in (None, *(lock["daemon"] for lock in shown["lockers"]))

        await until(f"{self.image} is served", is_served)

    def begin_round(self, seed: str, is_narrow: bool) -> None:
        """A narrow round changes few objects, so that a backup or a mirror that misses an object stays wrong."""
        self._rng = random.Random(seed)
        start = self._rng.randrange(0, kinds.SIZE - 2 * OBJECT, OBJECT)
        self._area = range(start, start + OBJECT * 3 // 2) if is_narrow else None
        self.model.reset(bytes(self.model.data))

    async def bursts(self, count: int, draw: Callable[[random.Random, range, int, int], list[Command]] = commands.burst) -> None:
        for _ in range(count):
            await self.run(*draw(self._rng, self._area or range(self.size), self.size, self.model.block_size))

    @contextlib.asynccontextmanager
    async def load(self) -> AsyncIterator[None]:
        """Sends bursts for the length of a block."""
        is_over = False

        async def send() -> None:
            while not is_over:
                await self.bursts(1, commands.burst_or_stream)
                await asyncio.sleep(LOAD_PAUSE * self._usual_s)

        task = asyncio.create_task(send())
        try:
            yield
        finally:
            is_over = True
            await task

    async def run(self, *burst: Command) -> bool:
        """Sends the commands together, and then reads which have won. Returns whether all have succeeded."""
        if self.host.is_nvme:
            burst = tuple(dataclasses.replace(it, verb=commands.NVME_SUBSTITUTES.get(it.verb, it.verb)) for it in burst)
        results = await asyncio.gather(*(self._execute(command, burst) for command in burst))
        if changes := [command for command in burst if command.verb not in commands.QUERIES]:
            start, stop = min(it.offset for it in changes), max(it.stop for it in changes)
            self.model.settle(start, await self.read(start, stop))
        return all(results)

    async def read(self, start: int, stop: int) -> bytes:
        """Reads and compares a range. The portals take turns."""
        parts = []
        for offset in range(start, stop, TRANSFER_MAX):
            portal = self.counts["commands"] % 2
            parts.append(await self._read(Command(Verb.READ, offset, min(TRANSFER_MAX, stop - offset), portal)))
        return b"".join(parts)

    async def deallocated(self, start: int, stop: int, portal: int = 0) -> int:
        """Requires that deallocated blocks are zero in the model. Returns their size in the range."""
        total, block_size = 0, self.model.block_size
        while start < stop:
            begun = self.model.now()
            answer = await self._query(Command(Verb.LBA_STATUS, start, 0, portal=portal))
            qa.require(len(answer) >= 24, f"GET LBA STATUS at {start:#x} has no descriptor")
            for lba, blocks, state in struct.iter_unpack(">QIB3x", answer[8 : 4 + int.from_bytes(answer[:4], "big")]):
                qa.require(blocks and lba * block_size == start, f"GET LBA STATUS has {blocks} blocks at LBA {lba}, instead of some at {start:#x}")
                if state == DEALLOCATED and start < stop:
                    length = min(blocks * block_size, stop - start)
                    self.model.verify("GET LBA STATUS", start, bytes(length), begun, self.model.now())
                    total += length
                start += blocks * block_size
        return total

    def verify_image(self, what: str, data: bytes, begun: int, ended: int) -> None:
        """Compares a copy of the whole disk that was made between two times of the model."""
        qa.require(len(data) == self.size, f"{what} has {len(data)} bytes instead of {self.size}")
        self.model.verify(what, 0, data, begun, ended)

    async def _execute(self, command: Command, burst: tuple[Command, ...]) -> bool:
        await asyncio.sleep(command.delay * self._usual_s)
        if command.verb is Verb.READ:
            await self._read(command)
        elif command.verb is Verb.LBA_STATUS:
            await self.deallocated(command.offset, command.stop, command.portal)
        else:
            return await self._change(command, any(other is not command and other.changes(command.offset, command.length) for other in burst))
        return True

    async def _query(self, command: Command) -> bytes:
        self.counts["commands"] += 1
        status, data = await self.host.execute(command)
        qa.require(status is Status.GOOD, f"{command} at {command.offset:#x} ended with {status.name}")
        return data

    async def _read(self, command: Command) -> bytes:
        begun = self.model.now()
        data = await self._query(command)
        qa.require(len(data) == command.length, f"{command} returned {len(data)} of {command.length} bytes")
        self.model.verify(str(command), command.offset, data, begun, self.model.now())
        return data

    async def _change(self, command: Command, is_overlapped: bool) -> bool:
        data = command.new_data(self.model.data, self.model.block_size)
        compared = bytes(self.model.data[command.offset : command.stop]) if command.verb is Verb.COMPARE_AND_WRITE else b""
        change, sent = self.model.begin(str(command), command.offset, data), time.monotonic()
        status, _ = await self.host.execute(command, compared + data)
        self.model.end(change, status is Status.GOOD)
        self._usual_s += (min(time.monotonic() - sent, USUAL_MAX_S) - self._usual_s) / 8
        self.counts.update({"commands": 1, "overlapping changes": int(is_overlapped), "changes without space": int(status is Status.NO_SPACE)})
        qa.require(status not in (Status.NO_SPACE, Status.COPY_ABORTED) or self.may_be_full, f"{change}: {status.name}")
        if status is Status.MISCOMPARE:
            qa.require(is_overlapped, f"{change}: a miscompare, although the blocks have not changed")
            self.model.withdraw(change)
        return status is Status.GOOD
