"""The rows of `qa/bench/run --offload`: the commands with which hypervisors trim, zero and clone, on a cluster with latency.

Each measurement has a new disk, which is prepared and checked without a delay."""

import concurrent.futures
import dataclasses
import json
import pathlib
import random
import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import clusters
import qa
from bench import figures, offload_disks, osds, probe, sides
from bench.delay import Link
from bench.offload_disks import BLOCK, Disk, Maker

SIDES = ("lusd", "lusd-nvme", "tgt", "librbd")
KIB, MIB = 1 << 10, qa.MIB
OBJECT = 4 * MIB
REPLICAS_MAX = 3
# The figures of one measurement, by name.
Figures = dict[str, float]
# The rounds of each side of each row.
Results = dict[str, dict[str, list[Figures]]]


@dataclasses.dataclass(frozen=True)
class Setup:
    """What a measurement needs."""

    maker: Maker
    link: Link
    delay_ms: float
    folder: pathlib.Path

    def timed(self, work: Callable[[], object]) -> float:
        """Runs `work` with the delay, and returns its milliseconds."""
        with self.link.delayed(self.delay_ms):
            return _milliseconds(work)

    def sent(self, work: Callable[[], object]) -> tuple[float, float]:
        """Like `timed`, but also returns the bytes that each replica has received."""
        replicas, before = min(REPLICAS_MAX, len(osds.names(self.maker.cluster))), self.link.received
        return self.timed(work), (self.link.received - before) / replicas


def _milliseconds(work: Callable[[], object]) -> float:
    begun = time.monotonic()
    work()
    return (time.monotonic() - begun) * 1e3


def _each(work: Callable[[int], object], numbers: Iterable[int]) -> Callable[[], object]:
    """Returns a function that calls `work` with each number."""
    return lambda: list(map(work, numbers))


def _fill(disk: Disk, size: int) -> bytearray:
    """Writes new data from the start of the disk, and returns it."""
    data = random.randbytes(size)
    for at in range(0, size, OBJECT):
        disk.write(at, data[at : at + OBJECT])
    return bytearray(data)


def _check(disk: Disk, what: str, expected: bytes | bytearray) -> None:
    for at in range(0, len(expected), OBJECT):
        wanted = expected[at : at + OBJECT]
        qa.require(disk.read(at, len(wanted)) == wanted, f"wrong data after {what}, in the {len(wanted)} bytes at {at}")


def unmap(setup: Setup) -> Figures:
    """One UNMAP of 128 ranges of 64 KiB, and one of 60 KiB. Then a COMPARE AND WRITE in another object, alone and during an UNMAP."""
    count, stride, lock_at = 128, 128 * KIB, 4 * OBJECT
    result: Figures = {}
    with setup.maker.created("unmap", 5 * OBJECT) as disk:

        def measure(size: int, work: Callable[[Callable[[], None], bytearray], float]) -> float:
            data, extents = _fill(disk, 5 * OBJECT), [(number * stride, size) for number in range(count)]
            figure = work(lambda: disk.unmap(extents), data)
            for offset, _ in extents:
                data[offset : offset + size] = bytes(size)
            _check(disk, "UNMAP", data)
            return figure

        def lock(data: bytearray) -> None:
            old, new = bytes(data[lock_at : lock_at + BLOCK]), random.randbytes(BLOCK)
            assert disk.compare_and_write
            disk.compare_and_write(lock_at, old, new)
            data[lock_at : lock_at + BLOCK] = new

        def lock_beside(send: Callable[[], None], data: bytearray) -> float:
            result["lock_alone_ms"] = setup.timed(lambda: lock(data))
            with setup.link.delayed(setup.delay_ms), concurrent.futures.ThreadPoolExecutor(1) as thread:
                sent = thread.submit(send)
                time.sleep(setup.delay_ms / 2e3)
                figure = _milliseconds(lambda: lock(data))
                sent.result()
            return figure

        for kib in (64, 60):
            result[f"{kib}k_ms"] = measure(kib * KIB, lambda send, _: setup.timed(send))
        result["64k/60k"] = result["64k_ms"] / result["60k_ms"]
        if disk.compare_and_write:
            result["lock_beside_ms"] = measure(64 * KIB, lock_beside)
    return result


def zeroes(setup: Setup) -> Figures:
    """64 writes of 1 MiB of zeroes to a hole. The disk of lusd detects zeroes."""
    count, block = 64, bytes(MIB)
    with setup.maker.created("zeroes", OBJECT + count * MIB, detects_zeroes=True) as disk:
        data = _fill(disk, OBJECT)
        spent, sent = setup.sent(_each(lambda number: disk.write(OBJECT + number * MIB, block), range(count)))
        _check(disk, "the writes of zeroes", data + bytes(count * MIB))
    return {"write_ms": spent / count, "sent/written": sent / (count * MIB)}


def copy(setup: Setup) -> Figures:
    """Copies of 4 MiB at depth 1 to allocated objects: offloaded, and with the host's own read and write."""
    count = 4
    half, result = count * OBJECT, {}
    with setup.maker.created("copy", 2 * half) as disk:

        def measure(copy_one: Callable[[int, int, int], None]) -> float:
            data = _fill(disk, 2 * half)
            spent = setup.timed(_each(lambda at: copy_one(at, half + at, OBJECT), range(0, half, OBJECT)))
            _check(disk, "the copies", data[:half] * 2)
            return spent / count

        if setup.maker.side != "lusd-nvme":
            result["host_ms"] = measure(lambda source, destination, size: disk.write(destination, disk.read(source, size)))
        if disk.copy:
            result["offloaded_ms"] = measure(disk.copy)
    return result | ({"offloaded/host": result["offloaded_ms"] / result["host_ms"]} if len(result) == 2 else {})


def holes(setup: Setup) -> Figures:
    """The serving process's CPU time for copying 1 GiB of holes, and for reading as much, in commands of 4 MiB."""
    half, hole, result = 1 << 30, bytes(OBJECT), {}
    with setup.maker.created("holes", 2 * half) as disk:

        def cpu_ms(work: Callable[[int], object]) -> float:
            before = probe.cpu_seconds(disk.pid)
            setup.timed(_each(work, range(0, half, OBJECT)))
            return (probe.cpu_seconds(disk.pid) - before) * 1e3

        if copy_one := disk.copy:
            # The copy must erase this block.
            disk.write(half + OBJECT, b"\xff" * BLOCK)
            result["copy_cpu_ms"] = cpu_ms(lambda at: copy_one(at, half + at, OBJECT))
        result["read_cpu_ms"] = cpu_ms(lambda at: qa.require(disk.read(half + at, OBJECT) == hole, f"data in the hole at {half + at}"))
    return result | ({"copy/read": result["copy_cpu_ms"] / result["read_cpu_ms"]} if copy_one else {})


def ends(setup: Setup) -> Figures:
    """Reads of 4 KiB at depth 1, in an object of which only the first MiB is written: behind that part, and within it. Then in a missing object."""
    size, result = 4 * KIB, {}
    with setup.maker.created("ends", 2 * OBJECT) as disk:
        data = _fill(disk, MIB) + bytes(2 * OBJECT - MIB)

        def read(at: int) -> None:
            qa.require(disk.read(at, size) == data[at : at + size], f"wrong data at {at}")

        for name, start in (("end", 2 * MIB), ("data", 0), ("hole", OBJECT)):
            offsets = range(start, start + MIB, 4 * size)
            read(start)
            result[f"{name}_ms"] = setup.timed(_each(read, offsets)) / len(offsets)
    return result | {"end/data": result["end_ms"] / result["data_ms"]}


def logins(setup: Setup) -> Figures:
    """200 new hosts log in and out, one after another."""
    count = 200
    with setup.maker.created("logins", OBJECT) as disk:
        assert isinstance(disk, offload_disks.ScsiDisk)
        spent = setup.timed(_each(disk.visit, range(count)))
    return {"all_ms": spent, "round_trips": spent / count / setup.delay_ms} if setup.delay_ms else {"all_ms": spent}


def clone(setup: Setup) -> Figures:
    """The first write of 4 KiB to each of eight objects of a clone, whose objects have 4 MiB like its parent's, or 1 MiB."""
    count, result = 8, {}
    parent, block = random.randbytes((count + 1) * OBJECT), random.randbytes(4 * KIB)
    with offload_disks.snapshot_of(setup.maker.cluster, setup.folder, parent) as snapshot:

        def measure(object_size: str) -> tuple[float, float]:
            data = bytearray(parent)
            with setup.maker.cloned(snapshot, object_size) as disk:

                def write(number: int) -> None:
                    disk.write(number * OBJECT, block)
                    data[number * OBJECT : number * OBJECT + len(block)] = block

                # The first write of tgt and librbd also takes the image's lock.
                write(count)
                spent, sent = setup.sent(_each(write, range(count)))
                _check(disk, "the writes to a clone", data)
            return spent / count, sent / count / MIB

        for size in ("4M", "1M"):
            result[f"{size}_ms"], result[f"{size}_sent_mib"] = measure(size)
    return result


@dataclasses.dataclass(frozen=True)
class Row:
    """A measurement with its usual delay, and the figure of lusd that must not exceed `bound`."""

    measure: Callable[[Setup], Figures]
    delay_ms: float
    goal: str
    bound: float
    # NVMe is measured only where it has a command of its own.
    sides: tuple[str, ...] = ("lusd", "tgt", "librbd")


ROWS = {
    # tgt 1.0.85 takes the byte count that rbd_discard returns for an error, and fails an UNMAP after its first range.
    "unmap": Row(unmap, 10, "64k/60k", 2, ("lusd", "lusd-nvme", "librbd")),
    "zeroes": Row(zeroes, 1, "sent/written", 0.05),
    "copy": Row(copy, 100, "offloaded/host", 1.3, SIDES),
    "holes": Row(holes, 1, "copy/read", 1.3),
    "ends": Row(ends, 4, "end/data", 1.2),
    "logins": Row(logins, 10, "round_trips", 3, ("lusd", "tgt")),
    "clone": Row(clone, 1, "1M_sent_mib", 1.1),
}
# NVMe Copy is as fast as EXTENDED COPY, apart from noise.
NVME_COPY_BOUND = 1.1


def sides_of(row: str, names: Sequence[str]) -> list[str]:
    return [name for name in names if name in ROWS[row].sides]


def choose(rows: Sequence[str], names: str | None) -> tuple[list[str], list[str]]:
    """The rows of `--offload` and the sides of `--sides`, by default all. Raises ValueError."""
    chosen = list(dict.fromkeys(names.split(","))) if names else list(SIDES)
    for name, known in (*((row, ROWS) for row in rows), *((side, SIDES) for side in chosen)):
        if name not in known:
            raise ValueError(f"{name} is none of {', '.join(known)}")
    return list(dict.fromkeys(rows or ROWS)), chosen


def judge(results: Results) -> list[dict[str, Any]]:
    """The goals whose figures were measured, each with the median of its rounds."""
    found = [
        (f"{name} {ROWS[name].goal} {side}", [each[ROWS[name].goal] for each in rounds], ROWS[name].bound)
        for name, row in results.items()
        for side, rounds in row.items()
        if side.startswith("lusd") and ROWS[name].goal in rounds[0]
    ]
    if {"lusd", "lusd-nvme"} <= (copies := results.get("copy", {})).keys():
        pairs = zip(copies["lusd-nvme"], copies["lusd"], strict=True)
        found.append(("copy offloaded_ms lusd-nvme/lusd", [nvme["offloaded_ms"] / scsi["offloaded_ms"] for nvme, scsi in pairs], NVME_COPY_BOUND))
    medians = [(goal, statistics.median(values), bound) for goal, values, bound in found]
    return [{"goal": f"{goal} <= {bound}", "value": value, "met": value <= bound} for goal, value, bound in medians]


def table(results: Results, delays: dict[str, float]) -> str:
    """A line for each figure of each side: its median and its range."""
    lines = []
    for name, row in results.items():
        lines.append(f"{name}, at +{delays[name]:g} ms")
        for figure in dict.fromkeys(figure for rounds in row.values() for figure in rounds[0]):
            for side, rounds in row.items():
                if values := [each[figure] for each in rounds if figure in each]:
                    lines.append(f"  {figure:<16}{side:<11}{statistics.median(values):>9.4g} [{min(values):.4g}..{max(values):.4g}]")
    return "\n".join(lines)


def run(
    cluster: clusters.Cluster,
    link: Link,
    rows: Sequence[str],
    names: Sequence[str],
    rounds: int,
    delay_ms: float | None,
    out: pathlib.Path,
    about: dict[str, Any],
) -> list[dict[str, Any]]:
    """Measures, prints the results, writes them to `out`, and returns the judged goals. `delay_ms` replaces the rows' delays."""
    folder = qa.scratch("bench")
    conf = sides.Bench(cluster, folder, librbd=offload_disks.LIBRBD).conf
    assert conf is not None, "a bench with a cluster has a configuration file"
    delays = {name: ROWS[name].delay_ms if delay_ms is None else delay_ms for name in rows}
    results: Results = {name: {side: [] for side in sides_of(name, names)} for name in rows if sides_of(name, names)}
    for name, row in results.items():
        for number in range(rounds):
            for side in figures.order(list(row), number):
                measured = ROWS[name].measure(Setup(Maker(side, cluster, folder, conf), link, delays[name], folder))
                row[side].append(measured)
                qa.say(f"{name}, round {number + 1} of {rounds}, {side}: {', '.join(f'{figure} {value:.4g}' for figure, value in measured.items())}")
    judged = judge(results)
    goals = [f"{'met   ' if item['met'] else 'MISSED'} {item['goal']}: {item['value']:.3g}" for item in judged]
    print("", table(results, delays), "", *goals, "", sep="\n", flush=True)
    out.write_text(json.dumps({**about, "delays_ms": delays, "rows": results, "goals": judged}, indent=1) + "\n")
    qa.say(f"wrote {out}")
    return judged
