"""The bench's rows: `<backend>-<block>-<op>-qd<depth>[-s<sessions>][-r<IOPS>|-p<percent>][-i<idle sessions>][-busy]`."""

import dataclasses
import fnmatch
import re

OPTIMIZED_EC = "rbd-ec-opt"  # the pool has allow_ec_optimizations
EC_BACKENDS = ("rbd-ec", OPTIMIZED_EC)
RBD_BACKENDS = ("rbd", "rbd-clone", *EC_BACKENDS)  # erasure coding runs last, because it may add OSDs
BACKENDS = ("null", "ram", *RBD_BACKENDS)
OPS = ("randread", "randwrite", "randrw", "read", "write")
MIXED_READ_PERCENT = 70  # of a randrw row
DEPTH_MAX = 128  # commands of one session; lusd's window
SESSIONS_MAX = 64
IDLE_MAX = 500  # sessions; tgtd and lus-load have 1,024 file descriptors by default
BLOCK_KIB_MAX = 4096  # one RBD object
NVME_BLOCK_MAX = 1 << 20  # bytes; lusd's MDTS
SIZE = 256 << 20  # bytes that every row reads or writes in; images and files are as large
# With only 64 objects, a random read of a small block would often wait for a write to the same object.
# Large blocks keep RBD's default. So do sequential rows, because a merged request ends with its object.
SMALL_BLOCK_MAX, SMALL_OBJECT, LARGE_OBJECT = 64 << 10, SIZE // 2048, 4 << 20
BUSY_WRITES_MIN = 500  # small writes in each measurement of a -busy row

_NAME = re.compile(r"(?P<backend>[a-z-]+)-(?P<kib>[1-9]\d*)k-(?P<op>[a-z]+)-qd(?P<depth>[1-9]\d*)(-s(?P<sessions>[1-9]\d*))?(-r(?P<rate>[1-9]\d{0,5})|-p(?P<percent>[1-9]\d?))?(-i(?P<idle>[1-9]\d*))?(?P<busy>-busy)?")


class BadRow(ValueError):
    """A name that is none of a row."""


@dataclasses.dataclass(frozen=True, order=True)
class Row:
    """One row: what lies behind the LUN, bytes of a request, fio's word for the pattern, requests in flight of each session, sessions."""

    backend: str
    block: int
    op: str
    depth: int
    sessions: int = 1
    rate: int = 0  # IOPS of each session in an open loop; 0 for a closed loop
    busy: bool = False  # another host saturates a second disk meanwhile
    percent: int = 0  # an open loop at this share of tgt's IOPS in the closed loop; the run then sets `rate`
    idle: int = 0  # iSCSI sessions that log in before the measured ones, and send no I/O

    @classmethod
    def parse(cls, name):
        """The row of a name; BadRow where it is not spelt as `name` spells it, or is out of bounds."""
        found = _NAME.fullmatch(name)
        if not found:
            raise BadRow(f"{name}: not <backend>-<block>k-<op>-qd<depth>[-s<sessions>][-r<IOPS>|-p<percent>][-i<idle sessions>][-busy]")
        kib, depth, sessions = int(found["kib"]), int(found["depth"]), int(found["sessions"] or 1)
        row = cls(found["backend"], kib << 10, found["op"], depth, sessions, int(found["rate"] or 0), bool(found["busy"]), int(found["percent"] or 0), int(found["idle"] or 0))
        if row.backend not in BACKENDS or row.op not in OPS:
            raise BadRow(f"{name}: backends are {', '.join(BACKENDS)}, operations {', '.join(OPS)}")
        if depth > DEPTH_MAX or sessions > SESSIONS_MAX or row.idle > IDLE_MAX or kib > BLOCK_KIB_MAX or kib & (kib - 1):
            raise BadRow(f"{name}: at most qd{DEPTH_MAX}, s{SESSIONS_MAX} and i{IDLE_MAX}; blocks are powers of two up to {BLOCK_KIB_MAX}k")
        if row.busy and row.backend != "rbd":
            raise BadRow(f"{name}: only rbd rows have a busy host")
        if row.name != name:
            raise BadRow(f"{name}: is spelt {row.name}")
        return row

    @property
    def name(self):
        """The row's name."""
        sessions = f"-s{self.sessions}" if self.sessions > 1 else ""
        rate = f"-p{self.percent}" if self.percent else f"-r{self.rate}" if self.rate else ""
        idle = f"-i{self.idle}" if self.idle else ""
        return f"{self.backend}-{self.block >> 10}k-{self.op}-qd{self.depth}{sessions}{rate}{idle}{'-busy' if self.busy else ''}"

    @property
    def is_paced(self) -> bool:
        """Whether it is an open loop."""
        return bool(self.rate or self.percent)

    @property
    def is_random(self) -> bool:
        return self.op.startswith("rand")

    @property
    def object_size(self) -> int:
        """The object size of the row's images."""
        return SMALL_OBJECT if self.block <= SMALL_BLOCK_MAX and self.is_random and self.backend in RBD_BACKENDS else LARGE_OBJECT

    @property
    def writes(self):
        """Whether it writes."""
        return self.op.endswith("write")

    @property
    def directions(self):
        """The sections of fio's report that hold the row's operations, reads first."""
        return ("read", "write") if self.op == "randrw" else ("write",) if self.writes else ("read",)

    def pattern_words(self):
        """The options that select the row's pattern; fio and lus-load take the same."""
        return [f"--rw={self.op}", *([f"--rwmixread={MIXED_READ_PERCENT}"] if self.op == "randrw" else [])]

    def fio_words(self):
        """fio's words for it, the same for every target; where the load goes and how long it runs is not among them."""
        words = [*self.pattern_words(), f"--bs={self.block >> 10}k", f"--iodepth={self.depth}", f"--numjobs={self.sessions}", f"--size={SIZE}"]
        # No map of the blocks that were visited: it is fio's own cost. Sessions count together. Latency is the whole of it, submission included.
        return [*words, "--norandommap", "--group_reporting", "--lat_percentiles=1", "--clat_percentiles=0"]


def _table():
    for backend in ("null", "ram", "rbd"):
        # Reads first: what a Ceph OSD has in its cache after the images were read stays there until somebody writes.
        for op, big in (("randread", "read"), ("randwrite", "write")):
            yield from (Row(backend, 4 << 10, op, depth) for depth in (1, 32))
            yield Row(backend, 256 << 10, big, 8)
        if backend == "null":
            yield Row(backend, 4 << 10, "randread", 16, 4)
        if backend == "rbd":
            yield from (Row(backend, kib << 10, "read", depth) for kib, depth in ((8, 32), (64, 8), (64, 32)))
            yield Row(backend, 64 << 10, "write", 8)
            yield Row(backend, 4 << 10, "write", 32)
            yield Row(backend, 256 << 10, "write", 8, idle=100)
            yield Row(backend, 4 << 10, "randrw", 32)
            yield Row(backend, 4 << 10, "randrw", 32, rate=1000)
            yield from (Row(backend, 4 << 10, "randrw", 32, percent=percent) for percent in (50, 80))
            yield Row(backend, 4 << 10, "randrw", 16)
            yield from (Row(backend, kib << 10, "write", DEPTH_MAX) for kib in (512, 1024, 4096))
            yield Row(backend, 4 << 10, "randwrite", 1, busy=True)
    yield Row("rbd-clone", 4 << 10, "randread", 32)
    yield Row("rbd-ec", 4 << 10, "randread", 32)
    yield Row("rbd-ec", 256 << 10, "read", 8)
    yield from (Row("rbd-ec", kib << 10, "write", depth) for kib, depth in ((256, 8), (64, 8), (4, 32)))
    yield Row(OPTIMIZED_EC, 4 << 10, "randread", 32)


ROWS = tuple(_table())


def choose(patterns):
    """The rows of names and globs, in the table's order; all where there are none. A full name may be one that the table does not have. BadRow for what fits nothing."""
    if not patterns:
        return list(ROWS)
    chosen = set()
    for pattern in patterns:
        fitting = {row for row in ROWS if fnmatch.fnmatchcase(row.name, pattern)}
        if not fitting:
            if set(pattern) & set("*?["):
                raise BadRow(f"{pattern}: fits no row; --list shows them")
            fitting = {Row.parse(pattern)}
        chosen |= fitting
    return sorted(chosen, key=lambda row: (BACKENDS.index(row.backend), ROWS.index(row) if row in ROWS else len(ROWS), row.writes, row.name))
