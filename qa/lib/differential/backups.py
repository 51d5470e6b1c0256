"""A disk's snapshots, and the incremental backups that `rbd export-diff` makes of them."""

import io
import itertools
import struct

import qa
from differential.disk import Disk
from differential.model import require_equal

DIFFS = ("export-diff", "export-diff --whole-object")


class Chain:
    """The image that a series of incremental backups restores."""

    def __init__(self, command: str) -> None:
        self.command = command
        self.newest = ""
        self._data = bytearray()

    async def extend(self, disk: Disk, snapshot: str, expected: bytes) -> None:
        command = f"{self.command} --from-snap {self.newest}" if self.newest else self.command
        self._apply(io.BytesIO(await disk.site.export(f"{disk.image}@{snapshot}", command)))
        self.newest = snapshot
        require_equal(f"the backup of {snapshot} by `rbd {command}`", bytes(self._data), expected)

    def _apply(self, diff: io.BytesIO) -> None:
        """Does the work of `rbd import-diff` in memory. The format is in Ceph's doc/dev/rbd-diff.rst."""
        qa.require(diff.readline() == b"rbd diff v1\n", "the diff has an unknown format")
        while (tag := diff.read(1)) != b"e":
            if tag in (b"f", b"t"):
                diff.read(int.from_bytes(diff.read(4), "little"))
            elif tag == b"s":
                size = int.from_bytes(diff.read(8), "little")
                self._data = self._data[:size].ljust(size, b"\0")
            else:
                qa.require(tag in (b"w", b"z"), f"the diff has the unknown record {tag!r}")
                offset, length = struct.unpack("<QQ", diff.read(16))
                self._data[offset : offset + length] = diff.read(length) if tag == b"w" else bytes(length)


class Backups:
    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._names = (f"s{number}" for number in itertools.count())
        # The content of each snapshot, oldest first.
        self.snapshots: dict[str, bytes] = {}
        self.restart()

    def restart(self) -> None:
        """Makes the next backup a full one."""
        self.chains = [Chain(command) for command in DIFFS]

    async def snapshot(self) -> str:
        """Takes a snapshot, and compares its export with the model. Commands may be in flight."""
        disk, name = self._disk, next(self._names)
        begun = disk.model.now()
        await disk.site.run(f"lus lu snap create {disk.image} {name}")
        ended = disk.model.now()
        data = self.snapshots[name] = await disk.site.export(f"{disk.image}@{name}")
        disk.verify_image(f"`rbd export` of {name}", data, begun, ended)
        return name

    async def back_up(self) -> None:
        name = await self.snapshot()
        for chain in self.chains:
            await chain.extend(self._disk, name, self.snapshots[name])

    async def verify_unchanged(self, name: str) -> None:
        require_equal(f"a later export of {name}", await self._disk.site.export(f"{self._disk.image}@{name}"), self.snapshots[name])

    async def remove(self, name: str) -> None:
        await self.verify_unchanged(name)
        await self._disk.site.run(f"lus lu snap rm {self._disk.image} {name}")
        del self.snapshots[name]
