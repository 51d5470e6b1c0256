"""Long commands. They run alone, beside a second command, or until they are interrupted; later steps resume them."""

import signal
import time

import qa
from admin_model.action import ACTIONS, action, perform
from admin_model.choice import Choices, NotApplicable
from admin_model.cluster_actions import owner_of
from admin_model.disk_actions import is_unit, unmap_everywhere
from admin_model.model import Disk, State
from admin_model.site import COMMAND_S, Result
from admin_model.world import NO_REPORT, REALLY, Operation, World

MODES = {"alone": 3, "overlap": 4, "interrupt": 4, "kill early": 1}
# A killed command may have left a lock or a watch, which lasts for 30 s.
ATTEMPTS = 3
# A rollback first watches this long for hosts that write.
WRITER_CHECK_S = 6


def _is_free(world: World, disk: Disk) -> bool:
    """Whether a long command may be tried. The model cannot tell the order of two running commands on one disk."""
    return is_unit(disk) and not any(operation.disk is disk and operation.process for operation in world.unfinished)


def _start(world: World, operation: Operation) -> None:
    world.follow_migration(operation.disk)
    operation.process = world.start(operation.verb, *operation.words())


def _complete(world: World, operation: Operation) -> None:
    """Repeats an interrupted command, which must complete it."""

    def attempt() -> Result:
        _start(world, operation)
        return world.finish(operation)

    for _ in range(ATTEMPTS if world.is_disturbed else 1):
        if (result := world.repeat(attempt, NO_REPORT)).ok:
            return
    raise qa.Failed(f"repeating {operation} did not complete it: {result.output}")


def _stop_copy(world: World, disk: Disk, owner: str) -> None:
    """The owner continues the copy of an interrupted command, and would soon finish a small disk. A move leaves it half copied for later steps."""
    world.follow_migration(disk)
    world.run("lus lu move", disk.name, next(id_ for id_ in world.site.daemon_ids if id_ != owner))


def _run(world: World, choices: Choices, operation: Operation, must: bool) -> bool:
    """Runs an operation in a random mode. Returns False if it was refused."""
    must = must and world.is_idle(operation.disk)
    is_nested = any(other.process for other in world.unfinished)
    mode = choices.one("mode", MODES, MODES.__getitem__) if must and not is_nested else "alone"
    world.unfinished.append(operation)
    if operation.is_destructive or mode == "kill early":
        world.writer.unmount(operation.disk)
    owner = owner_of(world, operation.disk) if mode == "interrupt" and choices.chance("stop the copy", 0.6) else None
    _start(world, operation)
    assert operation.process
    process = operation.process
    if mode == "kill early":
        time.sleep(choices.fraction("delay") + (WRITER_CHECK_S if operation.verb == "lus lu snap rollback" else 0))
    elif mode != "alone":
        process.progress.wait(COMMAND_S)
    if mode == "overlap" and process.child.poll() is None:
        world.note("meanwhile:")
        world.step += "b"
        perform(world, Choices(f"{choices.key}/second"), [it for it in ACTIONS.values() if it.overlaps], {"access": 0.2, "placement": 2, **world.factors})
        world.step = world.step.removesuffix("b")
    elif mode in ("interrupt", "kill early"):
        number = signal.SIGKILL if mode == "kill early" or choices.chance("kill", 0.3) else signal.SIGINT
        world.note(f"    gets {number.name}")
        process.child.send_signal(number)
    if operation not in world.unfinished or (result := world.finish(operation)).ok:
        return True
    if mode == "interrupt" and not operation.is_destructive:
        if owner:
            _stop_copy(world, operation.disk, owner)
        return True
    if mode in ("interrupt", "kill early") or (must and world.is_disturbed):
        _complete(world, operation)
        return True
    qa.require(not must, f"{operation} failed without a reason that the model knows: {result.output}")
    world.unfinished.remove(operation)
    return False


def _has_hold(world: World, disk: Disk) -> bool:
    """Whether a snapshot of the disk or of a descendant is held. Its reader may need the disk's parent."""
    return any(it.holds for it in disk.all_snapshots) or any(_has_hold(world, clone) for clone in world.model.clones(disk))


@action("long", 5, overlaps=True)
def flatten(world: World, choices: Choices) -> None:
    busy = [operation.disk for operation in world.unfinished if operation.verb == "lus lu flatten"]
    disk = world.disk(choices, lambda disk: _is_free(world, disk) and disk.parent and disk not in busy)
    can_reopen_clones = not (world.model.clones(disk) and disk.reads_removed_snapshot)
    must = can_reopen_clones and not _has_hold(world, disk)
    _run(world, choices, Operation(disk, "lus lu flatten", lambda: (disk.name,), disk.flatten), must)


@action("long", 5, overlaps=True)
def migrate(world: World, choices: Choices) -> None:
    def can_go(disk: Disk) -> bool:
        return disk.state is State.SERVED and not (world.model.has_snapshots(disk) or disk.mirrored or disk.reads_removed_snapshot)

    tries_any = choices.chance("any disk", 0.15)
    disk = world.disk(choices, lambda disk: _is_free(world, disk) and not disk.destination and (can_go(disk) or tries_any))
    data_pool = choices.one("data pool", world.site.data_pools) if world.site.data_pools and choices.chance("has data pool", 0.3) else None
    disk.destination = world.new_name(choices)

    def arrive() -> None:
        disk.name, disk.destination, disk.data_pool = str(disk.destination), None, data_pool

    operation = Operation(disk, "lus lu migrate", lambda: (disk.name, disk.destination, *(("--data-pool", data_pool) if data_pool else ())), arrive)
    operation.origin = disk.name
    if not _run(world, choices, operation, can_go(disk)):
        disk.destination = None


@action("long", 2.5, overlaps=True)
def roll_back(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: _is_free(world, disk) and disk.snapshots)
    snapshot = choices.one("snapshot", disk.snapshots)

    def effect() -> None:
        disk.replace(snapshot.data)
        disk.state = State.SERVED

    # A released disk is refused while a host that knows it is logged in.
    rollback = Operation(disk, "lus lu snap rollback", lambda: (disk.name, snapshot, REALLY), effect, is_destructive=True)
    _run(world, choices, rollback, disk.state is not State.RELEASED)


@action("long", 1.5, overlaps=True)
def shrink(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: _is_free(world, disk) and len(disk.data) >= 2 * qa.MIB)
    size = len(disk.data) // qa.MIB - 1
    _run(world, choices, Operation(disk, "lus lu resize", lambda: (disk.name, f"{size}M", REALLY), lambda: disk.resize(size * qa.MIB), True), True)


@action("long", 1.5, overlaps=True)
def remove(world: World, choices: Choices) -> None:
    tries_any = choices.chance("any disk", 0.2)
    disk = world.disk(choices, lambda disk: _is_free(world, disk) and len(world.model.disks) > 2 and (tries_any or not world.model.has_snapshots(disk)))
    must = not (world.model.has_snapshots(disk) or world.model.is_member(disk))
    if choices.chance("rest", 0.25) and must and world.is_idle(disk):
        unmap_everywhere(world, disk)
        world.must("DELETE disk", disk.name, "preserve_image=false")
        world.model.remove(disk)
    else:
        # A removal that was killed after its last change has nothing left to do.
        _run(world, choices, Operation(disk, "lus lu rm", lambda: (disk.name, REALLY, "--if-exists"), lambda: world.model.remove(disk), True), must)


def _interrupted(world: World, choices: Choices, verb: str | None = None) -> Operation:
    operation = choices.one("operation", [it for it in world.unfinished if not it.process and verb in (None, it.verb)])
    world.touched.append(operation.disk)
    return operation


@action("long", 9)
def resume(world: World, choices: Choices) -> None:
    _complete(world, _interrupted(world, choices))


def resume_all(world: World) -> None:
    for operation in list(world.unfinished):
        world.touched.append(operation.disk)
        _complete(world, operation)


@action("long", 3)
def give_up_flatten(world: World, choices: Choices) -> None:
    operation = _interrupted(world, choices, "lus lu flatten")
    world.must("lus lu op clear", operation.disk.name)
    world.unfinished.remove(operation)
    if "parent" not in world.site.cluster.rbd_json("info", operation.disk.name):
        operation.effect()


@action("long", 5)
def abort_migration(world: World, choices: Choices) -> None:
    migration = _interrupted(world, choices, "lus lu migrate")
    disk = migration.disk
    world.follow_migration(disk)
    if world.is_disturbed or not any(lu["name"] == disk.name and lu.get("migration") for lu in world.units()):
        raise NotApplicable
    # The command announces that hosts wait while it copies their writes back.
    world.writer.unmount(disk)
    result = world.run("lus lu migrate", disk.name, "--abort", REALLY)
    if result.ok:
        world.unfinished.remove(migration)
        disk.name, disk.destination = migration.origin, None
