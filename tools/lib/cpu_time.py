"""Runs a command, and writes the CPU seconds of all its descendants to a file: cpu_time.py FILE COMMAND...

A cluster's daemons outlive the tools/vstart that starts them, so `time` would miss them. This process adopts them
(PR_SET_CHILD_SUBREAPER). It exits with the command's status, or with 128 plus the signal that ended the command."""

import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Iterable

_PR_SET_CHILD_SUBREAPER = 36
_NOT_STARTED = 127
# Fields of /proc/PID/stat, counted after the name. The times include those of the children that were waited for.
_PARENT, _TIMES = 1, slice(11, 15)


def of_trees(roots: Iterable[int]) -> dict[int, float]:
    """The CPU seconds so far of each of these processes that exists, with its descendants."""
    ticks: dict[int, int] = {}
    children: dict[int, list[int]] = {}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
            children.setdefault(int(fields[_PARENT]), []).append(pid)
            ticks[pid] = sum(map(int, fields[_TIMES]))

    def total(pid: int) -> int:
        return ticks[pid] + sum(map(total, children.get(pid, [])))

    return {pid: total(pid) / os.sysconf("SC_CLK_TCK") for pid in roots if pid in ticks}


def main(report: str, *command: str) -> int:
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))) != 0:
        raise OSError(ctypes.get_errno(), "cannot adopt the command's daemons")
    # A step's whole process group gets SIGTERM. The caller must see this process until the command has cleaned up.
    signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        # Python ignores these signals, and the command would inherit that.
        child = os.posix_spawnp(command[0], command, os.environ, setsigdef=(signal.SIGPIPE, signal.SIGXFSZ))
    except OSError as error:
        print(error, file=sys.stderr)
        return _NOT_STARTED
    while (ended := os.wait())[0] != child:
        pass
    with open(report, "w") as file:
        print(sum(of_trees([os.getpid()]).values()), file=file)
    status = os.waitstatus_to_exitcode(ended[1])
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
