"""What a disk may contain while commands overlap. It knows nothing about objects or RBD."""

import itertools
import math
from dataclasses import dataclass

import qa


class Mismatch(qa.Failed):
    """A comparison has found data that the model does not allow."""


@dataclass(eq=False)
class Change:
    """New data for a range. The times come from `Model.now`."""

    name: str
    offset: int
    data: bytes
    begun: int
    ended: float = math.inf
    # Until a change has succeeded, each of its blocks may be old or new.
    has_succeeded: bool = False

    @property
    def stop(self) -> int:
        return self.offset + len(self.data)

    def part(self, start: int, stop: int) -> bytes:
        return self.data[start - self.offset : stop - self.offset]

    def __str__(self) -> str:
        return f"{self.name} {self.offset:#x}+{len(self.data):#x} at {self.begun}..{self.ended}{'' if self.has_succeeded else ', without success'}"


class Model:
    """Each block holds all the data of one change that no later, successful change has replaced."""

    def __init__(self, block_size: int, data: bytes) -> None:
        self.block_size = block_size
        self._clock = itertools.count()
        self.reset(data)

    def now(self) -> int:
        return next(self._clock)

    def reset(self, data: bytes) -> None:
        """Forgets the history. No command may be in flight."""
        # The exact content, except in ranges that have changed since they were last settled.
        self.data = bytearray()
        self._changes: list[Change] = []
        self.settle(0, data)

    def settle(self, offset: int, data: bytes) -> None:
        """Records which changes have won. The range must keep this data until its next change."""
        self.data[offset : offset + len(data)] = data
        self.end(self.begin("content", offset, data), has_succeeded=True)

    def begin(self, name: str, offset: int, data: bytes) -> Change:
        self._changes.append(Change(name, offset, data, self.now()))
        return self._changes[-1]

    def end(self, change: Change, has_succeeded: bool) -> None:
        change.ended, change.has_succeeded = self.now(), has_succeeded

    def withdraw(self, change: Change) -> None:
        """Removes a change that must not have had any effect."""
        self._changes.remove(change)

    def verify(self, what: str, offset: int, found: bytes, begun: int, ended: int) -> None:
        """Requires that each block of `found` was possible at some time between `begun` and `ended`."""
        end = offset + len(found)
        changes = [it for it in self._changes if it.offset < end and offset < it.stop and it.begun < ended]
        edges = {offset, end, *(edge for it in changes for edge in (it.offset, it.stop) if offset < edge < end)}
        for start, stop in itertools.pairwise(sorted(edges)):
            covering = [it for it in changes if it.offset <= start < it.stop]
            replaced = max((it.begun for it in covering if it.has_succeeded and it.ended < begun), default=-1)
            possible = [it for it in covering if it.ended > replaced]
            if any(it.part(start, stop) == found[start - offset : stop - offset] for it in possible):
                continue
            for at in range(start, stop, self.block_size):
                block = found[at - offset : at - offset + self.block_size]
                if all(it.part(at, at + self.block_size) != block for it in possible):
                    lines = (f"\n    {'possible' if it in possible else 'replaced'}: {_show(it.part(at, at + self.block_size))}, {it}" for it in covering[-12:])
                    raise Mismatch(f"{what} at {begun}..{ended}: the block at {at:#x} has {_show(block)}{''.join(lines)}")


def require_equal(what: str, found: bytes, expected: bytes) -> None:
    if len(found) != len(expected):
        raise Mismatch(f"{what} has {len(found)} bytes instead of {len(expected)}")
    if found != expected:
        wrong = [at for at in range(0, len(found), 512) if found[at : at + 512] != expected[at : at + 512]]
        first = slice(wrong[0], wrong[0] + 512)
        where = f"{len(wrong)} wrong sectors from {wrong[0]:#x} to {wrong[-1]:#x}"
        raise Mismatch(f"{what} has {where}; the first has {_show(found[first])} instead of {_show(expected[first])}")


def _show(block: bytes) -> str:
    return f"{block[:4].hex()}..{block[-4:].hex()}"
