"""Short commands on disks and snapshots, through `lus`, the REST API and `rbd`."""

import copy
import json
import time

import qa
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.model import Disk, Host, Snapshot, State, Target, difference, stamp
from admin_model.verify import fill
from admin_model.world import CONFIRMED, DATA_LOSS, DISKS_MAX, REALLY, World

# Small objects, copied one at a time, make a flatten or a migration last long enough for another command to meet it.
OBJECT_SIZES = {"16K": 6, "64K": 2, "1M": 1}
# doc/disks.md tells administrators to wait this long between `rbd flatten` and `rbd snap rm`.
RBD_FLATTEN_S = 15


def is_unit(disk: Disk) -> bool:
    return disk.state in (State.SERVED, State.RELEASED)


def _room_for_a_disk(world: World) -> None:
    if len(world.model.disks) >= DISKS_MAX:
        raise NotApplicable


def _register(world: World, disk: Disk) -> None:
    """Puts a new logical unit into the model, and gives it to the writer."""
    world.model.disks[disk.key] = disk
    world.touched.append(disk)
    world.must("lus lun map", world.main_target, disk.name, "--host", world.main_host)
    world.model.targets[world.main_target].hosts[world.main_host].disks[disk.key] = False


def _shape(world: World, choices: Choices) -> tuple[Disk, list[str]]:
    disk = Disk(f"d{world.step}", world.new_name(choices), bytearray(choices.one("size", (2, 3, 4)) * qa.MIB))
    options = ["--object-size", choices.one("object size", OBJECT_SIZES, OBJECT_SIZES.__getitem__)]
    if world.site.data_pools and choices.chance("has data pool", 0.3):
        disk.data_pool = choices.one("data pool", world.site.data_pools)
        options += ["--data-pool", disk.data_pool]
    return disk, options


def _identity(world: World, disk: Disk, choices: Choices) -> list[str]:
    options = []
    if world.site.daemons is not None and choices.chance("--detect-zeroes", 0.3):
        disk.detect_zeroes = True
        options.append("--detect-zeroes")
    if choices.chance("4096", 0.3):
        disk.block_size, disk.physical_block_size = 4096, 16384
        options += ["--block-size", "4096", "--physical-block-size", "16384"]
    if choices.chance("vendor", 0.3):
        disk.vendor, disk.product, disk.serial = "OTHER", "Old array", f"serial-{disk.name.rpartition('/')[2]}"
        disk.wwn = "6" + disk.serial.encode().hex()[-31:]
        options += ["--vendor", disk.vendor, "--product", disk.product, "--wwn", disk.wwn, "--serial", disk.serial]
    return options


def _import_image(world: World, disk: Disk, options: list[str]) -> None:
    source = world.site.folder / "image"
    disk.data[: -qa.MIB // 2] = stamp(f"{disk} imported", 0, len(disk.data) - qa.MIB // 2)
    source.write_bytes(disk.data)
    world.must("rbd import", "--no-progress", *options, source, disk.name)


@action("disks", 3)
def create(world: World, choices: Choices) -> None:
    _room_for_a_disk(world)
    disk, options = _shape(world, choices)
    size, way = f"{len(disk.data) // qa.MIB}M", choices.one("way", ("create", "add", "rest"), lambda way: 1 if way == "rest" else 4)
    if way == "create":
        world.must("lus lu create", disk.name, size, *options, *_identity(world, disk, choices))
    elif way == "rest":
        disk.data_pool = None
        world.must("PUT disk", disk.name, "mode=create", f"size={size}")
    else:
        features = choices.one("features", ("", "layering,exclusive-lock", "layering,exclusive-lock,object-map,fast-diff"))
        disk.deep_flatten, disk.read_only = not features, choices.chance("read-only", 0.15)
        _import_image(world, disk, [*options, *(("--image-feature", features) if features else ())])
        world.must("lus lu add", disk.name, *_identity(world, disk, choices), *(["--read-only"] if disk.read_only else []))
    world.site.cluster.rbd("config", "image", "set", disk.name, "rbd_concurrent_management_ops", "1")
    _register(world, disk)
    if way != "add":
        fill(world, disk)


@action("access", 1)
def import_lio(world: World, choices: Choices) -> None:
    _room_for_a_disk(world)
    if world.other_target in world.model.targets or any(it.known for (target, _), it in world.initiators.items() if target == world.other_target):
        raise NotApplicable
    disk = Disk(f"d{world.step}", world.new_name(choices, world.site.pools[0]), bytearray(2 * qa.MIB), vendor="LIO-ORG", product="TCMU device")
    disk.block_size = disk.physical_block_size = choices.one("block size", (512, 4096))
    _import_image(world, disk, ["--object-size", "64K"])
    host, read_only = world.other_hosts[0], choices.chance("read-only", 0.3)
    serial = disk.name.encode()[::-1].hex()
    store = {"name": "disk", "plugin": "user", "config": f"rbd/{disk.name}", "size": len(disk.data), "wwn": serial[:32]}
    store["control"] = f"max_data_area_mb=8,hw_block_size={disk.block_size}"
    acl = {"node_wwn": host, "mapped_luns": [{"index": 9, "tpg_lun": 0, "write_protect": read_only}]}
    luns = [{"index": 0, "storage_object": "/backstores/user/disk"}]
    group = {"tag": 1, "enable": True, "attributes": {"authentication": 0, "generate_node_acls": 0}, "luns": luns, "node_acls": [acl]}
    path = world.site.folder / "saveconfig.json"
    path.write_text(json.dumps({"storage_objects": [store], "targets": [{"fabric": "iscsi", "wwn": world.other_target, "tpgs": [group]}]}))
    world.run("lus host forget", world.other_target, "*", REALLY)
    world.must("lus import", "lio", path)
    # If nobody may write it, the import makes the whole disk read-only.
    disk.read_only = read_only
    world.model.targets[world.other_target] = Target(world.other_target, hosts={host: Host(disks={disk.key: False})})
    _register(world, disk)


def journal_mark(world: World, disk: Disk) -> int:
    with world.writer.lock:
        return len(disk.journal)


def record_snapshot(world: World, disk: Disk, name: str, mark: int) -> Snapshot:
    """A snapshot must have the content that the disk had at some moment during the command."""
    world.follow_migration(disk)
    found = world.site.images.read(f"{disk.name}@{name}")
    with world.writer.lock:
        if not any(version == found for version in disk.versions_since(mark)):
            raise qa.Failed(f"the new snapshot {disk.name}@{name} {difference(found, bytes(disk.data))}")
    disk.snapshots.append(Snapshot(disk, name, found, disk.parent))
    return disk.snapshots[-1]


def record_removal(world: World, snapshot: Snapshot) -> None:
    what = f"{snapshot.disk.name}@{snapshot}"
    qa.require(not snapshot.holds, f"{what} was removed although it is held")
    is_part = any(snapshot in whole.parts and snapshot.disk.wwn in whole.wwns for whole in world.model.group_snapshots)
    qa.require(not is_part, f"{what} was removed although it is a part of a group snapshot")
    snapshot.disk.remove_snapshot(snapshot)


def _rbd_is_permitted(world: World, choices: Choices, disk: Disk) -> bool:
    """`rbd` does not know of the operations of `lus`, nor of failing daemons."""
    return world.is_idle(disk) and not world.is_disturbed and choices.chance("rbd", 0.25)


@action("snapshots", 4, overlaps=True)
def snapshot(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: is_unit(disk) and len(disk.snapshots) < 3)
    name, mark = f"s{world.step}", journal_mark(world, disk)
    words = ("rbd snap create", f"{disk.name}@{name}") if _rbd_is_permitted(world, choices, disk) else ("lus lu snap create", disk.name, name)
    if world.on_image(disk, *words):
        record_snapshot(world, disk, name, mark)
        if choices.chance("taken again", 0.2):
            is_accepted = world.run("lus lu snap create", f"{disk.name}@{name}").ok
            qa.require(not is_accepted, f"the older snapshot {disk.name}@{name} passed for a new one")


@action("snapshots", 4, overlaps=True)
def remove_snapshot(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: is_unit(disk) and disk.snapshots)
    found = choices.one("snapshot", disk.snapshots, lambda it: 1 if world.model.clones(disk, it) else 6)
    is_part = world.model.is_part(found)
    if not (is_part or found.holds) and _rbd_is_permitted(world, choices, disk):
        time.sleep(max(0, world.rbd_may_remove_snapshots_at - time.monotonic()))
        done = world.on_image(disk, "rbd snap rm", f"{disk.name}@{found}")
    else:
        done = world.on_image(disk, "lus lu snap rm", disk.name, found, *world.past_readers, must=not (is_part or world.is_in_use(found)))
    if done:
        record_removal(world, found)


@action("snapshots", 0.7, overlaps=True)
def purge_snapshots(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: is_unit(disk) and disk.all_snapshots and not world.model.is_scheduled(disk))
    may_refuse = world.model.clones(disk) or any(world.is_in_use(it) or world.model.is_part(it) for it in disk.all_snapshots)
    # It may have parts of scheduled group snapshots.
    must = not (may_refuse or (disk.was_scheduled and world.has_used_groups))
    if world.on_image(disk, "lus lu snap purge", disk.name, *DATA_LOSS, *world.past_readers, must=must):
        for snapshot in disk.all_snapshots:
            record_removal(world, snapshot)


def clone_object_size(choices: Choices) -> list[str]:
    return ["--object-size", choices.one("object size", OBJECT_SIZES)] if choices.chance("has object size", 0.4) else []


def register_clone(world: World, parent: Snapshot, key: str, name: str, data_pool: str | None = None) -> None:
    new = copy.copy(parent.disk)
    new.key, new.name, new.data, new.parent, new.snapshots, new.journal = key, name, bytearray(parent.data), parent, [], []
    new.wwn, new.serial, new.read_only, new.limits, new.mirrored, new.state, new.destination = "", "", False, {}, False, State.SERVED, None
    new.was_scheduled, new.scheduled, new.past = False, [], set()
    new.data_pool = data_pool or (parent.disk.data_pool if new.pool == parent.disk.pool else None)
    _register(world, new)


@action("snapshots", 5, overlaps=True)
def clone(world: World, choices: Choices) -> None:
    _room_for_a_disk(world)
    disk = world.disk(choices, is_unit)
    source = choices.one("snapshot", [None, *disk.snapshots])
    name = world.new_name(choices, disk.name.rpartition("/")[0] if choices.chance("same place", 0.6) else None)
    asked = choices.one("data pool", world.site.data_pools) if world.site.data_pools and choices.chance("has data pool", 0.1) else None
    mark, options = journal_mark(world, disk), ["--data-pool", asked] if asked else []
    options += clone_object_size(choices)
    if not world.on_image(disk, "lus lu clone", f"{disk.name}@{source}" if source else disk.name, name, *options):
        return
    parent = source or record_snapshot(world, disk, world.site.cluster.rbd_json("info", name)["parent"]["snapshot"], mark)
    register_clone(world, parent, f"d{world.step}", name, asked)


@action("snapshots", 1)
def flatten_with_rbd(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: disk.state is State.SERVED and disk.parent and world.is_idle(disk))
    # doc/disks.md rules this out: the parent's snapshot would disappear under the open clones.
    if world.is_disturbed or (world.model.clones(disk) and disk.reads_removed_snapshot):
        raise NotApplicable
    world.must("rbd flatten", "--no-progress", disk.name)
    if world.model.clones(disk):
        world.rbd_may_remove_snapshots_at = time.monotonic() + RBD_FLATTEN_S
    disk.flatten()


@action("disks", 2, overlaps=True)
def grow(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: is_unit(disk) and len(disk.data) < 6 * qa.MIB and not any(it.is_destructive for it in world.unfinished))
    size = len(disk.data) // qa.MIB + 1
    if _rbd_is_permitted(world, choices, disk):
        done = world.on_image(disk, "rbd resize", "--no-progress", disk.name, "--size", f"{size}M")
    elif choices.chance("rest", 0.3):
        done = world.on_image(disk, "PUT disk", disk.name, "mode=resize", f"size={size}M")
    else:
        done = world.on_image(disk, "lus lu resize", disk.name, f"{size}M")
    if done:
        # The writer may not use the new range before the host has seen it.
        world.writer.unmount(disk)
        disk.resize(size * qa.MIB)


@action("disks", 1.5, overlaps=True)
def rename(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: is_unit(disk) or (disk.state is State.DETACHED and world.is_idle(disk)))
    name = world.new_name(choices, disk.name.rpartition("/")[0])
    by_rbd = disk.state is State.DETACHED or (disk.state is State.SERVED and _rbd_is_permitted(world, choices, disk))
    if world.on_image(disk, "rbd rename" if by_rbd else "lus lu rename", disk.name, name):
        disk.name, disk.destination = name, disk.destination and name


@action("disks", 0.5)
def rename_and_forget(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: disk.state is State.SERVED and world.is_idle(disk))
    old, name = disk.name, world.new_name(choices, disk.name.rpartition("/")[0])
    at_once = choices.chance("--forget", 0.5)
    world.must("lus lu rename", old, name, *["--forget"] * at_once)
    disk.name = name
    if not at_once:
        world.must("lus lu forget-names", name)
    qa.require(not world.site.cluster.lus_json("lu", "info", name)["former_names"], f"{name} still answers to {old}")


@action("disks", 1, overlaps=True)
def set_access(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: is_unit(disk) and not any(it.disk is disk and it.is_destructive for it in world.unfinished))
    world.writer.unmount(disk)
    world.must("lus lu access", disk.name, "read-write" if disk.read_only else "read-only")
    disk.read_only = not disk.read_only


@action("disks", 0.6)
def mirror(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: disk.state is State.SERVED and world.is_idle(disk) and not disk.parents() and disk.name.count("/") == 1)
    if world.is_disturbed:
        raise NotApplicable
    if disk.mirrored:
        world.must("rbd mirror image disable", disk.name)
    else:

        def enable() -> bool:
            result = world.run("rbd mirror image enable", disk.name, "snapshot")
            qa.require(result.ok or "resource busy" in result.output, f"mirroring was refused without a reason that the model knows: {result.output}")
            return result.ok

        qa.await_true("the OSDs have trimmed the disk's removed snapshots", enable, 120, pause=2)
    disk.mirrored = not disk.mirrored


@action("disks", 0.8, overlaps=True)
def release(world: World, choices: Choices) -> None:
    disk = world.disk(choices)
    world.writer.unmount(disk)
    if world.on_image(disk, "lus lu release", disk.name):
        disk.state = State.RELEASED


@action("disks", 6, overlaps=True)
def reacquire(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: disk.state is State.RELEASED)
    if disk.snapshots and world.is_idle(disk) and choices.chance("rollback", 0.5):
        found = choices.one("snapshot", disk.snapshots)
        world.must("rbd snap rollback", "--no-progress", f"{disk.name}@{found}")
        disk.replace(found.data)
    if world.on_image(disk, "lus lu reacquire", disk.name):
        disk.state = State.SERVED


@action("disks", 1, overlaps=True)
def trash(world: World, choices: Choices) -> None:
    disk = world.disk(choices)
    world.writer.unmount(disk)
    result = world.run("lus lu trash", disk.name, REALLY, must=world.is_idle(disk) and not world.model.is_member(disk) and not disk.mirrored)
    if result.ok:
        world.finish_destructive(disk)
        qa.require(not disk.mirrored, f"the trash has turned mirroring off: {result.output}")
        disk.state = State.TRASHED
        world.model.unmap(disk)


@action("disks", 6, overlaps=True)
def restore(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: disk.state is State.TRASHED)
    if world.on_image(disk, "lus lu restore", disk.name, "--unmapped"):
        disk.state = State.SERVED
        _register(world, disk)


def unmap_everywhere(world: World, disk: Disk) -> None:
    world.writer.unmount(disk)
    for target in world.model.targets.values():
        scopes = [(target.disks, ()), *((host.disks, ("--host", name)) for name, host in target.hosts.items())]
        for mapping, scope in [*scopes, *((group.disks, ("--group", name)) for name, group in target.groups.items())]:
            if mapping.pop(disk.key, None) is not None:
                world.must("lus lun unmap", target.iqn, disk.name, *scope)
        if target.reserved.pop(disk.key, None) is not None:
            world.must("DELETE targetlun", target.iqn, f"disk={disk.name}", CONFIRMED)


@action("disks", 1, overlaps=True)
def detach(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: is_unit(disk) and not any(it.disk is disk and it.is_destructive for it in world.unfinished))
    world.writer.unmount(disk)
    must = not world.model.is_member(disk)
    if must and choices.chance("rest", 0.4) and world.is_idle(disk):
        unmap_everywhere(world, disk)
        done = world.on_image(disk, "DELETE disk", disk.name, "preserve_image=true", CONFIRMED)
    else:
        done = world.on_image(disk, "lus lu rm", disk.name, "--keep-image", REALLY, must=must)
    if done:
        world.backup = None
        world.model.detach(disk)


@action("disks", 6, overlaps=True)
def add_again(world: World, choices: Choices) -> None:
    disk = world.disk(choices, lambda disk: disk.state is State.DETACHED)
    if disk.is_forgotten or choices.chance("as a new disk", 0.25):
        blocks = ("--block-size", disk.block_size, "--physical-block-size", disk.physical_block_size) if disk.is_forgotten else ()
        world.must("lus lu add", disk.name, *blocks)
        disk.wwn, disk.serial, disk.vendor, disk.product, disk.read_only = "", "", "CEPH", "LUS", False
        disk.limits, disk.detect_zeroes, disk.former_schedules = {}, False, {}
    else:
        add_with_wwn(world, choices, disk)
    record_return(world, disk)


def add_with_wwn(world: World, choices: Choices, disk: Disk) -> None:
    if choices.chance("rest", 0.5):
        world.must("PUT disk", disk.name, "mode=create", f"wwn={disk.wwn}")
    else:
        world.must("lus lu add", disk.name, "--wwn", disk.wwn)


def record_return(world: World, disk: Disk) -> None:
    disk.state, disk.is_forgotten, world.backup = State.SERVED, False, None
    world.model.schedules.update(disk.former_schedules)
    world.site.checked["schedules of disks that were added again"] += len(disk.former_schedules)
    _register(world, disk)


@action("disks", 1.5, overlaps=True)
def change_nothing(world: World, choices: Choices) -> None:
    """Commands that must be refused, or that have nothing to do."""
    disk = world.disk(choices)
    first = disk.snapshots[0].name if disk.snapshots else "none"
    commands: list[tuple[object, ...]] = [
        ("lus lu rm", disk.name),
        ("lus lu resize", disk.name, "1M"),
        ("lus lu snap rollback", disk.name, first),
        ("lus lu unreserve", disk.name, REALLY),
        ("DELETE disk", disk.name),
    ]
    if world.is_idle(disk) and not world.is_disturbed:
        commands += [
            ("lus lu takeover", disk.name, REALLY),
            ("lus lu op clear", disk.name),
            ("lus lu create", disk.name, "7M"),
            ("rbd trash mv", disk.name),
            ("rbd snap rollback", f"{disk.name}@{first}"),
            ("rbd migration prepare", disk.name, f"{disk.name}-new"),
        ]
    verb, *words = commands[choices.one("command", range(len(commands)))]
    if verb != "lus lu resize" or len(disk.data) > qa.MIB:
        world.run(str(verb), *words)
