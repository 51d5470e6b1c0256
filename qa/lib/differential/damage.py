"""Proves that each comparison can fail, by damaging the data that it reads."""

from collections.abc import Awaitable

import qa
from differential.backups import Backups
from differential.commands import OBJECT, Command, Verb
from differential.disk import Disk
from differential.kinds import POOLS, Kind
from differential.mirror import Mirror
from differential.model import Mismatch
from differential.site import Site, until

BLOCK = 512


async def _finds_damage(comparison: Awaitable[object]) -> bool:
    try:
        await comparison
    except Mismatch as mismatch:
        qa.say(f"deliberate damage is found: {str(mismatch).splitlines()[0]}")
        return True
    return False


async def _zero_one_byte(site: Site, disk: Disk) -> None:
    """Tears the first block, past librbd."""
    prefix = (await site.json(f"rbd info {disk.image}"))["block_name_prefix"]
    await site.run(f"rados -p {POOLS[0]} put {prefix}.{0:016x} - --offset {BLOCK - 1}", b"\0")


async def damage_disk(site: Site) -> None:
    disk = await Disk.create(site, Kind("damaged"), BLOCK)
    backups = Backups(disk)
    await disk.run(Command(Verb.WRITE, 0, 2 * OBJECT))

    # The model does not learn of this trim. A daemon that is short of time reports all blocks as mapped.
    trim = Command(Verb.TRIM, OBJECT, OBJECT)
    await disk.host.execute(trim)
    await until("GET LBA STATUS is found to deny data", lambda: _finds_damage(disk.deallocated(0, disk.size)))
    await disk.run(trim)

    await backups.back_up()
    await disk.run(Command(Verb.WRITE, OBJECT, BLOCK))
    skipped, newest = await backups.snapshot(), await backups.snapshot()
    for chain in backups.chains:
        chain.newest = skipped
        qa.require(await _finds_damage(chain.extend(disk, newest, backups.snapshots[newest])), f"{chain.command}: a lost increment is not found")

    await _zero_one_byte(site, disk)
    for is_nvme in (False, True):
        await disk.use_protocol(is_nvme)
        qa.require(await _finds_damage(disk.run(Command(Verb.READ, 0, OBJECT))), "a torn block is not found by a read")
    qa.require(await _finds_damage(backups.snapshot()), "a torn block is not found in an export")
    # `rados` writes without a snapshot context, so it has changed the snapshots too.
    qa.require(await _finds_damage(backups.verify_unchanged(newest)), "a torn block is not found in an older snapshot")
    await disk.host.close()


async def damage_copy(site: Site, mirror: Mirror) -> None:
    disk = await Disk.create(site, Kind("damaged-copy", mirror="snapshot"), BLOCK)
    await disk.run(Command(Verb.WRITE, 0, OBJECT))
    await mirror.compare(disk)
    await _zero_one_byte(mirror.site, disk)
    qa.require(await _finds_damage(mirror.compare(disk)), "a torn block is not found in the mirror's copy")
    await disk.host.close()
