"""The type of a row: an image, the `rbd` commands that run on it, and the expected result."""

import dataclasses
import enum

from rbd_commands.traps import Trap, Trigger

OBJECT_BYTES = 16 << 10
OBJECTS = 256
# The pools besides `rbd`. A row that changes a whole pool has that pool to itself.
MIRROR_POOL, OPTION_POOL, PEER_POOL = "mirrored", "options", "peers"
_VISIT_ALL_OBJECTS = ("flatten", "migration execute", "object-map rebuild", "sparsify")


class Kind(enum.IntEnum):
    SAFE = 1
    REPORTED = 2
    NO_FIX = 3


@dataclasses.dataclass(frozen=True)
class Layout:
    """An image before it becomes a disk. A part of its objects has data."""

    pool: str = "rbd"
    # For commands that act on all images of a namespace.
    has_namespace: bool = False
    has_object_map: bool = True
    has_journal: bool = False
    # The snapshot `base`.
    has_snapshot: bool = False
    # 1: a clone of `{parent}@base`. 2: that parent is a clone of `{grandparent}@base`.
    ancestors: int = 0
    # The clones have format 2, so `snap remove` moves an ancestor's snapshot to the trash.
    has_unprotected_parents: bool = False
    # The mirroring mode of the pool or namespace, which also gets a peer. No rbd-mirror runs.
    pool_mirroring: str = ""
    # With snapshot-based mirroring.
    is_mirrored: bool = False


@dataclasses.dataclass(frozen=True)
class Notice:
    """A line of `lus health detail` that names the disk or its pool."""

    # A disk has the first code while it is served, and may have another after a move.
    codes: tuple[str, ...]
    # The first words of the command in that line, which the check runs as printed.
    remedy: str


@dataclasses.dataclass(frozen=True)
class Row:
    """Commands are the arguments of `rbd`, with the subcommand in front of a colon. `Disk.expand` lists their placeholders."""

    name: str
    commands: tuple[str, ...]
    layout: Layout = Layout()
    # Commands that run before the image becomes a disk.
    before: tuple[str, ...] = ()
    # The last command fails while the owner has the lock.
    is_refused: bool = False
    # The manual says to release the disk for these commands, and the check tries that after the refusal.
    works_released: bool = False
    # The commands visit every object or change the object map, so the load runs without pauses.
    is_racy: bool = False
    # The commands fence a client that all disks share, so no other row would run alone beside this one.
    is_solitary: bool = False
    # The pause before the last command.
    pause_s: float = 0
    # The number of objects after each resize.
    sizes: tuple[int, ...] = ()
    # Required whenever the commands succeed.
    notice: Notice | None = None
    traps: tuple[Trap, ...] = ()

    @property
    def subcommands(self) -> tuple[str, ...]:
        return tuple(command.partition(":")[0] for command in self.commands)

    @property
    def kind(self) -> Kind:
        return Kind.NO_FIX if self.traps else Kind.REPORTED if self.notice else Kind.SAFE

    @property
    def is_long(self) -> bool:
        return any(f"{subcommand}: {{image}}" in self.commands for subcommand in _VISIT_ALL_OBJECTS)

    def may_harm(self, is_disturbed: bool) -> bool:
        return any(trap.trigger is Trigger.ALWAYS or (trap.trigger is Trigger.FREE_LOCK and is_disturbed) for trap in self.traps)
