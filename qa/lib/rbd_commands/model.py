"""The history of a disk's blocks, which says what a read or a snapshot may contain."""

import dataclasses
import math

from rbd_commands.row import OBJECT_BYTES

SECTOR, BLOCK = 512, 4096
ZEROES = bytes(BLOCK)


def pattern(label: str) -> bytes:
    """A block that names its origin."""
    return label.encode().ljust(32, b".") * (BLOCK // 32)


@dataclasses.dataclass
class Version:
    data: bytes
    begun: float
    ended: float = math.inf


class Model:
    """The changes of one block never overlap."""

    def __init__(self, content: bytes) -> None:
        self._blocks = [[Version(content[at : at + BLOCK], -math.inf, -math.inf)] for at in range(0, len(content), BLOCK)]

    def begin(self, offset: int, data: bytes, now: float) -> list[Version]:
        """Records a change. The caller sets `ended` in the returned versions."""
        while len(self._blocks) * BLOCK < offset + len(data):
            self._blocks.append([Version(ZEROES, -math.inf, -math.inf)])
        versions = [Version(data[at : at + BLOCK], now) for at in range(0, len(data), BLOCK)]
        for number, version in enumerate(versions, offset // BLOCK):
            self._blocks[number].append(version)
        return versions

    def _allowed(self, number: int, since: float, until: float) -> list[bytes]:
        if number >= len(self._blocks):
            return [ZEROES]
        history = self._blocks[number]
        replaced = [*(version.ended for version in history[1:]), math.inf]
        return [version.data for version, end in zip(history, replaced, strict=True) if version.begun <= until and end >= since]

    def mismatch(self, offset: int, data: bytes, since: float, until: float) -> str:
        """Describes the blocks that the disk cannot have had between the two times. Empty if there are none."""
        wrong = [
            f"object {(offset + at) // OBJECT_BYTES} has {_describe(data[at : at + BLOCK])} instead of {' or '.join(map(_describe, allowed))}"
            for at in range(0, len(data), BLOCK)
            if not _matches(data[at : at + BLOCK], allowed := self._allowed((offset + at) // BLOCK, since, until))
        ]
        return f"{len(wrong)} blocks are wrong: {'; '.join(wrong[:3])}" if wrong else ""


def _matches(block: bytes, allowed: list[bytes]) -> bool:
    """A trim in flight may have zeroed only some sectors of the block."""
    sectors = [slice(at, at + SECTOR) for at in range(0, BLOCK, SECTOR)]
    return block in allowed or (ZEROES in allowed and any(all(block[at] in (data[at], ZEROES[at]) for at in sectors) for data in allowed))


def _describe(block: bytes) -> str:
    return "zeroes" if block == ZEROES else repr(block[:32].rstrip(b".").decode(errors="replace"))
