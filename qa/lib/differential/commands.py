"""Draws the hosts' commands. The choices do not depend on the kind of image, so a seed gives each kind the same commands."""

import enum
import random
from dataclasses import dataclass

KIB = 1 << 10
# The object size of most kinds. Commands prefer its multiples.
OBJECT = 512 * KIB
# The limit of NVMe.
TRANSFER_MAX = 1024 * KIB
ATOMIC_MAX = 16 * KIB
# Zero detection and rbd-mirror both have a threshold at 64 KiB.
LENGTHS = (512, 512, 4 * KIB, 4 * KIB, 13 * KIB, 60 * KIB, 64 * KIB, 131 * KIB, 256 * KIB, OBJECT, OBJECT, 1300 * KIB)
# With the last one, a stream can be long enough for the daemon to prepare the objects ahead of it.
STREAM_LENGTHS = (512, 4 * KIB, 13 * KIB, 64 * KIB, 192 * KIB)


class Verb(enum.Enum):
    READ = enum.auto()
    WRITE = enum.auto()
    # An ordinary write whose data is zero.
    WRITE_OF_ZEROES = enum.auto()
    # WRITE SAME of zeroes, or NVMe's Write Zeroes.
    ZERO = enum.auto()
    TRIM = enum.auto()
    COPY = enum.auto()
    WRITE_SAME = enum.auto()
    COMPARE_AND_WRITE = enum.auto()
    LBA_STATUS = enum.auto()


QUERIES = (Verb.READ, Verb.LBA_STATUS)
NVME_SUBSTITUTES = {Verb.WRITE_SAME: Verb.WRITE, Verb.COMPARE_AND_WRITE: Verb.WRITE, Verb.LBA_STATUS: Verb.READ}
_WEIGHTED = (*Verb, Verb.READ, Verb.WRITE, Verb.WRITE, Verb.WRITE, Verb.TRIM)
_LIMITS = {**dict.fromkeys((Verb.ZERO, Verb.TRIM, Verb.COPY), max(LENGTHS)), Verb.COMPARE_AND_WRITE: ATOMIC_MAX}


@dataclass
class Command:
    """Offsets and lengths are in bytes."""

    verb: Verb
    offset: int
    length: int
    portal: int = 0
    # The pause before the command is sent, as a share of the usual time of a command.
    delay: float = 0
    data_seed: int = 0
    source: int = 0

    @property
    def stop(self) -> int:
        return self.offset + self.length

    def changes(self, offset: int, length: int) -> bool:
        return self.verb not in QUERIES and self.offset < offset + length and offset < self.stop

    def new_data(self, disk: bytearray, block_size: int) -> bytes:
        """The content of the range after this change."""
        if self.verb is Verb.COPY:
            return bytes(disk[self.source : self.source + self.length])
        if self.verb in (Verb.WRITE_OF_ZEROES, Verb.ZERO, Verb.TRIM):
            return bytes(self.length)
        period = block_size if self.verb is Verb.WRITE_SAME else self.length
        # Text can be compressed, and differs from zeroes in every byte.
        return random.Random(self.data_seed).randbytes(period // 2).hex().encode() * (self.length // period)

    def __str__(self) -> str:
        return self.verb.name


def burst(rng: random.Random, area: range, disk_size: int, block_size: int) -> list[Command]:
    """Commands that are in flight together. Each begins at, ends at or spans one point of `area`, and stays inside that."""
    point = rng.randrange(area.start, area.stop, rng.choice((512, 4 * KIB, 64 * KIB, OBJECT)))
    portals = rng.choice(((0,), (1,), (0, 1)))
    commands = []
    for _ in range(rng.choice((1, 2, 3, 4, 6, 8))):
        verb = rng.choice(_WEIGHTED)
        length = min(rng.choice(LENGTHS), _LIMITS.get(verb, TRANSFER_MAX), len(area))
        offset = point - rng.choice((0, length, rng.randrange(length)))
        length += -length % block_size
        offset = max(area.start, min(offset - offset % block_size, area.stop - length))
        if verb is Verb.COMPARE_AND_WRITE:
            # LUS refuses one that crosses the boundary of an object or a stripe unit.
            length = min(length, ATOMIC_MAX - offset % ATOMIC_MAX)
        source = int(rng.random() * (disk_size - length)) // block_size * block_size
        commands.append(Command(verb, offset, length, rng.choice(portals), rng.choice((0, rng.random())), rng.getrandbits(64), source))
    # The model needs to know the data of a copy in advance.
    return [it for it in commands if it.verb is not Verb.COPY or not any(other.changes(it.source, it.length) for other in commands)]


def race(rng: random.Random, area: range, _disk_size: int, block_size: int) -> list[Command]:
    """Zeroes, a write and reads of one block. A deallocation takes several steps, and the others aim between those."""
    offset, portal = rng.randrange(area.start, area.stop, 64 * KIB), rng.randrange(2)
    verbs = (rng.choice((Verb.ZERO, Verb.ZERO, Verb.TRIM)), Verb.WRITE, Verb.READ, Verb.READ)
    return [Command(verb, offset, block_size, portal, rng.random() if index else 0, rng.getrandbits(64)) for index, verb in enumerate(verbs)]


def stream(rng: random.Random, area: range, disk_size: int, block_size: int) -> list[Command]:
    """Adjacent reads or writes on one path, and the commands of a burst at or just beyond them."""
    verb, portal = rng.choice((Verb.READ, Verb.WRITE, Verb.WRITE)), rng.randrange(2)
    length = min(rng.choice(STREAM_LENGTHS), len(area) // 8)
    length += -length % block_size
    count = min(rng.randrange(6, 25), len(area) // length)
    start = area.start + rng.randrange(0, len(area) - count * length + 1, block_size)
    members = [Command(verb, start + index * length, length, portal, 0, rng.getrandbits(64)) for index in range(count)]
    stop = members[-1].stop + OBJECT
    others = burst(rng, range(start - start % OBJECT, min(area.stop, stop + -stop % OBJECT)), disk_size, block_size)
    return members + [it for it in others[:3] if it.verb is not Verb.COPY]


def burst_or_stream(rng: random.Random, area: range, disk_size: int, block_size: int) -> list[Command]:
    return rng.choice((burst, burst, burst, stream))(rng, area, disk_size, block_size)
