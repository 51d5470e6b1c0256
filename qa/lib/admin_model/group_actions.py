"""The episode's disk group. Its members and snapshots stay for the other actions to meet."""

import qa
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.disk_actions import clone_object_size, journal_mark, record_removal, record_snapshot, register_clone
from admin_model.model import GROUP_SCOPE, Disk, GroupSnapshot, State
from admin_model.verify import listed_group_snapshots
from admin_model.world import DATA_LOSS, DISKS_MAX, REALLY, World

# Only guards against a hang. The leader cleans up a failed attempt after 20 s.
SETTLE_S = 180
MEMBERS_MAX = 3


def _is_free(world: World, disk: Disk) -> bool:
    return disk.state is State.SERVED and world.is_idle(disk)


def _free_members(world: World) -> list[Disk]:
    members = world.model.covered_by(GROUP_SCOPE)
    if not members or not all(_is_free(world, disk) for disk in members):
        raise NotApplicable
    world.touched += members
    return members


def _usable_snapshots(world: World) -> list[GroupSnapshot]:
    """The snapshots of exactly the present members."""
    wwns = {disk.wwn for disk in _free_members(world)}
    return [it for it in world.model.group_snapshots if it.wwns == wwns and not any(part.is_removed for part in it.parts)]


@action("groups", 3)
def join_disk_group(world: World, choices: Choices) -> None:
    model = world.model
    members = model.members or set()
    candidates = [disk for disk in model.disks.values() if _is_free(world, disk) and disk.can_be_scheduled and disk.key not in members]
    new = choices.ranked("members", candidates)[: 1 if members else 2]
    if not new or len(members) >= MEMBERS_MAX or (model.group_snapshots and choices.chance("keep the snapshots usable", 0.7)):
        raise NotApplicable
    world.has_used_groups = True
    for disk in new:
        disk.was_scheduled |= any(scope == GROUP_SCOPE for scope, _ in model.schedules)
    world.must("lus lu group add", world.group, *(disk.name for disk in new))
    world.set_members(members | {disk.key for disk in new})
    qa.require(not world.run("lus lu rm", new[0].name, "--keep-image", REALLY).ok, "a member of a group was removed")


@action("groups", 0.7)
def leave_disk_group(world: World, choices: Choices) -> None:
    disk = world.disk(choices, world.model.is_member)
    world.must("lus lu group rm", world.group, disk.name)
    world.set_members((world.model.members or set()) - {disk.key})


@action("groups", 1)
def remove_disk_group(world: World, choices: Choices) -> None:
    if world.model.members is None:
        raise NotApplicable
    world.touched += world.model.covered_by(GROUP_SCOPE)
    if world.run("lus lu group rm", world.group).ok:
        qa.require(not world.model.group_snapshots, "a group with snapshots was removed without confirmation")
    else:
        world.must("lus lu group rm", world.group, REALLY)
    world.set_members(None)


@action("groups", 7)
def snapshot_group(world: World, choices: Choices) -> None:
    members = _free_members(world)
    if any(len(disk.snapshots) >= 3 for disk in members):
        raise NotApplicable
    name, marks = f"s{world.step}", [journal_mark(world, disk) for disk in members]
    # An attempt may fail on a busy machine, but then leaves nothing. The verification after the step compares the snapshots.
    result = world.run("lus lu group snap create", world.group, name)
    if not result.ok:
        qa.require("EAGAIN" in result.output, f"the group snapshot failed without a reason that the model knows: {result.output}")

        def is_gone() -> bool:
            return all(it["name"] != name for it in world.site.cluster.lus_json("lu", "group", "snap", "ls", world.group))

        qa.await_true("the failed attempt is cleaned up", is_gone, SETTLE_S, pause=1)
        return
    image_snapshot = listed_group_snapshots(world)[name]
    parts = [record_snapshot(world, disk, image_snapshot, mark) for disk, mark in zip(members, marks, strict=True)]
    world.model.group_snapshots.append(GroupSnapshot(name, parts, {disk.wwn for disk in members}))


@action("groups", 4)
def remove_group_snapshots(world: World, choices: Choices) -> None:
    model, usable = world.model, _usable_snapshots(world)
    doomed = [choices.one("snapshot", usable)]
    # A purge would include scheduled snapshots that the model has not seen.
    if usable == model.group_snapshots and not any(disk.was_scheduled for disk in model.disks.values()) and choices.chance("purge", 0.5):
        doomed, words = usable, ["lus lu group snap purge", world.group, *DATA_LOSS]
    else:
        words = ["lus lu group snap rm", world.group, doomed[0].name]
    parts = [part for whole in doomed for part in whole.parts]
    if world.run(words[0], *words[1:], *world.past_readers, must=not any(map(world.is_in_use, parts))).ok:
        qa.require(not any(model.clones(part.disk, part) for part in parts), "a group snapshot with clones was removed")
        model.group_snapshots = [it for it in model.group_snapshots if it not in doomed]
        for part in parts:
            record_removal(world, part)


@action("groups", 6)
def roll_back_group(world: World, choices: Choices) -> None:
    snapshot = choices.one("snapshot", _usable_snapshots(world))
    if world.is_disturbed:
        raise NotApplicable
    for part in snapshot.parts:
        world.writer.unmount(part.disk)
    if choices.chance("interrupted", 0.5):
        process = world.start("lus lu group snap rollback", world.group, snapshot, REALLY)
        process.progress.wait()
        world.note("    gets SIGKILL")
        process.child.kill()
        process.result()
        if any(entry["rollback"] for entry in world.site.cluster.lus_json("lu", "group", "ls") if entry["group"] == world.group):
            served = [it.disk.name for it in snapshot.parts if world.run("lus lu reacquire", it.disk.name, REALLY).ok]
            qa.require(not served, f"{served} were served after an interrupted rollback")
    world.must("lus lu group snap rollback", world.group, snapshot, REALLY)
    for part in snapshot.parts:
        part.disk.replace(part.data)


@action("groups", 4)
def clone_group(world: World, choices: Choices) -> None:
    """Clones the group, and gives the clones names of the usual form."""
    snapshot, copy = choices.one("snapshot", _usable_snapshots(world)), f"{world.prefix}-copy"
    if world.is_disturbed or len(world.model.disks) + len(snapshot.parts) > DISKS_MAX:
        raise NotApplicable
    world.must("lus lu group clone", f"{world.group}@{snapshot}", copy, *clone_object_size(choices))
    world.must("lus lu group rm", copy)
    for number, part in enumerate(snapshot.parts):
        place, _, image = part.disk.name.rpartition("/")
        name = f"{world.new_name(choices, place)}m{number}"
        world.must("lus lu rename", f"{place}/{copy}-{image}", name)
        register_clone(world, part, f"d{world.step}m{number}", name)
