"""Counts the system calls of a process with perf."""

import contextlib
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator

import qa

_EVENT = "raw_syscalls:sys_enter"
_ATTACH_S, _END_S = 0.3, 30


@contextlib.contextmanager
def counting(pid: int) -> Iterator[dict[str, int]]:
    """After the block, the dictionary has the `count` of all threads."""
    qa.require(shutil.which("perf"), "perf is not installed; run: apt-get install linux-perf")
    child = qa.spawn(["perf", "stat", "-x,", "-e", _EVENT, "-p", pid], stderr=subprocess.PIPE, text=True)
    result: dict[str, int] = {}
    try:
        time.sleep(_ATTACH_S)
        yield result
        child.send_signal(signal.SIGINT)
        report = child.communicate(timeout=_END_S)[1]
        counts = [line.split(",")[0] for line in report.splitlines() if f",{_EVENT}," in line]
        qa.require(counts and counts[0].isdigit(), f"perf cannot count system calls; it needs root and /sys/kernel/tracing: {report}")
        result["count"] = int(counts[0])
    finally:
        qa.end(child)
