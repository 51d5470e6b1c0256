"""Schedules of disks and of the disk group. They keep running during the later steps, and retention.py checks their work."""

import qa
from admin_model import retention
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.model import GROUP_SCOPE, ScheduleKey, State
from admin_model.world import REALLY, World

# The shortest interval, and one that yields only the first snapshot.
OFTEN, ONCE = "10s", "366d"
SCHEDULES_MAX = 2
# Only guards against a hang. On a busy machine an attempt can run out of time, and is then repeated.
SNAPSHOT_S = 240


def _scope_words(world: World, scope: str) -> tuple[str, ...]:
    if scope == GROUP_SCOPE:
        return ("--group", world.group)
    world.follow_migration(world.model.disks[scope])
    return (world.model.disks[scope].name,)


def can_run(world: World, scope: str) -> bool:
    disks = world.model.covered_by(scope)
    return bool(disks) and not world.is_disturbed and all(disk.state is State.SERVED and world.is_idle(disk) for disk in disks)


def await_snapshot(world: World, key: ScheduleKey) -> None:
    """Waits until the schedule has taken a snapshot that the model has not seen yet."""
    disk = world.model.covered_by(key[0])[0]
    seen = list(disk.scheduled)

    def has_run() -> bool:
        retention.check(world)
        return any(it.schedule == key and it not in seen for it in disk.scheduled)

    qa.await_true(f"the schedule of {disk.name} takes a snapshot", has_run, SNAPSHOT_S, pause=1)


@action("schedules", 2.5)
def add_schedule(world: World, choices: Choices) -> None:
    """A new schedule takes its first snapshot at once."""
    model = world.model
    scopes = [it for it in (GROUP_SCOPE, *model.disks) if can_run(world, it) and all(disk.can_be_scheduled for disk in model.covered_by(it))]
    scope = choices.one("scope", scopes, lambda it: 4 if it == GROUP_SCOPE else 1)
    every, keep = OFTEN if choices.chance("often", 0.85) else ONCE, choices.one("keep", (1, 2, 24), lambda it: 2 if it == 1 else 1)
    if (scope, every) in model.schedules or len(model.schedules) >= SCHEDULES_MAX:
        raise NotApplicable
    start_schedule(world, (scope, every), keep)


def start_schedule(world: World, key: ScheduleKey, keep: int) -> None:
    model, (scope, every) = world.model, key
    for disk in model.covered_by(scope):
        disk.was_scheduled = True
        world.touched.append(disk)
    world.must("lus lu schedule add", *_scope_words(world, scope), "--every", every, "--keep", keep)
    model.schedules[scope, every] = keep
    await_snapshot(world, (scope, every))


@action("schedules", 2)
def change_keep(world: World, choices: Choices) -> None:
    """A lower number deletes no snapshot without confirmation."""
    schedules = world.model.schedules
    key = choices.one("schedule", [it for it in schedules if can_run(world, it[0])])
    keep = 1 if schedules[key] > 1 else 24
    words = (*_scope_words(world, key[0]), "--every", key[1], "--keep", keep)
    doomed = retention.surplus(world, key, keep)
    world.site.checked["lower retentions"] += bool(doomed)
    if world.run("lus lu schedule add", *words, must=keep > 1).ok:
        qa.require(not doomed, f"a lower --keep deletes {len(doomed)} snapshots without confirmation")
    elif choices.chance("confirmed", 0.6):
        world.must("lus lu schedule add", *words, REALLY)
    else:
        return
    schedules[key] = keep


@action("schedules", 1)
def remove_schedule(world: World, choices: Choices) -> None:
    scope, every = choices.one("schedule", world.model.schedules)
    world.must("lus lu schedule rm", *_scope_words(world, scope), "--every", every)
    del world.model.schedules[scope, every]
