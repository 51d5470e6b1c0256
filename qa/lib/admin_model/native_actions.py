"""Compares native reads with those through librbd, also in the states that a killed `rbd` command leaves behind."""

import time

import qa
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.cluster_actions import require_whole_cluster
from admin_model.model import Disk, State, difference, stamp
from admin_model.site import COMMAND_S
from admin_model.world import World
from initiator import Initiator

# The smallest object size of the model's images. Only a read inside one object is native.
PIECE = 16 << 10
# Only guards against a hang. Reads go to librbd while the daemon checks an image or connects, and after a timeout.
NATIVE_S = 180
CLONE_SCANS = 3

# A host that sees a disk, and the LUN.
Path = tuple[Initiator, int]


def _read(disk: Disk, path: Path, piece: int, how: str) -> None:
    host, lun = path
    found = b"".join(host.read(lun, disk.block_size, at, min(piece, len(disk.data) - at)) for at in range(0, len(disk.data), piece))
    if found != disk.data:
        raise qa.Failed(f"{disk.name}, read {how}, {difference(found, bytes(disk.data))}")


def _compare(world: World, paths: dict[Disk, Path]) -> None:
    """Reads each disk with native reads on, until the counters show some, and then with native reads off."""
    site = world.site
    with world.writer.lock:
        site.set_native_io("reads")
        count = site.native_reads()
        for disk, path in paths.items():
            # librbd reads migrating images, the parent of a clone without an object map, and objects that are missing or short.
            has_piece = any(all(disk.data[at : at + PIECE : 512]) for at in range(0, len(disk.data), PIECE))
            must_be_native = has_piece and not (disk.destination or disk.parent)
            # A clone gets a few scans, because the first ones may only start its image check and its connections.
            scans = CLONE_SCANS if has_piece and disk.parent else 1
            before, deadline = count, time.monotonic() + NATIVE_S
            while True:
                _read(disk, path, PIECE, "with native reads on")
                count = site.native_reads()
                scans -= 1
                if count > before or (scans <= 0 and not must_be_native):
                    break
                qa.require(time.monotonic() < deadline, f"no read of {disk.name} was native within {NATIVE_S} s")
                time.sleep(0.3)
            site.checked["native reads"] += max(0, count - before)
            site.checked["native reads of clones"] += max(0, count - before) if disk.parent else 0
        site.set_native_io("off")
        try:
            for disk, path in paths.items():
                _read(disk, path, qa.MIB, "through librbd")
            qa.require(site.native_reads() <= count, "reads were native although lus_native_io is off")
        finally:
            site.set_native_io("reads")
    site.checked["disks read both ways"] += len(paths)


def compare_all(world: World) -> None:
    """Covers each disk that some host sees."""
    if world.site.daemons is None:
        return
    served = {disk.wwn: disk for disk in world.model.units() if disk.state is State.SERVED}
    hosts = [world.initiators[target.iqn, name] for target in world.model.iscsi_targets() for name in target.hosts]
    world.note("the hosts read their disks natively and through librbd")
    _compare(world, {served[wwn]: (host, lun) for host in hosts for lun, wwn in host.scan().items() if wwn in served})


@action("native", 1)
def compare_readers(world: World, choices: Choices) -> None:
    require_whole_cluster(world)
    compare_all(world)


def _is_writable(world: World, disk: Disk) -> bool:
    return disk in world.writer.mounted and not disk.read_only and world.is_idle(disk)


def _path(world: World, disk: Disk) -> Path:
    return world.initiators[world.main_target, world.main_host], world.writer.mounted[disk]


def _overwrite(world: World, disk: Disk, path: Path, label: str) -> None:
    world.note(f"the writer overwrites {disk.name}")
    data = stamp(f"{disk} {label} step {world.step}", 0, len(disk.data))
    path[0].write(path[1], disk.block_size, 0, data)
    disk.write(0, data)


def _discard(world: World, choices: Choices, disk: Disk, path: Path) -> None:
    size = choices.one("length", (qa.MIB // 4, qa.MIB))
    offset = choices.one("offset", range(0, len(disk.data) - size + 1, size))
    world.note(f"the writer discards {size} bytes at {offset} of {disk.name}")
    path[0].discard(path[1], disk.block_size, offset, size)
    disk.write(offset, bytes(size))


@action("native", 1.5)
def discard_objects(world: World, choices: Choices) -> None:
    """The writer's own discards seldom remove a whole object. A scheduled snapshot could contain half of a large one."""
    disk = world.disk(choices, lambda it: _is_writable(world, it) and not it.was_scheduled)
    with world.writer.lock:
        _discard(world, choices, disk, _path(world, disk))


def _kill(world: World, disk: Disk, verb: str, *words: object) -> None:
    """Kills a command at its first progress report. Breaking its lock blocklists it, which also ends its watch and its requests."""
    process = world.start(verb, *words)
    process.progress.wait(COMMAND_S)
    world.note("    gets SIGKILL")
    process.child.kill()
    world.ended(verb, process.result())
    for lock in world.site.cluster.rbd_json("lock", "ls", disk.name):
        world.must("rbd lock rm", disk.name, lock["id"], lock["locker"])
        world.site.checked["interrupted rbd commands"] += 1


@action("native", 3)
def interrupt_rbd(world: World, choices: Choices) -> None:
    """Kills an `rbd` command on a released disk, and may repeat it. Whatever librbd then reads from the image, hosts must read too."""
    require_whole_cluster(world)
    disk = world.disk(choices, lambda it: _is_writable(world, it) and not it.was_scheduled)
    if disk.mirrored:
        raise NotApplicable
    commands: dict[str, tuple[object, ...]] = {"rbd sparsify": (disk.name,)}
    snapshot = choices.one("snapshot", disk.snapshots) if disk.snapshots else None
    if snapshot:
        commands["rbd snap rollback"] = (f"{disk.name}@{snapshot}",)
    if len(disk.data) > qa.MIB:
        commands["rbd resize"] = (disk.name, "--size", "1M", "--allow-shrink")
    # An interrupted `rbd flatten` can damage snapshots too (Ceph tracker 68998).
    if disk.parent and not world.model.has_snapshots(disk):
        commands["rbd flatten"] = (disk.name,)
    verb, path = choices.one("command", commands, lambda it: 4 if it in ("rbd snap rollback", "rbd flatten") else 1), _path(world, disk)
    world.writer.unmount(disk)
    if verb != "rbd flatten" and choices.chance("overwritten", 0.7):
        _overwrite(world, disk, path, "before")
    world.must("lus lu release", disk.name)
    _kill(world, disk, verb, *commands[verb])
    # The repetition is refused if the first command had finished.
    is_repeated = choices.chance("repeated", 0.6) and world.run(verb, "--no-progress", *commands[verb]).ok
    left = world.site.images.read_as_owner(disk.name)
    world.must("lus lu reacquire", disk.name)
    if verb == "rbd flatten" and "parent" not in world.site.cluster.rbd_json("info", disk.name):
        disk.flatten()
    if verb != "rbd sparsify":
        disk.replace(snapshot.data if snapshot and is_repeated and verb == "rbd snap rollback" else left)
    if choices.chance("discard", 0.3) and not disk.parent:
        _discard(world, choices, disk, path)
    _compare(world, {disk: path})
    # With librbd alone, too, a small write would expose the rest of an object that the object map calls absent.
    _overwrite(world, disk, path, "after")
