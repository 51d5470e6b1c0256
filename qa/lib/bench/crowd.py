"""Many sessions and units, and loads beside each other: what is wanted, loads that run at the same time, and what the daemon needs meanwhile."""

import dataclasses
import json
import pathlib
import re
import shlex
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

import qa
from bench import probe

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import ui  # noqa: E402

PATIENCE_S = 900  # for thousands of logins, each of which is put on record in RADOS, and for the end of a load
PERCENTILES = {"p50": "50.000000", "p99": "99.000000", "p99.9": "99.900000"}


@dataclasses.dataclass(frozen=True)
class Wanted:
    """A bound of a figure: it is at most, or at least, so much."""

    most: bool
    bound: float

    def met(self, value: float) -> bool:
        return value <= self.bound if self.most else value >= self.bound

    def __str__(self) -> str:
        return f"{'<=' if self.most else '>='} {self.bound:g}"


WANTED = {
    "many iops": Wanted(False, 0.9),
    "idle cpu-percent": Wanted(True, 2),
    "idle session-kib": Wanted(True, 64),
    "units unit-kib": Wanted(True, 1024),
    "units image-kib": Wanted(True, 1024),
    "idle site-cpu-percent": Wanted(True, 4),
    "session heap-kib": Wanted(True, 256),
    "takeover busy-pause-s": Wanted(True, 2),
    "takeover errors": Wanted(True, 0),
    "takeover disk-cpu-ms": Wanted(True, 4),
    "snapshot failures": Wanted(True, 0),
    "snapshot pause-s": Wanted(True, 0.3),
    **{
        f"{part} {digests}/none-{load}": Wanted(False, 0.9)
        for part in ("mixed", "mixed-image")
        for digests in ("header", "both")
        for load in ("4k", "1m")
    },
}


def summary(part: str, rounds: Sequence[Mapping[str, float]]) -> dict[str, dict[str, Any]]:
    """Of each figure of a part: median, least, greatest, every round, and whether it is as wanted (None: nothing is)."""
    result = {}
    for name in rounds[0]:
        values = [found[name] for found in rounds]
        median, wanted = statistics.median(values), WANTED.get(f"{part} {name}")
        bound = {"wanted": str(wanted), "met": wanted.met(median)} if wanted else {"wanted": None, "met": None}
        result[name] = {"median": median, "min": min(values), "max": max(values), **bound, "rounds": values}
    return result


def table(parts: Mapping[str, Mapping[str, Mapping[str, Any]]]) -> str:
    """All figures, with what is wanted of them."""
    words = {None: "", True: "met", False: "MISSED"}
    rows = []
    for part, figures in parts.items():
        for name, found in figures.items():
            numbers = [f"{found[key]:,.{0 if found[key] >= 1000 else 2}f}" for key in ("median", "min", "max")]
            rows.append([part, name, *numbers, found["wanted"] or "", words[found["met"]]])
    return ui.table(["PART", "FIGURE", "MEDIAN", "MIN", "MAX", "WANTED", ""], rows)


def flatness(sizes: Sequence[int]) -> float:
    """How many times the memory of the second quarter of a time the last one has, by their medians. In the first one everything comes into use."""
    quarter = len(sizes) // 4
    qa.require(quarter, f"{len(sizes)} looks at the memory are too few")
    return statistics.median(sizes[-quarter:]) / statistics.median(sizes[quarter : 2 * quarter])


def resident(pid: int) -> int:
    """Bytes of memory that a process has now."""
    found = re.search(r"^VmRSS:\s+(\d+) kB", pathlib.Path(f"/proc/{pid}/status").read_text(), re.MULTILINE)
    qa.require(found, f"process {pid} has no memory")
    assert found
    return int(found[1]) * 1024


def anonymous(pid: int) -> int:
    """Bytes that a process has now and that are no pages of files, in memory or swapped out. The kernel takes those of files away as it likes."""
    found = re.findall(r"^(?:RssAnon|VmSwap):\s+(\d+) kB", pathlib.Path(f"/proc/{pid}/status").read_text(), re.MULTILINE)
    qa.require(found, f"process {pid} has no memory")
    return sum(int(kib) for kib in found) * 1024


def cpu_percent(pid: int, seconds: float) -> float:
    """What a process uses of one core, for so long."""
    begun, before = time.monotonic(), probe.cpu_seconds(pid)
    time.sleep(seconds)
    return 100 * (probe.cpu_seconds(pid) - before) / (time.monotonic() - begun)


def iops(job: Any) -> float:
    """Reads and writes a second."""
    return job["read"]["iops"] + job["write"]["iops"]


@dataclasses.dataclass(frozen=True)
class Result:
    """What loads saw that ran at the same time, by their names, and what the daemon needed."""

    jobs: Mapping[str, Any]
    cpu_us: float  # of the daemon, for an operation
    other_percent: float  # what else ran on this machine, in percent of one core

    def iops(self, name: str) -> float:
        """Reads and writes a second, of one load."""
        return iops(self.jobs[name])

    def latency_us(self, name: str, direction: str) -> dict[str, float]:
        """Percentiles of one load's reads or writes."""
        percentile = self.jobs[name][direction]["lat_ns"]["percentile"]
        return {short: percentile[long] / 1e3 for short, long in PERCENTILES.items()}


class Crowd:
    """Hosts of one daemon: processes of lus-load."""

    def __init__(self, binary: pathlib.Path, pid: int, url: str) -> None:
        self.binary, self.pid, self.url = binary, pid, url
        self.portal = url.split("/")[2]

    def start(self, sessions: int, *words: str) -> "subprocess.Popen[str]":
        """A load of so many sessions."""
        argv = [self.binary, "--format=json", f"--sessions={sessions}", *words, self.url]
        return qa.spawn(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def end(self, child: "subprocess.Popen[str]") -> Any:
        """Waits for the end of a load; its report."""
        out, errors = child.communicate(timeout=PATIENCE_S)
        qa.end(child)
        qa.require(child.returncode == 0, f"{shlex.join(map(str, child.args))} exited with {child.returncode}: {errors}")  # type: ignore[arg-type]
        return json.loads(out)["jobs"][0]

    def await_sessions(self, count: int, *children: "subprocess.Popen[str]") -> None:
        """Waits until so many connections are there, or a load has ended."""
        there = lambda: probe.connections(self.pid, self.portal) == count or any(child.poll() is not None for child in children)  # noqa: E731
        qa.await_true(f"{count} sessions", there, PATIENCE_S)

    def run(self, runtime: float, loads: Mapping[str, tuple[int, Sequence[str]]]) -> Result:
        """Runs loads at the same time, each by its name: its sessions, and further words. Processor time is that of the middle half."""
        self.await_sessions(0)
        children = {name: self.start(sessions, f"--runtime={runtime}", *words) for name, (sessions, words) in loads.items()}
        self.await_sessions(sum(sessions for sessions, _ in loads.values()), *children.values())
        time.sleep(runtime / 4)
        begun, busy, cpu = time.monotonic(), probe.machine_seconds()[0], probe.cpu_seconds(self.pid)
        hosts = sum(probe.cpu_seconds(child.pid) for child in children.values())
        time.sleep(runtime / 2)
        cpu = probe.cpu_seconds(self.pid) - cpu
        hosts = sum(probe.cpu_seconds(child.pid) for child in children.values()) - hosts
        busy, took = probe.machine_seconds()[0] - busy, time.monotonic() - begun
        jobs = {name: self.end(child) for name, child in children.items()}
        return Result(jobs, 1e6 * cpu / took / sum(map(iops, jobs.values())), 100 * max(0.0, busy - cpu - hosts) / took)

