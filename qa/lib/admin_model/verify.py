"""Compares the cluster with the model after a step."""

import time
from collections.abc import Callable
from typing import Any

import qa
from admin_model import retention
from admin_model.model import GROUP_SCOPE, Disk, Limits, ScheduleKey, State, Target, difference, stamp
from admin_model.nvme_multipath import NvmeHost
from admin_model.world import World
from initiator import DATA_PROTECT, NOT_READY, Initiator, IoError

# How long a change of the configuration may take to reach hosts. It only guards against a hang. Content is never waited for.
SETTLE_S = 30
# Distance between the small reads of a whole disk. It is no multiple of an object size, so they fall on different offsets.
SAMPLE_STRIDE = 132 << 10


def verify(world: World, everything: bool) -> None:
    """Checks all disks through iSCSI. librbd reads the relatives of the step's disks, or with `everything` all of them."""
    with world.writer.lock:
        if world.writer.failure:
            raise world.writer.failure
        for disk in world.model.disks.values():
            world.follow_migration(disk)
            disk.journal.clear()
        _check_map(world)
        _equal("floating portals", world.portals(), world.model.portals)
        _check_group_and_schedules(world, everything)
        retention.check(world)
        world.writer.mounted.clear()
        compared: set[Disk] = set()
        for initiator in world.initiators.values():
            _check_host(world, initiator, compared)
        _check_subsystem(world)
        _check_registration_by_name(world)
        related = {member for disk in (*world.touched, *world.recent) for member in world.model.family(disk)}
        for disk in world.model.disks.values():
            if disk.state is not State.TRASHED and (everything or disk in related):
                _check_image(world, disk, everything or disk in world.touched)


def _equal(what: str, found: object, expected: object) -> None:
    qa.require(found == expected, f"{what}: found {found}, expected {expected}")


def _eventually(what: str, look: Callable[[], object], expected: object) -> None:
    deadline = time.monotonic() + SETTLE_S
    while (found := look()) != expected and time.monotonic() < deadline:
        time.sleep(0.1)
    _equal(what, found, expected)


def _same_data(what: str, found: bytes, expected: bytes | bytearray) -> None:
    if found != expected:
        raise qa.Failed(f"{what} {difference(found, bytes(expected))}")


def listed_limits(entry: dict[str, Any]) -> Limits:
    """Converts the limits of a disk or a host from a listing. The actions set only whole gibibytes per second."""
    limits: Limits = {}
    for key, value in (entry.get("limits") or {}).items():
        if value and key.endswith("bytes_per_second"):
            limits[key.replace("bytes_per_second", "bandwidth")] = f"{value / (1 << 30):g}G"
        elif value:
            limits[key] = value
    return limits


def _check_map(world: World) -> None:
    units: dict[str, dict[str, Any]] = {}

    def names() -> list[str]:
        found = world.units()
        units.update({lu["name"]: lu for lu in found})
        return sorted(lu["name"] for lu in found)

    _eventually("logical units", names, sorted(disk.name for disk in world.model.units()))
    for disk in world.model.units():
        lu = units[disk.name]
        if not disk.wwn:
            disk.wwn, disk.serial = world.site.cluster.lus_json("lu", "info", disk.name)["wwn"], lu["serial"]
        qa.require(world.identities.setdefault(disk.wwn, disk) is disk, f"{disk.name} has the WWN of {world.identities[disk.wwn].name}")
        state = State.TRASHED if lu.get("trashed") else State.RELEASED if lu["released"] else State.SERVED
        found = (state, lu["read_only"], lu["serial"], lu["block_size"])
        _equal(f"state, access, serial and block size of {disk.name}", found, (disk.state, disk.read_only, disk.serial, disk.block_size))
        _equal(f"limits and zero detection of {disk.name}", (listed_limits(lu), lu.get("detect_zeroes", False)), (disk.limits, disk.detect_zeroes))
        if world.is_idle(disk):
            _equal(f"operations on record for {disk.name}", (lu.get("operations") or None, lu.get("migration")), (None, None))


def listed_members(world: World) -> set[str] | None:
    keys = {disk.name: disk.key for disk in world.model.units()}
    groups = world.site.cluster.lus_json("lu", "group", "ls")
    return next(({keys.get(name, name) for name in it["members"]} for it in groups if it["group"] == world.group), None)


def listed_schedules(world: World) -> dict[ScheduleKey, int]:
    scopes = {world.group: GROUP_SCOPE, **{disk.name: disk.key for disk in world.model.units()}}
    entries = ((it["group"] or it["lu"], it) for it in world.site.cluster.lus_json("lu", "schedule", "ls"))
    return {(scopes[name], it["every"]): it["keep"] for name, it in entries if name in scopes}


def listed_group_snapshots(world: World) -> dict[str, str]:
    """The name on the images of each complete group snapshot that an administrator took."""
    listed = world.site.cluster.lus_json("lu", "group", "snap", "ls", world.group)
    return {it["name"]: it["image_snapshot"] for it in listed if it["state"] == "complete" and not it["schedule"]}


def _check_group_and_schedules(world: World, everything: bool) -> None:
    model = world.model
    if world.has_used_groups:
        _equal("members of the disk group", listed_members(world), model.members)
    if model.members is not None:
        _equal("snapshots of the disk group", sorted(listed_group_snapshots(world)), sorted(map(str, model.group_snapshots)))
    if everything or model.schedules or world.earlier_schedules:
        _equal("schedules", listed_schedules(world), model.schedules)


def _check_host(world: World, initiator: Initiator, compared: set[Disk]) -> None:
    target = world.model.targets.get(initiator.target)
    if target is None or not target.admits(initiator.name):
        _eventually(f"{initiator} has a session", initiator.is_logged_in, False)
        return
    initiator.secret = target.secret_of(initiator.name)
    expected = {world.model.disks[key].wwn: (world.model.disks[key], read_only) for key, read_only in target.view(initiator.name).items()}
    luns: dict[int, str] = {}

    def scan() -> list[str]:
        luns.clear()
        luns.update(initiator.scan())
        return sorted(luns.values())

    _eventually(f"disks of {initiator}", scan, sorted(expected))
    for lun, wwn in luns.items():
        _equal(f"disk that {initiator} knows as LUN {lun}", wwn, initiator.known.setdefault(lun, wwn))
        disk, read_only = expected[wwn]
        if disk.state is State.SERVED:
            _check_disk(initiator, lun, disk, read_only, disk not in compared)
            compared.add(disk)
            if (target.iqn, initiator.name) == (world.main_target, world.main_host) and not read_only:
                world.writer.mounted[disk] = lun
        else:
            _equal(f"sense key of a read from the released {disk.name}", _sense_key(initiator.read, lun, disk.block_size, 0, disk.block_size), NOT_READY)


def _check_registration_by_name(world: World) -> None:
    hosts = world.site.cluster.lus_json("dump")["hosts"]
    found = {(it["target"], it["initiator"]) for it in hosts if it.get("register_by_name") and it["target"] in world.model.targets}
    expected = {(iqn, name) for iqn, target in world.model.targets.items() for name, host in target.hosts.items() if host.registers_by_name}
    _equal("hosts that register by name", found, expected)
    world.site.checked["hosts that register by name"] += len(found)


def _check_subsystem(world: World) -> None:
    target = world.model.targets.get(world.subsystem)
    namespaces: set[tuple[int, Disk]] = set()
    if target:
        _equal("NVMe Copy", world.site.cluster.lus_json("target", "info", target.iqn).get("copy", False), target.offers_copy)
        required = {it["host"] for it in world.site.cluster.lus_json("host", "tls", "ls", target.iqn) if it["required"]}
        _equal("hosts that must use TLS", required, {name for name, it in target.hosts.items() if it.requires_tls})
    for host in world.nvme_hosts:
        if target:
            entry = target.hosts[host.name]
            host.use_key(entry.secret or "")
            host.use_tls_key(entry.tls_key if entry.requires_tls else "")
            namespaces |= _check_nvme_host(world, host, target.view(host.name))
        else:
            _eventually(f"{host} has a controller", host.has_access, False)
            host.skip_grace_period()
    is_one_to_one = len(namespaces) == len({nsid for nsid, _ in namespaces}) == len({disk for _, disk in namespaces})
    qa.require(is_one_to_one, f"the hosts disagree about namespace IDs: {[(nsid, disk.name) for nsid, disk in namespaces]}")


def _check_nvme_host(world: World, host: NvmeHost, view: dict[str, bool]) -> set[tuple[int, Disk]]:
    """Returns the host's disks with their namespace IDs."""
    uuids = {lu["name"]: lu["id"] for lu in world.units()}
    disks = {uuids[disk.name]: disk for disk in world.model.units() if disk.key in view}
    found: dict[int, tuple[str, int, int]] = {}

    def scan() -> list[tuple[object, ...]]:
        found.clear()
        found.update(host.scan())
        return sorted(it if it[0] in disks and disks[it[0]].state is State.SERVED else it[:1] for it in found.values())

    expected = [(uuid, len(disk.data), disk.block_size) if disk.state is State.SERVED else (uuid,) for uuid, disk in disks.items()]
    _eventually(f"namespaces of {host}", scan, sorted(expected))
    for nsid, (uuid, size, block_size) in found.items():
        _equal(f"disk that {host} knows as namespace {nsid}", uuid, host.known.setdefault(nsid, uuid))
        if (disk := disks[uuid]).state is State.SERVED:
            _same_data(f"{disk.name}, as {host} sees it,", host.read(nsid, block_size, size), disk.data)
            _equal(f"{host} may write to {disk.name}", host.write(nsid, block_size, bytes(disk.data[:4096])), not (view[disk.key] or disk.read_only))
            world.site.checked["namespaces"] += 1
    return {(nsid, disks[it[0]]) for nsid, it in found.items()}


def _sense_key(command: Callable[..., object], *arguments: object) -> int | None:
    try:
        command(*arguments)
    except IoError as error:
        return error.key
    return None


def _check_disk(initiator: Initiator, lun: int, disk: Disk, read_only: bool, whole: bool) -> None:
    what = f"{disk.name}, as {initiator} sees it,"
    _equal(f"{what} has the identity", initiator.identity(lun), disk.identity)
    _eventually(f"{what} has the size", lambda: initiator.capacity(lun)[0], len(disk.data))
    size = len(disk.data) if whole else 4096
    _same_data(what, initiator.read(lun, disk.block_size, 0, size), disk.data[:size])
    # Only a read inside one object is native, and the model's objects are small.
    for at in range(0, len(disk.data) - 4095, SAMPLE_STRIDE) if whole else ():
        _same_data(f"{what} at byte {at}", initiator.read(lun, disk.block_size, at, 4096), disk.data[at : at + 4096])
    # The write repeats the present data, so the model holds whatever the result.
    key = _sense_key(initiator.write, lun, disk.block_size, 0, bytes(disk.data[:4096]))
    _equal(f"{what} answers a write with the sense key", key, DATA_PROTECT if read_only or disk.read_only else None)


def _check_image(world: World, disk: Disk, with_properties: bool) -> None:
    site = world.site
    _same_data(f"the image {disk.name}", site.images.read(disk.name), disk.data)
    if not with_properties:
        return
    names = [name for name in site.images.snapshot_names(disk.name) if not (disk.was_scheduled and retention.schedule_of(disk, name))]
    _equal(f"snapshots of {disk.name}", sorted(names), sorted(map(str, disk.snapshots)))
    for snapshot in disk.snapshots:
        _same_data(f"the snapshot {disk.name}@{snapshot}", site.images.read(f"{disk.name}@{snapshot}"), snapshot.data)
    if world.is_idle(disk):
        info = site.cluster.rbd_json("info", disk.name)
        found = (info.get("data_pool"), "deep-flatten" in info["features"], "mirroring" in info, info.get("parent", {}).get("image"))
        expected = (disk.data_pool, disk.deep_flatten, disk.mirrored, disk.parent and disk.parent.disk.name.rpartition("/")[2])
        _equal(f"data pool, deep-flatten, mirroring and parent of {disk.name}", found, expected)


def check_login(world: World, target: Target, name: str) -> None:
    """Checks that a host is refused without the access or the secret that it needs."""
    initiator = world.initiators[target.iqn, name]
    if not target.admits(name):
        _eventually(f"{initiator} may log in", lambda: initiator.may_log_in(target.secret_of(name)), False)
    elif target.secret_of(name):
        _eventually(f"{initiator} may log in without its secret", lambda: initiator.may_log_in(None), False)
        _eventually(f"{initiator} may log in with its secret", lambda: initiator.may_log_in(target.secret_of(name)), True)


def fill(world: World, disk: Disk) -> None:
    """Writes the first content of a new disk through iSCSI. Some ranges stay unallocated."""
    verify(world, False)
    with world.writer.lock:
        lun = world.writer.mounted.get(disk)
        if lun is None or disk.read_only:
            return
        for offset in range(0, len(disk.data), qa.MIB):
            data = stamp(f"{disk} first", offset, qa.MIB * 3 // 4)
            world.initiators[world.main_target, world.main_host].write(lun, disk.block_size, offset, data)
            disk.write(offset, data)
