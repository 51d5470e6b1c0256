"""The faults of Ceph's tools that LUS cannot fix. Each is a row of the table in doc/disks.md; tools/lib/test_rbd_commands.py compares the two."""

import dataclasses
import enum


class Trigger(enum.Enum):
    """When the fault can occur. Everywhere else, the check requires the disk's data to be intact."""

    # The owner refuses the command, but `rbd` can take the lock between two owners.
    FREE_LOCK = enum.auto()
    ALWAYS = enum.auto()
    # The harm is to a mirror, or needs a condition that this check does not produce.
    ELSEWHERE = enum.auto()


@dataclasses.dataclass(frozen=True)
class Trap:
    # Words of the table's first cell that no other row has.
    phrase: str
    trigger: Trigger
    why_no_fix: str
    releases: str = "16 to 20"


_LOCK_IS_FREE = "RBD cannot pass its lock from one client to another, so any client can take it between two owners"
WRITES = Trap("import-diff", Trigger.FREE_LOCK, _LOCK_IS_FREE)
KEEPS_WRITING = Trap("bench", Trigger.FREE_LOCK, _LOCK_IS_FREE)
REMOVES = Trap("migration prepare", Trigger.FREE_LOCK, _LOCK_IS_FREE)
JOURNAL = Trap("journal import", Trigger.ALWAYS, "it writes to the journal without the lock, and librbd replays the journal when it takes the lock")
ROLLBACK = Trap("released", Trigger.ELSEWHERE, "a rollback that ends with an error leaves no trace, and fast-diff belongs to librbd")
FULL_POOL = Trap("full pool", Trigger.ELSEWHERE, "librbd starts the flatten in the owner, which can neither refuse nor precede it")
SKIPPED_OBJECTS = Trap(
    "owner dies",
    Trigger.ELSEWHERE,
    "librbd skips the objects whose copy-up was interrupted, and either no daemon runs or the flatten ends before the owner has found them",
    "before 18.2.5, and 19 before 19.2.1",
)
STALE_PARENT = Trap("at once", Trigger.ALWAYS, "librbd reads the header of a parent only once, and the owner needs a moment to reopen the clone")
TRASHED_SNAPSHOT = Trap("already", Trigger.ALWAYS, "the flatten deletes the trashed snapshot before the owner can reopen the clone")
OVERLAP = Trap("migrates", Trigger.ALWAYS, "rbd does not know the operations that the LUS map records")
WRONG_COPY = Trap("sparsify", Trigger.ELSEWHERE, "rbd-mirror omits deallocations and removed snapshots, and the owner cannot refuse these commands")
ENDS_MIRRORING = Trap("journal reset", Trigger.ELSEWHERE, "rbd disables mirroring before it asks for the lock")
PROMOTION = Trap("--force", Trigger.ELSEWHERE, "the command runs while LUS serves nothing, and erases the evidence")
