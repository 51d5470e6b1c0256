"""The rows of `qa/bench/run --bulk`: each prepares a new disk, does one kind of bulk work on it, and checks the result."""

import concurrent.futures
import contextlib
import dataclasses
import json
import pathlib
import time
from collections.abc import Callable, Iterator, Sequence

import clusters
import qa
from bench import nvme
from bench.offload_disks import BLOCK, Disk, NvmeDisk, ScsiDisk

KIB, MIB = 1 << 10, qa.MIB
OBJECT, OBJECTS = 4 * MIB, 32
SIZE = OBJECTS * OBJECT
PATHS = ("owner", "forwarder")
_IMAGE, _PARENT, _SNAPSHOT = "rbd/qa-bulk", "rbd/qa-bulk-parent", "base"
_PATTERN = bytes(range(256)) * (BLOCK // 256)
_SURE = "--yes-i-really-mean-it"
_SERVED_S = 60
# Runs a function with the delay, and measures it. The function returns the seconds of its I/O.
Measure = Callable[[Callable[[], float]], None]


class Served:
    """A disk that is mapped, as a host sees it through one daemon."""

    def __init__(self, cluster: clusters.Cluster, lus_load: pathlib.Path, target: qa.Target, image: str, path: str) -> None:
        self._cluster, self._lus_load, self._target, self._image = cluster, lus_load, target, image
        self.owner: str = qa.await_true(f"{image} is served", self.current_owner, _SERVED_S)
        daemons = cluster.daemons()
        number = next(number for number, daemon in enumerate(daemons) if (daemon.id == self.owner) == (path == "owner"))
        self._pid, self._is_nvme = daemons[number].pid, target.iqn.startswith(nvme.NQN)
        self._portal = cluster.env["LUS_NVME_PORTALS"].split()[number] if self._is_nvme else daemons[number].portal
        self._url = f"{'nvme' if self._is_nvme else 'iscsi'}://{self._portal}/{target.iqn}/1"

    def current_owner(self) -> str | None:
        return next((lu["owner"] for lu in self._cluster.lus_json("lu", "ls") if lu["name"] == self._image and lu["state"] == "serving"), None)

    def stream(self, pattern: str, size: int, depth: int, *options: str, total: int = SIZE) -> float:
        """Reads or writes `total` of the first SIZE bytes, and returns the seconds without the login."""
        words = [f"--rw={pattern}", f"--bs={size}", f"--iodepth={depth}", f"--size={SIZE}", f"--number-ios={total // size}", "--runtime=3600"]
        job = json.loads(qa.run([self._lus_load, self._url, "--format=json", *words, *options], timeout=3600).stdout)["jobs"][0][pattern.removeprefix("rand")]
        return float(job["total_ios"] / job["iops"])

    def fill(self) -> None:
        """Gives each block its own data."""
        self.stream("write", MIB, 8, "--verify", "--seed=2")

    @contextlib.contextmanager
    def host(self, name: str = "bulk") -> Iterator[Disk]:
        with contextlib.ExitStack() as stack:
            yield NvmeDisk(stack, self._pid, self._portal, self._target.iqn) if self._is_nvme else ScsiDisk(stack, self._pid, self._url, True, name)

    def samples(self, start: int = 0) -> list[bytes]:
        """The last block of each object of SIZE bytes."""
        with self.host() as disk:
            return [disk.read(start + (number + 1) * OBJECT - BLOCK, BLOCK) for number in range(OBJECTS)]


@dataclasses.dataclass(frozen=True)
class Setup:
    """What one measurement needs."""

    cluster: clusters.Cluster
    lus_load: pathlib.Path
    path: str
    measure: Measure

    @contextlib.contextmanager
    def disk(self, size: int = SIZE, is_nvme: bool = False, image: str = _IMAGE, parent: str | None = None, options: Sequence[str] = ()) -> Iterator[Served]:
        """A new thin disk or a clone, with a target of its own. qa.Failed if it has moved during the block."""
        self.cluster.lus("lu", *(("clone", parent, image) if parent else ("create", image, f"{size >> 20}M")), *options)
        # A name is never used again, because LUS protects the hosts of a LUN that had another disk.
        target = qa.Target(self.cluster, f"{nvme.NQN if is_nvme else qa.IQN}:bulk-{time.time_ns()}")
        self.cluster.lus("target", "create", target.iqn, "--open")
        try:
            if is_nvme:
                self.cluster.lus("target", "copy", target.iqn, "on")
            target.map(image, 1)
            served = Served(self.cluster, self.lus_load, target, image, self.path)
            yield served
            qa.require(served.current_owner() == served.owner, f"{image} has left lus.{served.owner} during a measurement")
        finally:
            self.cluster.lus("target", "rm", target.iqn, _SURE)
        self.cluster.lus("lu", "rm", image, _SURE)

    @contextlib.contextmanager
    def snapshot(self, image: str) -> Iterator[str]:
        self.cluster.lus("lu", "snap", "create", image, _SNAPSHOT)
        yield f"{image}@{_SNAPSHOT}"
        self.cluster.lus("lu", "snap", "rm", image, _SNAPSHOT)


@dataclasses.dataclass(frozen=True)
class Row:
    """A kind of work, the bytes of one command, the commands in flight, and the bytes of all commands."""

    work: Callable[["Row", Setup], None]
    size: int
    depth: int
    total: int = SIZE


def _write(row: Row, setup: Setup, disk: Served, old: Sequence[bytes]) -> None:
    setup.measure(lambda: disk.stream("write", row.size, row.depth))
    qa.require(not set(disk.samples()) & set(old), "an object has its old data after the writes")


def _commands(row: Row, setup: Setup, disk: Served, send: Callable[[Disk, int], None]) -> None:
    """Measures `send` for each offset in order. Each command in flight has its own session."""
    offsets = iter(range(0, SIZE, row.size))
    with contextlib.ExitStack() as stack, concurrent.futures.ThreadPoolExecutor(row.depth) as threads:
        hosts = [stack.enter_context(disk.host(f"bulk-{number}")) for number in range(row.depth)]

        def work() -> float:
            begun = time.monotonic()
            list(threads.map(lambda host: [send(host, offset) for offset in offsets], hosts))  # type: ignore[func-returns-value]
            return time.monotonic() - begun

        setup.measure(work)


def fill(row: Row, setup: Setup) -> None:
    with setup.disk() as disk:
        _write(row, setup, disk, [bytes(BLOCK)])


def overwrite(row: Row, setup: Setup) -> None:
    with setup.disk() as disk:
        disk.fill()
        _write(row, setup, disk, disk.samples())


def clone(row: Row, setup: Setup) -> None:
    with setup.disk(image=_PARENT) as parent:
        parent.fill()
        with setup.snapshot(_PARENT) as snapshot, setup.disk(parent=snapshot) as disk:
            _write(row, setup, disk, parent.samples())


def clone_random(row: Row, setup: Setup, options: Sequence[str] = ()) -> None:
    """So few writes that nearly each is the first to its object."""
    with setup.disk(image=_PARENT) as parent:
        parent.fill()
        with setup.snapshot(_PARENT) as snapshot, setup.disk(parent=snapshot, options=options) as disk:
            setup.measure(lambda: disk.stream("randwrite", row.size, row.depth, "--verify", "--seed=2", total=row.total))
            disk.stream("read", MIB, 8, "--verify", "--seed=2")


def clone_random_4m(row: Row, setup: Setup) -> None:
    clone_random(row, setup, ("--object-size", "4M"))


def snapshot(row: Row, setup: Setup) -> None:
    with setup.disk() as disk:
        disk.fill()
        with setup.snapshot(_IMAGE):
            _write(row, setup, disk, disk.samples())


def read(row: Row, setup: Setup) -> None:
    with setup.disk() as disk:
        disk.fill()
        disk.stream("read", row.size, row.depth, "--verify", "--seed=2")
        setup.measure(lambda: disk.stream("read", row.size, row.depth))


def copy(row: Row, setup: Setup, is_nvme: bool = False) -> None:
    """Copies a disk's first half into its empty second half."""

    def send(host: Disk, offset: int) -> None:
        assert host.copy
        host.copy(offset, SIZE + offset, row.size)

    with setup.disk(2 * SIZE, is_nvme) as disk:
        disk.fill()
        source = disk.samples()
        _commands(row, setup, disk, send)
        qa.require(disk.samples(SIZE) == source, "wrong data after the copies")


def nvme_copy(row: Row, setup: Setup) -> None:
    copy(row, setup, is_nvme=True)


def write_same(row: Row, setup: Setup, block: bytes = _PATTERN) -> None:
    """The disk is full, because zeroes in a hole need no write."""
    with setup.disk() as disk:
        disk.fill()
        _commands(row, setup, disk, lambda host, offset: host.write_same(offset, row.size, block))
        qa.require(set(disk.samples()) == {block}, "wrong data after WRITE SAME")


def write_zeroes(row: Row, setup: Setup) -> None:
    write_same(row, setup, bytes(BLOCK))


def unmap(row: Row, setup: Setup) -> None:
    with setup.disk() as disk:
        disk.fill()
        _commands(row, setup, disk, lambda host, offset: host.unmap([(offset, row.size)]))
        qa.require(set(disk.samples()) == {bytes(BLOCK)}, "data remains after UNMAP")


ROWS = {
    "overwrite": Row(overwrite, 256 * KIB, 8),
    "fill": Row(fill, 256 * KIB, 8),
    "clone": Row(clone, 256 * KIB, 8),
    "clone-random": Row(clone_random, 4 * KIB, 8, 24 * 4 * KIB),
    "clone-random-4m": Row(clone_random_4m, 4 * KIB, 8, 24 * 4 * KIB),
    "snapshot": Row(snapshot, 256 * KIB, 8),
    "read": Row(read, 256 * KIB, 8),
    "xcopy": Row(copy, 16 * MIB, 1),
    "xcopy-qd4": Row(copy, 4 * MIB, 4),
    "nvme-copy": Row(nvme_copy, 16 * MIB, 1),
    "zeroes": Row(write_zeroes, 16 * MIB, 1),
    "zeroes-qd8": Row(write_zeroes, MIB, 8),
    "pattern": Row(write_same, 16 * MIB, 1),
    "unmap": Row(unmap, 32 * MIB, 1),
}
