"""The rounds that each disk runs by itself, and the comparisons that follow every round."""

import random

from admin import SURE
from differential import commands, kinds
from differential.backups import Backups
from differential.commands import KIB, OBJECT, Command, Verb
from differential.disk import Disk
from differential.mirror import Mirror
from differential.model import require_equal

ROUNDS_PER_PROTOCOL = 3


class Subject:
    """A disk with its backups and its copy. A round that does not apply to the disk's kind does nothing."""

    def __init__(self, disk: Disk, mirror: Mirror | None, may_resync: bool = False) -> None:
        self.disk, self.backups = disk, Backups(disk)
        self.mirror = mirror if disk.kind.mirror else None
        self._run = disk.site.run
        # Some rounds replace the copy, which is slow.
        self._avoids_resync = disk.kind.mirror == "snapshot" and not may_resync
        self._has_parent = bool(disk.kind.parents)
        self._rng = random.Random()

    async def begin_round(self, seed: int, number: int, is_narrow: bool) -> None:
        self._rng.seed(f"{seed}/{number}/maintenance")
        self.disk.begin_round(f"{seed}/{number}", is_narrow)
        # The two block sizes have opposite protocols, so that every round has both.
        await self.disk.use_protocol(is_nvme=bool((seed + number) // ROUNDS_PER_PROTOCOL % 2) == (self.disk.model.block_size == 512))

    async def compare(self) -> None:
        disk = self.disk
        await disk.read(0, disk.size)
        if not disk.host.is_nvme:
            await disk.deallocated(0, disk.size)
        await self._compare_copies()

    async def compare_snapshots(self) -> None:
        """Requires that no snapshot has changed since it was taken, and that the second site has the same ones."""
        if self.mirror:
            await self.mirror.compare(self.disk)
        for name, data in self.backups.snapshots.items():
            await self.backups.verify_unchanged(name)
            if self.mirror:
                require_equal(f"the mirror's copy of {name}", await self.mirror.site.export(f"{self.disk.image}@{name}"), data)

    async def _compare_copies(self) -> None:
        disk = self.disk
        if self.mirror:
            await self.mirror.compare(disk)
        if disk.kind.has_snapshots:
            await self.backups.back_up()
        else:
            begun = disk.model.now()
            disk.verify_image("`rbd export`", await disk.site.export(disk.image), begun, disk.model.now())

    async def many_commands(self) -> None:
        await self.disk.bursts(6, commands.stream)
        await self.disk.bursts(30)
        await self.disk.bursts(30, commands.race)

    async def few_commands(self) -> None:
        """Trims a whole object, and the end and the middle of two others. Hardly any write follows that could hide a missed trim."""
        await self.disk.bursts(1)
        parts = ((0, OBJECT), (OBJECT // 2, OBJECT // 2), (OBJECT // 4, OBJECT // 4))
        for start, (offset, length) in zip(self._rng.sample(range(0, kinds.SIZE, OBJECT), len(parts)), parts, strict=True):
            await self.disk.run(Command(self._rng.choice((Verb.TRIM, Verb.ZERO)), start + offset, length))

    async def backup_under_load(self) -> None:
        async with self.disk.load():
            await self._compare_copies()

    async def remove_snapshots(self) -> None:
        """Removes the newer of two snapshots that no backup or mirror has seen yet, and the oldest snapshot."""
        if not self.disk.kind.has_snapshots:
            return
        await self.disk.bursts(3)
        await self.backups.snapshot()
        newer = await self.backups.snapshot()
        oldest = next(name for name in self.backups.snapshots if name != self.backups.chains[0].newest)
        await self.disk.bursts(3)
        async with self.disk.load():
            for name in (newer, oldest):
                await self.backups.remove(name)

    async def rollback(self) -> None:
        if not self.backups.snapshots or self._avoids_resync:
            return
        names = list(self.backups.snapshots)
        name = self._rng.choice(names[-4:-1] or names)
        await self._run(f"lus lu snap rollback {self.disk.image} {name} {SURE}")
        self.disk.model.reset(self.backups.snapshots[name])
        await self.disk.await_served()
        await self.disk.bursts(1)

    async def resize(self) -> None:
        """Shrinks the disk to the middle of an object, and then grows it under load."""
        disk = self.disk
        smaller, larger = (kinds.SIZE + sign * self._rng.randrange(4 * KIB, OBJECT, 4 * KIB) for sign in (-1, 1))
        if self._avoids_resync:
            larger += disk.size - kinds.SIZE
        else:
            await disk.run(Command(Verb.WRITE, kinds.SIZE - OBJECT, OBJECT, data_seed=smaller))
            await self._compare_copies()
            await self._run(f"lus lu resize {disk.image} {smaller // KIB}K {SURE}")
            disk.model.reset(bytes(disk.model.data[:smaller]))
        async with disk.load():
            await self._run(f"lus lu resize {disk.image} {larger // KIB}K")
        disk.model.settle(disk.size, bytes(larger - disk.size))

    async def move(self) -> None:
        disk = self.disk
        lockers = (await disk.site.json(f"lus lu info {disk.image}"))["lockers"]
        other = "b" if any(lock["daemon"] == "a" for lock in lockers) else "a"
        async with disk.load():
            await self._run(f"lus lu move {disk.image} {other}")
            await disk.await_served(other)

    async def sparsify(self) -> None:
        if not self._avoids_resync:
            async with self.disk.load():
                await self._run(f"rbd sparsify --no-progress {self.disk.image}")
            if self.mirror and self.disk.kind.mirror == "snapshot":
                await self._run(f"lus lu resync {self.disk.image} {SURE}")

    async def flatten(self) -> None:
        if self._has_parent:
            async with self.disk.load():
                await self._run(f"lus lu flatten {self.disk.image}")
            self._has_parent = False

    async def migrate(self) -> None:
        if self.mirror:
            return
        disk = self.disk
        await self.compare_snapshots()
        await self._run(f"lus lu snap purge {disk.image} {SURE}")
        self.backups = Backups(disk)
        pool, _, name = disk.image.partition("/")
        (other,) = set(kinds.POOLS) - {pool}
        async with disk.load():
            await self._run(f"lus lu migrate {disk.image} {other} {kinds.data_pool_option(disk.kind)}")
        disk.image = f"{other}/{name}"
