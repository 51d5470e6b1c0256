"""What the seeds determine: the commands for each disk, and the faults of the sites. Time is counted in mirror intervals."""

import dataclasses
import enum
import random

INTERVALS = 16
# librbd begins to remove mirror snapshots when a peer lacks five.
CUT_INTERVALS = 8


class Kind(enum.Enum):
    ENABLE = "mirroring enabled"
    # One attempt before the flatten, which the owner may refuse.
    ENABLE_CLONE = "mirroring enabled on a clone"
    SNAPSHOT = "snapshot"
    REMOVE = "snapshot removal"
    GROW = "growth"
    FORCE_REMOVE = "forced snapshot removal"
    ROLLBACK = "rollback"
    SHRINK = "shrink"
    CLONE = "clone"
    FLATTEN = "flatten"
    # No plan has this. The administrator follows the advice of health.
    RESYNC = "resync"


# Consecutive seeds take these in turn, so that four seeds have all of them.
_RARE = (Kind.ROLLBACK, Kind.SHRINK, Kind.CLONE, Kind.FORCE_REMOVE)
MIN_SEEDS = len(_RARE)
_COMMON = {Kind.SNAPSHOT: 0.3, Kind.REMOVE: 0.1, Kind.GROW: 0.04}


@dataclasses.dataclass(frozen=True)
class Action:
    kind: Kind
    # The earliest interval. An action also waits for the disk's earlier ones.
    interval: int
    # From 0 to 1. It selects the snapshot or the size.
    choice: float
    # Whether the site's loss waits for an action of this kind.
    is_required: bool = True


@dataclasses.dataclass(frozen=True)
class DiskPlan:
    name: str
    actions: list[Action]
    # Whether the disk gets a mirror snapshot just before the loss, and an action that begins before that.
    is_busy_at_loss: bool
    last_action: Action | None


def _disk(name: str, draw: random.Random, fixed: list[tuple[Kind, int]], first: int = 0) -> DiskPlan:
    actions = [Action(kind, interval, 0.99 if kind == Kind.REMOVE else draw.random()) for kind, interval in fixed]
    for interval in range(first, INTERVALS):
        actions += [Action(kind, interval, draw.random(), is_required=False) for kind, chance in _COMMON.items() if draw.random() < chance]
    last = draw.choice([None, None, Kind.SNAPSHOT, Kind.GROW, Kind.ROLLBACK, Kind.SHRINK, Kind.FORCE_REMOVE])
    return DiskPlan(name, sorted(actions, key=lambda action: action.interval), draw.random() < 0.3, last and Action(last, 0, draw.random()))


def disks(seed: int) -> list[DiskPlan]:
    """Two disks. No command starts the copy of the first one again, so that a fault in it lasts until the site's loss."""
    draw = random.Random(seed)
    at = draw.randrange(1, INTERVALS // 2)
    # A backup job has just removed its snapshot when mirroring begins.
    late = [(Kind.SNAPSHOT, at - 1), (Kind.SNAPSHOT, at), (Kind.REMOVE, at + 2), (Kind.ENABLE, at + 2)]
    kept = _disk(f"s{seed}-kept", draw, late if seed % 3 == 0 else [(Kind.ENABLE, 0)])
    kinds = [_RARE[seed % len(_RARE)], *draw.sample(_RARE, draw.randrange(2))]
    rare = [(kind, draw.randrange(2, INTERVALS - 3)) for kind in dict.fromkeys(kinds)]
    return [kept, _disk(f"s{seed}-changed", draw, [(Kind.ENABLE, 0), (Kind.SNAPSHOT, 1), (Kind.GROW, draw.randrange(INTERVALS)), *rare])]


def clone(parent: str, interval: int) -> DiskPlan:
    """The clone of a disk that is made in `interval`."""
    draw = random.Random(parent)
    flatten = interval + draw.randrange(1, 4)
    return _disk(f"{parent}-clone", draw, [(Kind.ENABLE_CLONE, interval), (Kind.FLATTEN, flatten), (Kind.ENABLE, flatten)], interval)


@dataclasses.dataclass(frozen=True)
class SitePlan:
    """The intervals of the faults."""

    cut: range
    # Trimming is slow from before the cut until the peer has caught up after it.
    slow: range
    # Whether rbd-mirror is killed, or else stopped in order.
    restarts: dict[int, bool]
    # The index of the daemon.
    kills: dict[int, int]
    is_cut_at_loss: bool
    loss_delay_s: float
    # If the link is up then, rbd-mirror is restarted in one of its last transfers.
    is_restarted_at_loss: bool


def site(seed: int) -> SitePlan:
    draw = random.Random(f"site {seed}")
    begin = draw.randrange(2, INTERVALS - CUT_INTERVALS - 2)
    cut = range(begin, begin + CUT_INTERVALS)
    linked = [interval for interval in range(1, INTERVALS) if interval not in cut]
    return SitePlan(
        cut=cut,
        slow=range(draw.randrange(begin), cut.stop + 2),
        restarts={interval: draw.random() < 0.5 for interval in draw.sample(linked, draw.randint(1, 2))},
        kills={interval: draw.randrange(2) for interval in draw.sample(range(1, INTERVALS), 2)},
        is_cut_at_loss=draw.random() < 0.25,
        loss_delay_s=draw.uniform(0.5, 4),
        is_restarted_at_loss=draw.random() < 0.4,
    )
