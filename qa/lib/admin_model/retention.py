"""Follows the snapshots that schedules take and delete while the steps run."""

import re

import qa
from admin_model.model import GROUP_SCOPE, Disk, ScheduleKey, Snapshot, State, fingerprint
from admin_model.world import World

NAME = re.compile(r"(?P<group>.+\.)?auto-(?P<every>\w+)-\w+\.\w+")


def schedule_of(disk: Disk, name: str) -> ScheduleKey | None:
    found = NAME.fullmatch(name)
    return (GROUP_SCOPE if found["group"] else disk.key, found["every"]) if found else None


def check(world: World) -> None:
    """A new snapshot has a content that its disk had. A snapshot is deleted only by its own schedule, beyond `keep`, and without a hold."""
    with world.writer.lock:
        for disk in world.model.disks.values():
            disk.was_scheduled |= world.model.is_scheduled(disk)
            if disk.was_scheduled and disk.state is not State.TRASHED:
                world.follow_migration(disk)
                names = [name for name in world.site.images.snapshot_names(disk.name) if schedule_of(disk, name)]
                _record_new(world, disk, names)
                for snapshot in list(disk.scheduled):
                    _check_kept(world, snapshot, names)
        world.earlier_schedules = dict(world.model.schedules)


def _record_new(world: World, disk: Disk, names: list[str]) -> None:
    new = [name for name in names if all(name != it.name for it in disk.scheduled)]
    if not new:
        disk.past.clear()
        return
    pending = world.site.images.pending_snapshot_ids()
    contents: dict[str, bytes | qa.Failed] = {}
    for name in (name for name in new if name.rpartition(".")[2] not in pending):
        try:
            contents[name] = world.site.images.read(f"{disk.name}@{name}")
        except qa.Failed as failure:
            contents[name] = failure
    # A snapshot may have expired while it was read.
    pending, remaining = world.site.images.pending_snapshot_ids(), world.site.images.snapshot_names(disk.name)
    for name, data in contents.items():
        if name not in remaining or name.rpartition(".")[2] in pending:
            continue
        if isinstance(data, qa.Failed):
            raise data
        qa.require(fingerprint(data) in {*disk.past, fingerprint(disk.data)}, f"{disk.name}@{name} has a content that the disk did not have")
        disk.scheduled.append(Snapshot(disk, name, data, disk.parent, schedule=schedule_of(disk, name)))
        world.site.checked["scheduled snapshots"] += 1


def _check_kept(world: World, snapshot: Snapshot, names: list[str]) -> None:
    disk, key = snapshot.disk, snapshot.schedule
    assert key
    keeps = [schedules[key] for schedules in (world.earlier_schedules, world.model.schedules) if key in schedules]
    newer = sum(schedule_of(disk, name) == key and name > snapshot.name for name in names)
    # A disk that has left the group lacks the group's newer snapshots.
    has_left = key[0] == GROUP_SCOPE and not world.model.is_member(disk)
    if keeps and not snapshot.is_orphan and (newer >= min(keeps) or has_left):
        snapshot.is_expired = True
    snapshot.is_orphan |= key not in world.model.schedules
    if snapshot.name not in names:
        qa.require(not snapshot.holds, f"{disk.name}@{snapshot} is gone although it is held")
        qa.require(snapshot.is_expired, f"{disk.name}@{snapshot} is gone, although it has not expired and no command has removed it")
        disk.scheduled.remove(snapshot)
        world.site.checked["expired snapshots"] += 1


def surplus(world: World, key: ScheduleKey, keep: int) -> list[Snapshot]:
    """The snapshots that the schedule keeps now, and would delete at once with this `keep`."""
    found = []
    for disk in world.model.covered_by(key[0]) if keep < world.model.schedules.get(key, 0) else ():
        own = sorted((it for it in disk.scheduled if it.schedule == key and not it.is_orphan), key=str)
        found += [it for it in own[:-keep] if not it.is_expired and not world.is_in_use(it)]
    return found
