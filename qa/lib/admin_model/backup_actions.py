"""Backup jobs that read snapshots while the other steps run, and holds."""

import time

import qa
from admin_model import retention
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.disk_actions import is_unit
from admin_model.model import GroupSnapshot, Snapshot, difference
from admin_model.reader import Reader
from admin_model.schedule_actions import OFTEN, await_snapshot, can_run
from admin_model.world import REALLY, World

READERS_MAX = 2
# The tags of the holds that belong to no backup job.
TAG, GROUP_TAG = "audit", "group-audit"
# doc/snapshots.md: a schedule waits only so long for a reader without a hold that has stopped reading.
STALL_S = 110
# The time that a schedule gets to delete a snapshot that it should not delete.
EXPIRY_S = 3


def _is_reachable(world: World, snapshot: Snapshot) -> bool:
    return is_unit(snapshot.disk) and world.is_idle(snapshot.disk) and not world.is_disturbed


def _choose(world: World, choices: Choices) -> Snapshot:
    disk = world.disk(choices, lambda disk: any(_is_reachable(world, it) for it in disk.all_snapshots))
    if disk.scheduled and (not disk.snapshots or choices.chance("scheduled", 0.8)):
        # By position, because their names differ in each run.
        return disk.scheduled[0 if choices.chance("oldest", 0.3) else -1]
    return disk.snapshots[choices.one("snapshot", range(len(disk.snapshots)))]


def _hold(world: World, snapshot: Snapshot, tag: str) -> bool:
    """Returns False if the snapshot has expired first."""
    result = world.run("lus lu snap hold", snapshot.disk.name, snapshot, "--tag", tag, must=not snapshot.schedule)
    if result.ok:
        snapshot.holds.setdefault(tag, snapshot.disk.wwn)
    else:
        retention.check(world)
        qa.require(snapshot.is_expired, f"a snapshot that has not expired cannot be held: {result.output}")
    return result.ok


def _release(world: World, snapshot: Snapshot, tag: str) -> None:
    world.must("lus lu snap release", snapshot.disk.name, snapshot, "--tag", tag)
    if snapshot.holds[tag] == snapshot.disk.wwn:
        del snapshot.holds[tag]


@action("holds", 1.5)
def hold_snapshot(world: World, choices: Choices) -> None:
    _hold(world, _choose(world, choices), TAG)


@action("holds", 1.5)
def release_snapshot(world: World, choices: Choices) -> None:
    held = [it for disk in world.model.disks.values() for it in disk.all_snapshots if TAG in it.holds and _is_reachable(world, it)]
    _release(world, held[choices.one("snapshot", range(len(held)))], TAG)


@action("holds", 3)
def hold_or_release_group_snapshot(world: World, choices: Choices) -> None:
    def is_whole(whole: GroupSnapshot) -> bool:
        return all(_is_reachable(world, part) and part.disk.wwn in whole.wwns and not part.is_removed for part in whole.parts)

    whole = choices.one("snapshot", filter(is_whole, world.model.group_snapshots))
    is_held = any(GROUP_TAG in part.holds for part in whole.parts)
    world.must("lus lu group snap release" if is_held else "lus lu group snap hold", world.group, whole, "--tag", GROUP_TAG)
    for part in whole.parts:
        if is_held:
            del part.holds[GROUP_TAG]
        else:
            part.holds[GROUP_TAG] = part.disk.wwn


def _start(world: World, choices: Choices, hold: str | None) -> None:
    if len(world.readers) >= READERS_MAX:
        raise NotApplicable
    snapshot = _choose(world, choices)
    if hold and not _hold(world, snapshot, hold):
        return
    world.note(f"backup {world.step} starts: rbd export {snapshot.disk.name}@{snapshot}")
    reader = Reader(world.site, world.step, snapshot, hold)
    world.readers.append(reader)
    if not hold:
        world.past_readers = (REALLY,)
    retention.check(world)
    reader.is_late = snapshot.is_expired and not hold


@action("backups", 2)
def start_backup(world: World, choices: Choices) -> None:
    _start(world, choices, None)


@action("holds", 3)
def start_held_backup(world: World, choices: Choices) -> None:
    _start(world, choices, f"job{world.step}")


@action("backups", 4)
def outlast_retention(world: World, choices: Choices) -> None:
    """Waits until a snapshot that is being read, or is held, has expired."""
    model = world.model
    for snapshot in [*(it.snapshot for it in world.readers), *(it for disk in model.disks.values() for it in disk.scheduled if it.holds)]:
        key = snapshot.schedule
        if key and key[1] == OFTEN and model.schedules.get(key) in (1, 2) and can_run(world, key[0]) and snapshot.disk in model.covered_by(key[0]):
            if not (snapshot.is_expired or snapshot.is_orphan or snapshot.is_removed):
                world.note(f"time passes until {snapshot.disk.name}@{snapshot} has expired")
                while not snapshot.is_expired:
                    await_snapshot(world, key)
                time.sleep(EXPIRY_S)
                return
    raise NotApplicable


def _finish(world: World, reader: Reader) -> None:
    """A backup that exits with 0 is whole, and one with a hold does not fail."""
    snapshot, result = reader.snapshot, reader.finish()
    world.readers.remove(reader)
    world.note(f"backup {reader} {'exits with 0' if result.ok else f'fails: {result.output[-200:]}'}")
    is_excused = any(it.is_removed for it in reader.sources) or reader.is_late
    is_excused |= bool(snapshot.schedule) and not reader.hold and time.monotonic() - reader.started > STALL_S
    if not is_excused:
        what = f"the backup of {snapshot.disk.name}@{snapshot}"
        qa.require(result.ok or not reader.hold, f"{what} failed in spite of its hold: {result.output}")
        if result.ok and reader.data != snapshot.data:
            raise qa.Failed(f"{what} exited with 0, and {difference(reader.data, snapshot.data)}")
        world.site.checked["backups of expired snapshots" if snapshot.is_expired else "backups"] += 1
    if reader.hold and _is_reachable(world, snapshot):
        _release(world, snapshot, reader.hold)


@action("backups", 1.5)
def finish_backup(world: World, choices: Choices) -> None:
    _finish(world, choices.one("backup", world.readers))


def finish_all(world: World) -> None:
    for reader in list(world.readers):
        _finish(world, reader)
