"""The expected content and visibility of the disks. Nothing here talks to the cluster."""

import dataclasses
import enum
import zlib
from collections.abc import Iterator

from initiator import Identity

# The scope of the disk group's schedules. The scope of a disk's own schedule is the disk's key.
GROUP_SCOPE = "group"
# A scope and an interval.
ScheduleKey = tuple[str, str]
# QoS limits, with the keys and values of a spec. A change replaces the whole dictionary.
Limits = dict[str, int | str]


class State(enum.Enum):
    SERVED = enum.auto()
    RELEASED = enum.auto()
    TRASHED = enum.auto()
    # An image without a logical unit.
    DETACHED = enum.auto()


@dataclasses.dataclass(eq=False)
class Snapshot:
    disk: "Disk"
    name: str
    data: bytes
    parent: "Snapshot | None"
    # The disk's WWN when each tag was placed. If the image becomes another disk, the snapshot stays protected.
    holds: dict[str, str] = dataclasses.field(default_factory=dict)
    # The schedule that took it.
    schedule: ScheduleKey | None = None
    # Its schedule was removed, so no schedule may delete it.
    is_orphan: bool = False
    # Its schedule may delete it as soon as nobody uses it.
    is_expired: bool = False
    # An administrator has asked for its removal.
    is_removed: bool = False

    def __str__(self) -> str:
        return self.name


@dataclasses.dataclass(eq=False)
class Disk:
    key: str
    name: str
    data: bytearray
    block_size: int = 512
    physical_block_size: int = 4096
    vendor: str = "CEPH"
    product: str = "LUS"
    # Empty until LUS has chosen them.
    wwn: str = ""
    serial: str = ""
    read_only: bool = False
    limits: Limits = dataclasses.field(default_factory=dict)
    detect_zeroes: bool = False
    data_pool: str | None = None
    deep_flatten: bool = True
    mirrored: bool = False
    state: State = State.SERVED
    # A restore of the map dropped its unit, so the image does not remember its identity.
    is_forgotten: bool = False
    parent: Snapshot | None = None
    snapshots: list[Snapshot] = dataclasses.field(default_factory=list)
    # The name that an unfinished migration gives it.
    destination: str | None = None
    # The offset and the previous content of each write during this step.
    journal: list[tuple[int, bytes]] = dataclasses.field(default_factory=list)
    # A schedule has covered it, so it may have snapshots that the model has not seen.
    was_scheduled: bool = False
    # The scheduled snapshots that the model has seen. They are not in `snapshots`.
    scheduled: list[Snapshot] = dataclasses.field(default_factory=list)
    # The fingerprint of each earlier content that an unseen scheduled snapshot may have.
    past: set[int] = dataclasses.field(default_factory=set)
    # The schedules that it had when it was detached, and gets back with its WWN.
    former_schedules: dict[ScheduleKey, int] = dataclasses.field(default_factory=dict)

    def __str__(self) -> str:
        return self.key

    @property
    def identity(self) -> Identity:
        return Identity(self.wwn, self.serial, self.vendor, self.product, self.block_size, self.physical_block_size)

    @property
    def pool(self) -> str:
        return self.name.split("/")[0]

    @property
    def reads_removed_snapshot(self) -> bool:
        return self.parent is not None and self.parent not in self.parent.disk.snapshots

    @property
    def all_snapshots(self) -> list[Snapshot]:
        return [*self.snapshots, *self.scheduled]

    @property
    def can_be_scheduled(self) -> bool:
        """Without deep-flatten, unseen snapshots would keep the parent of a flattened clone in use."""
        return self.deep_flatten or not self.parent

    def _remember(self) -> None:
        if self.was_scheduled:
            self.past.add(fingerprint(self.data))

    def replace(self, data: bytes) -> None:
        self._remember()
        self.data, self.journal = bytearray(data), []

    def remove_snapshot(self, snapshot: Snapshot) -> None:
        snapshot.is_removed = True
        (self.scheduled if snapshot.schedule else self.snapshots).remove(snapshot)

    def write(self, offset: int, data: bytes) -> None:
        self._remember()
        self.journal.append((offset, bytes(self.data[offset : offset + len(data)])))
        self.data[offset : offset + len(data)] = data

    def resize(self, size: int) -> None:
        self._remember()
        self.data = self.data[:size] + bytes(max(0, size - len(self.data)))

    def versions_since(self, mark: int) -> Iterator[bytes]:
        """Each content that it had since its journal had `mark` entries, the newest first."""
        data = bytearray(self.data)
        yield bytes(data)
        for offset, previous in reversed(self.journal[mark:]):
            data[offset : offset + len(previous)] = previous
            yield bytes(data)

    def flatten(self) -> None:
        self.parent = None
        for snapshot in self.all_snapshots if self.deep_flatten else ():
            snapshot.parent = None

    def parents(self) -> list[Snapshot]:
        """The snapshots that it, or one of its own snapshots, reads from."""
        return [parent for parent in (self.parent, *(snapshot.parent for snapshot in self.snapshots)) if parent]


@dataclasses.dataclass
class Host:
    secret: str | None = None
    limits: Limits = dataclasses.field(default_factory=dict)
    group: str | None = None
    # The key of each disk that is mapped for it alone, and whether that mapping is read-only.
    disks: dict[str, bool] = dataclasses.field(default_factory=dict)
    requires_tls: bool = False
    tls_key: str = ""
    registers_by_name: bool = False


@dataclasses.dataclass
class Group:
    disks: dict[str, bool] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass
class Target:
    iqn: str
    secret: str | None = None
    hosts: dict[str, Host] = dataclasses.field(default_factory=dict)
    groups: dict[str, Group] = dataclasses.field(default_factory=dict)
    disks: dict[str, bool] = dataclasses.field(default_factory=dict)
    # Disks that the REST API has given to the target and to no host.
    reserved: dict[str, bool] = dataclasses.field(default_factory=dict)
    offers_copy: bool = False

    def __str__(self) -> str:
        return self.iqn.rpartition("-")[2]

    @property
    def is_subsystem(self) -> bool:
        return self.iqn.startswith("nqn.")

    def view(self, initiator: str) -> dict[str, bool]:
        host = self.hosts[initiator]
        return {**self.disks, **host.disks, **(self.groups[host.group].disks if host.group else {})}

    def admits(self, initiator: str) -> bool:
        return initiator in self.hosts

    def secret_of(self, initiator: str) -> str | None:
        return (self.hosts[initiator].secret if initiator in self.hosts else None) or self.secret

    def scopes(self) -> dict[str, dict[str, bool]]:
        """The disks of each scope: `all`, `reserve`, a host's name, or a group's name."""
        of_hosts = {name: host.disks for name, host in self.hosts.items()}
        return {"all": self.disks, "reserve": self.reserved, **of_hosts, **{name: group.disks for name, group in self.groups.items()}}

    def mappings(self) -> list[dict[str, bool]]:
        return list(self.scopes().values())


@dataclasses.dataclass
class Portal:
    """A floating portal."""

    prefix: int
    port: int
    prefer: str | None
    # The portal group tag, which LUS chooses when the portal is added.
    tag: int


@dataclasses.dataclass(eq=False)
class GroupSnapshot:
    name: str
    parts: list[Snapshot]
    # The WWNs of the members. An image that is added again as a new disk is another member.
    wwns: set[str]

    def __str__(self) -> str:
        return self.name


@dataclasses.dataclass
class Model:
    disks: dict[str, Disk] = dataclasses.field(default_factory=dict)
    targets: dict[str, Target] = dataclasses.field(default_factory=dict)
    # By address.
    portals: dict[str, Portal] = dataclasses.field(default_factory=dict)
    # The keys of the disk group's members. None if there is no group.
    members: set[str] | None = None
    # The snapshots of the group that an administrator took.
    group_snapshots: list[GroupSnapshot] = dataclasses.field(default_factory=list)
    # The number of snapshots that each schedule keeps.
    schedules: dict[ScheduleKey, int] = dataclasses.field(default_factory=dict)

    def covered_by(self, scope: str) -> list[Disk]:
        keys = (self.members or set()) if scope == GROUP_SCOPE else {scope}
        return [disk for disk in self.disks.values() if disk.key in keys]

    def is_member(self, disk: Disk) -> bool:
        return disk.key in (self.members or ())

    def is_scheduled(self, disk: Disk) -> bool:
        return any(disk in self.covered_by(scope) for scope, _ in self.schedules)

    def schedules_of(self, disk: Disk) -> dict[ScheduleKey, int]:
        return {key: keep for key, keep in self.schedules.items() if key[0] == disk.key}

    def unschedule(self, scope: str) -> None:
        self.schedules = {key: keep for key, keep in self.schedules.items() if key[0] != scope}

    def is_part(self, snapshot: Snapshot) -> bool:
        return any(snapshot in whole.parts for whole in self.group_snapshots)

    def set_members(self, members: set[str] | None) -> None:
        """The snapshots of a group that is removed become ordinary snapshots of its disks."""
        self.members = members
        if members is None:
            self.group_snapshots.clear()
            self.unschedule(GROUP_SCOPE)

    def detach(self, disk: Disk) -> None:
        disk.state, disk.former_schedules = State.DETACHED, self.schedules_of(disk)
        self.unmap(disk)
        self.unschedule(disk.key)

    def remove_daemon(self, id_: str) -> None:
        for portal in self.portals.values():
            if portal.prefer == id_:
                portal.prefer = None

    def units(self) -> list[Disk]:
        return [disk for disk in self.disks.values() if disk.state is not State.DETACHED]

    def clones(self, disk: Disk, snapshot: Snapshot | None = None) -> list[Disk]:
        return [other for other in self.disks.values() if any(parent.disk is disk and snapshot in (None, parent) for parent in other.parents())]

    def has_snapshots(self, disk: Disk) -> bool:
        """Whether it may have snapshots. One that `rbd` removed stays, hidden, while it has clones."""
        return bool(disk.snapshots or disk.was_scheduled or self.clones(disk))

    def family(self, disk: Disk) -> list[Disk]:
        """The disk and all disks that are connected to it by cloning."""
        found = [disk]
        for member in found:
            found += {other for other in (*self.clones(member), *(parent.disk for parent in member.parents())) if other not in found}
        return found

    def iscsi_targets(self) -> list[Target]:
        return [target for target in self.targets.values() if not target.is_subsystem]

    def is_namespace(self, disk: Disk) -> bool:
        return any(disk.key in mapping for target in self.targets.values() if target.is_subsystem for mapping in target.mappings())

    def is_mapped(self, disk: Disk) -> bool:
        return any(disk.key in mapping for target in self.targets.values() for mapping in target.mappings())

    def unmap(self, disk: Disk) -> None:
        for target in self.targets.values():
            for mapping in target.mappings():
                mapping.pop(disk.key, None)

    def remove(self, disk: Disk) -> None:
        self.detach(disk)
        del self.disks[disk.key]


def fingerprint(data: bytes | bytearray) -> int:
    """Ignores zeroes at the end, because the model learns of a new size later than a schedule does."""
    return zlib.crc32(data.rstrip(b"\0"))


def stamp(label: str, offset: int, size: int) -> bytes:
    """Data in which each 512-byte sector says who wrote it, and where."""
    return b"".join(f"<{label} at {at}>".encode().ljust(512, b".") for at in range(offset, offset + size, 512))


def difference(found: bytes, expected: bytes) -> str:
    """Describes how two contents differ."""
    if len(found) != len(expected):
        return f"has {len(found)} bytes instead of {len(expected)}"
    wrong = [at for at in range(0, len(found), 512) if found[at : at + 512] != expected[at : at + 512]]
    first = [data[wrong[0] : wrong[0] + 512].rstrip(b".\0")[:60].decode(errors="replace") or "zeroes" for data in (found, expected)]
    return f"has {len(wrong)} wrong sectors; the first, at byte {wrong[0]}, has {first[0]} instead of {first[1]}"
