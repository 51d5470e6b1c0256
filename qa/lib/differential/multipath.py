"""Sends commands to one disk over iSCSI or NVMe/TCP. Like a multipath driver, it repeats them after temporary errors."""

import asyncio
import contextlib
import enum
import itertools
import struct
import time

import cdbs
import nvme_host
import qa
from differential.commands import Command, Verb
from no_retry import paths

NQN = "nqn.2026-11.io.lus.qa"
# This only guards against a hang.
RETRY_S = 300
RETRY_PAUSE_S = 0.2
STATUS_BYTES = 8192
TEMPORARY = (*paths.STATUS_NAMES.values(), "sense 02/04/", "sense 06/", "sense 0b/", "status 0x3")


class Status(enum.Enum):
    GOOD = enum.auto()
    NO_SPACE = enum.auto()
    # EXTENDED COPY has this status for every error, including a full pool.
    COPY_ABORTED = enum.auto()
    MISCOMPARE = enum.auto()
    # A miscompare of a repeated command, whose earlier attempt may have written.
    UNKNOWN = enum.auto()


FINAL = {"sense 07/27/07": Status.NO_SPACE, "status 0x081": Status.NO_SPACE, "sense 0e/1d/00": Status.MISCOMPARE}


class ScsiPath(paths.Iscsi):
    async def send(self, command: Command, data: bytes, block_size: int, wwn: str) -> bytes:
        lba, blocks = command.offset // block_size, command.length // block_size

        def cdb(opcode: int, flags: int = 0, count: int = blocks) -> bytes:
            return struct.pack(">BBQI2x", opcode, flags, lba, count)

        match command.verb:
            case Verb.READ:
                return await self._execute(cdb(0x88), size=command.length)
            case Verb.LBA_STATUS:
                return await self._execute(cdb(0x9E, 0x12, STATUS_BYTES), size=STATUS_BYTES)
            case Verb.WRITE | Verb.WRITE_OF_ZEROES:
                return await self._execute(cdb(0x8A), data)
            case Verb.COMPARE_AND_WRITE:
                return await self._execute(cdb(0x89), data)
            case Verb.WRITE_SAME:
                return await self._execute(cdb(0x93), data[:block_size])
            case Verb.ZERO:
                # With or without the UNMAP bit.
                return await self._execute(cdb(0x93, command.data_seed & 0x08), bytes(block_size))
            case Verb.TRIM:
                ranges = b"".join(struct.pack(">QI4x", *extent) for extent in _split(lba, blocks, command.data_seed))
                return await self._execute(struct.pack(">B6xHx", 0x42, len(ranges) + 8), struct.pack(">HH4x", len(ranges) + 6, len(ranges)) + ranges)
            case Verb.COPY:
                return await self._execute(*cdbs.copy([wwn] * 2, blocks, command.source // block_size, lba))


class NvmePath(paths.Nvme):
    async def send(self, command: Command, data: bytes, block_size: int, _wwn: str) -> bytes:
        lba, blocks = command.offset // block_size, command.length // block_size
        match command.verb:
            case Verb.READ:
                return await self.command(paths.READ, (lba, 0, blocks - 1), size=command.length)
            case Verb.WRITE | Verb.WRITE_OF_ZEROES:
                return await self.command(paths.WRITE, (lba, 0, blocks - 1), data)
            case Verb.ZERO:
                return await self.command(0x08, (lba, 0, blocks - 1))
            case Verb.TRIM:
                ranges = [struct.pack("<4xIQ", count, first) for first, count in _split(lba, blocks, command.data_seed)]
                return await self.command(0x09, (len(ranges) - 1, 0x04), b"".join(ranges))
            case Verb.COPY:
                return await self.command(0x19, (lba, 0, 0), struct.pack("<8xQH14x", command.source // block_size, blocks - 1))
        raise ValueError(command)


def _split(lba: int, blocks: int, seed: int) -> list[tuple[int, int]]:
    """Gives every other trim two ranges, in descending order."""
    first = seed // 2 % blocks * (seed % 2)
    return [(lba + first, blocks - first), (lba, first)] if first else [(lba, blocks)]


class Link:
    """A path that reconnects after a failure."""

    def __init__(self, protocol: type[ScsiPath | NvmePath], portal: str, target: str, host: str) -> None:
        self._protocol, self._address = protocol, (portal, target, host)
        self._path: ScsiPath | NvmePath | None = None
        self._connection, self._lock = contextlib.AsyncExitStack(), asyncio.Lock()

    async def path(self) -> ScsiPath | NvmePath:
        async with self._lock:
            if not self._path:
                path = self._protocol()
                await self._connection.enter_async_context(path.connected(*self._address))
                self._path = path
            return self._path

    async def close(self, only: paths.Path | None = None) -> None:
        async with self._lock:
            if only in (None, self._path):
                self._path = None
                await self._connection.aclose()


class Multipath:
    """A host with a path to every daemon. The name of the target selects the protocol."""

    def __init__(self, env: dict[str, str], target: str, block_size: int, wwn: str) -> None:
        self._block_size, self._wwn = block_size, wwn
        self.target, self.is_nvme = target, target.startswith(NQN)
        portals = env["LUS_NVME_PORTALS" if self.is_nvme else "LUS_PORTALS"].split()
        self._links = [Link(NvmePath if self.is_nvme else ScsiPath, portal, target, f"{target}-host") for portal in portals]

    async def execute(self, command: Command, data: bytes = b"") -> tuple[Status, bytes]:
        deadline = time.monotonic() + RETRY_S
        for attempt in itertools.count():
            link = self._links[(command.portal + attempt) % len(self._links)]
            try:
                path = await link.path()
                return Status.GOOD, await path.send(command, data, self._block_size, self._wwn)
            except paths.IoError as error:
                reason = str(error)
                if status := FINAL.get(reason):
                    return Status.UNKNOWN if attempt and status is Status.MISCOMPARE else status, b""
                if reason.startswith(("connection lost", "no response", "closed")):
                    # The daemon must learn that the host has given its commands up.
                    await link.close(only=path)
                elif reason.startswith("sense 0a/"):
                    return Status.COPY_ABORTED, b""
                elif not reason.startswith(TEMPORARY):
                    break
            except (OSError, nvme_host.Rejected, qa.Failed) as error:
                reason = f"no connection: {error}"
            if time.monotonic() > deadline:
                break
            await asyncio.sleep(RETRY_PAUSE_S)
        raise qa.Failed(f"{command} {command.offset:#x}+{command.length:#x} failed in attempt {attempt + 1}: {reason}")

    async def close(self) -> None:
        for link in self._links:
            await link.close()
