"""Every state that a disk has had, and the comparison of a copy with them. This module does no I/O."""

import dataclasses
import enum
import itertools
import math
import struct

BLOCK, OBJECT = 4 << 10, 64 << 10
OBJECT_BLOCKS = OBJECT // BLOCK
# The owner notes the time before librbd takes the snapshot. On a busy machine, that can take this long.
STAMP_LEAD_S = 5
_WORD = struct.Struct(">q")
_GARBAGE = -1

# For each block, the number of the write that has filled it, or 0 for zeroes.
State = tuple[int, ...]


def encode(state: State) -> bytes:
    return b"".join(_WORD.pack(number) * (BLOCK // _WORD.size) for number in state)


def decode(data: bytes) -> State:
    blocks = (data[at : at + BLOCK] for at in range(0, len(data), BLOCK))
    return tuple(_WORD.unpack_from(block)[0] if block == block[: _WORD.size] * (BLOCK // _WORD.size) else _GARBAGE for block in blocks)


def difference(found: State, expected: State) -> str:
    wrong = [f"{at}: {one & 0xFFFFFF} for {other & 0xFFFFFF}" for at, (one, other) in enumerate(zip(found, expected, strict=False)) if one != other]
    size = f"has {len(found)} blocks instead of {len(expected)}, and " if len(found) != len(expected) else ""
    return f"{size}differs in {len(wrong)} blocks ({', '.join(wrong[:8])})"


class Verdict(enum.Enum):
    EQUAL = "equal to the disk at the time named"
    NEWER = "equal to the disk at a later time"
    UNDATED = "equal to the disk at some time, with none named"
    OLDER = "WRONG: lacks writes from before the time named"
    UNREAL = "WRONG: the disk never had this data"

    @property
    def is_wrong(self) -> bool:
        return self in (Verdict.OLDER, Verdict.UNREAL)


@dataclasses.dataclass
class Change:
    """A command and the state that it leaves. Times are those of time.time()."""

    state: State
    begin: float
    # A host's command takes effect block by block if its owner is killed.
    may_tear: bool
    end: float = math.inf


class History:
    """The changes of one disk, which do not overlap."""

    def __init__(self, first: State) -> None:
        self.changes = [Change(first, 0, may_tear=False, end=0)]

    @property
    def state(self) -> State:
        return self.changes[-1].state

    def _periods(self, copy: State) -> list[tuple[float, float]]:
        """The periods in which the disk may have had the data of `copy`."""
        periods = []
        for change, following in zip(self.changes, [*self.changes[1:], None], strict=True):
            if change.state == copy:
                periods.append((change.begin, following.end if following else math.inf))
            elif following and following.may_tear and len(copy) == len(change.state):
                if all(block in either for block, *either in zip(copy, change.state, following.state, strict=True)):
                    periods.append((following.begin, following.end))
        return periods

    def judge(self, copy: State, named: float | None) -> Verdict:
        periods = self._periods(copy)
        if not periods:
            return Verdict.UNREAL
        if named is None:
            return Verdict.UNDATED
        begins = [begin for begin, end in periods if named <= end]
        if not begins:
            return Verdict.OLDER
        return Verdict.EQUAL if min(begins) <= named + STAMP_LEAD_S else Verdict.NEWER

    def nearest(self, copy: State) -> Change:
        """The change whose state has the fewest blocks that differ from `copy`."""
        return min(self.changes, key=lambda change: sum(one != other for one, other in itertools.zip_longest(copy, change.state)))
