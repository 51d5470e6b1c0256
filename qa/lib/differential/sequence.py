"""Takes all disks through the same rounds, including those that affect the whole cluster."""

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncIterator, Awaitable, Callable

import clusters
import qa
from differential import kinds
from differential.commands import KIB, OBJECT, Command, Verb
from differential.disk import Disk
from differential.rounds import Subject
from differential.site import Site, until

SHUFFLED = ("few_commands", "backup_under_load", "remove_snapshots", "rollback", "resize", "move", "sparsify", "failover", "full_pool")
# These end a clone's link to its parent, and a disk's snapshots.
LAST = ("flatten", "migrate")
ROUNDS = ("many_commands", *SHUFFLED, *LAST)
# The other rounds change few objects.
WIDE = ("many_commands", "failover", "full_pool", "migrate")
# How long all disks get commands while the pools are full.
FULL_S = 3


def plan(seed: int, passes: int) -> list[str]:
    rng = random.Random(seed)
    return [*(name for _ in range(passes) for name in ("many_commands", *rng.sample(SHUFFLED, len(SHUFFLED)))), *rng.sample(LAST, len(LAST))]


class Sequence:
    """A disk that fails leaves the sequence, so that one run shows which kinds have a fault."""

    def __init__(self, site: Site, subjects: list[Subject]) -> None:
        self._site, self._subjects = site, list(subjects)
        self._round = ""
        self.failures: list[str] = []

    async def run(self, seed: int, rounds: list[str]) -> None:
        shared = {"failover": self._failover, "full_pool": self._full_pool, "remove_snapshots": self._remove_snapshots}
        for number, name in enumerate(rounds, 1):
            if not self._subjects:
                return
            self._round = f"round {number} of {len(rounds)}, {name}"
            qa.say(self._round)
            await self._each(functools.partial(Subject.begin_round, seed=seed, number=number, is_narrow=name not in WIDE))
            await (shared[name]() if name in shared else self._each(getattr(Subject, name), Subject.compare))
            for daemon in self._site.cluster.daemons():
                qa.require(daemon.running(), f"{daemon.name} has died in {self._round}; see {daemon.name}.out")
        self._round = "after the last round"
        await self._each(Subject.compare_snapshots)

    async def _each(self, *steps: Callable[[Subject], Awaitable[None]]) -> None:
        async def run(subject: Subject) -> None:
            try:
                for step in steps:
                    await step(subject)
            except qa.Failed as failure:
                self._subjects = [other for other in self._subjects if other is not subject]
                self.failures.append(f"{subject.disk.image} ({self._round}, {'NVMe' if subject.disk.host.is_nvme else 'iSCSI'})")
                qa.say(f"{self.failures[-1]}: {failure}")

        await asyncio.gather(*map(run, self._subjects))

    @contextlib.asynccontextmanager
    async def _load(self, is_chosen: Callable[[Disk], bool]) -> AsyncIterator[None]:
        is_over = asyncio.Event()

        async def send(subject: Subject) -> None:
            if is_chosen(subject.disk):
                async with subject.disk.load():
                    await is_over.wait()

        task = asyncio.create_task(self._each(send))
        yield
        is_over.set()
        await task

    async def _remove_snapshots(self) -> None:
        """`nosnaptrim` stands for busy OSDs, which still list a removed snapshot for its objects."""
        await self._site.run("ceph osd set nosnaptrim")
        await self._each(Subject.remove_snapshots, Subject.compare)
        await self._site.run("ceph osd unset nosnaptrim")

    async def _failover(self) -> None:
        """Kills the daemon that owns all disks."""

        async def move(subject: Subject) -> None:
            await self._site.run(f"lus lu move {subject.disk.image} a")
            await subject.disk.await_served("a")

        daemons = clusters.Daemons(self._site.cluster)
        await self._each(move)
        async with self._load(lambda _: True):
            await asyncio.sleep(1)
            await asyncio.to_thread(daemons.kill, "a")
            await asyncio.to_thread(daemons.start, "a")
        await self._each(Subject.compare)

    async def _full_pool(self) -> None:
        """The pools become full and get space again, both under load. Meanwhile a change may be refused, or wait."""
        pools = {subject.disk.kind.data_pool or subject.disk.image.partition("/")[0] for subject in self._subjects}
        await self._each(_expect_full_pool)
        # A change that waits would hold up the trims and reads of its blocks, so the plain disks get their load later.
        async with self._load(lambda disk: disk.kind.has_snapshots):
            await self._set_full(pools, True)
            await self._each(_trim_in_full_pool)
            async with self._load(lambda disk: not disk.kind.has_snapshots):
                await asyncio.sleep(FULL_S)
                await self._set_full(pools, False)
        await self._each(_await_space, Subject.compare)

    async def _set_full(self, pools: set[str], is_full: bool) -> None:
        await asyncio.gather(*(self._site.run(f"ceph osd pool set-quota {pool} max_objects {int(is_full)}") for pool in pools))

        async def has_effect() -> bool:
            listed = await self._site.json("ceph osd pool ls detail")
            return all(("full" in pool["flags_names"].split(",")) == is_full for pool in listed if pool["pool_name"] in pools)

        await until("the quota has its effect", has_effect)


async def _expect_full_pool(subject: Subject) -> None:
    """Leaves a plain disk with two full objects and a short one."""
    disk = subject.disk
    if not disk.kind.has_snapshots:
        await disk.run(Command(Verb.WRITE, 0, 2 * OBJECT), Command(Verb.TRIM, 2 * OBJECT, OBJECT))
        await disk.run(Command(Verb.WRITE, 2 * OBJECT, 4 * KIB))
    disk.may_be_full = True


async def _trim_in_full_pool(subject: Subject) -> None:
    """Trims a whole object, the middle and the end of another, and a range behind the end of the short one."""
    disk, quarter = subject.disk, OBJECT // 4
    if disk.kind.has_snapshots:
        return
    for start, length in ((0, 4), (5, 1), (7, 1), (10, 2)):
        trim = Command(Verb.TRIM, start * quarter, length * quarter)
        qa.require(await disk.run(trim), f"the full pool refuses {trim} {trim.offset:#x}+{trim.length:#x}")
    await disk.read(0, disk.size)

    async def is_deallocated() -> bool:
        return disk.host.is_nvme or await disk.deallocated(0, OBJECT) == OBJECT

    await until("GET LBA STATUS shows the trim", is_deallocated)


async def _await_space(subject: Subject) -> None:
    disk = subject.disk
    await until("the disk accepts writes again", lambda: disk.run(Command(Verb.WRITE, kinds.SIZE // 2, 4 * KIB)))
    disk.may_be_full = False
    await disk.bursts(3)
