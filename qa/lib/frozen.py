"""Stops one thread of a daemon under test."""

import contextlib
import ctypes
import os
import pathlib
from collections.abc import Iterator

import qa

PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207
WAIT_FOR_THREADS = 0x40000000  # __WALL


@contextlib.contextmanager
def frozen_thread(pid: int, name: str, count: int = 1) -> Iterator[None]:
    """Stops the newest `count` threads of that name for the length of a block, as a page fault on a dead disk would."""
    tasks = [task for task in pathlib.Path(f"/proc/{pid}/task").iterdir() if (task / "comm").read_text().strip() == name]
    qa.require(len(tasks) >= count, f"process {pid} has {len(tasks)} threads {name}")
    # The start time, then the id, which may have wrapped around.
    newest = sorted((int((task / "stat").read_text().rpartition(")")[2].split()[19]), int(task.name)) for task in tasks)[-count:]
    with contextlib.ExitStack() as frozen:
        for _, tid in newest:
            frozen.enter_context(_frozen(tid))
        yield


@contextlib.contextmanager
def _frozen(tid: int) -> Iterator[None]:
    libc = ctypes.CDLL(None, use_errno=True)
    for request in (PTRACE_SEIZE, PTRACE_INTERRUPT):
        qa.require(libc.ptrace(request, tid, None, None) == 0, f"ptrace: {os.strerror(ctypes.get_errno())}")
    os.waitpid(tid, WAIT_FOR_THREADS)
    try:
        yield
    finally:
        if libc.ptrace(PTRACE_DETACH, tid, None, None) != 0:
            # The daemon is restarting in place, and its exec waits until the tracer has reaped the thread.
            os.waitpid(tid, WAIT_FOR_THREADS)
