"""A host with one path: QEMU's iSCSI driver in qemu-io, which writes and verifies blocks until it is stopped.

Reconnecting and repeating commands is left to QEMU and libiscsi, as for a virtual machine. Any error that they report fails the test.
"""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from kill_rounds import Broken

BLOCKS = 31
# The largest size exceeds FirstBurstLength, so that the target must request data.
SIZES = (4 << 10, 4 << 10, 64 << 10, 4 << 10, 384 << 10)
SPACING = 512 << 10
PAUSE_S = 0.05
PATIENCE_S = 90
POLL_S = 0.1


def command(options: str) -> list[str]:
    """Returns the command line of a host whose disk has these QEMU options. The disk needs 16 MiB."""
    return ["qemu-io", "--image-opts", options]


class Host:
    """Drives a running `command`. `process` has the pipes `stdin` and `stdout`, in binary mode.

    Each block is written twice in a row, so that a stale write would replace newer data. It is verified before its next write, and at the end.
    """

    def __init__(self, name: str, process: Any) -> None:
        self.name, self._process = name, process
        self.writes = 0
        self.longest_s = 0.0
        self._patterns: dict[int, int] = {}
        self._failure: str | None = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._work, daemon=True)

    @contextlib.contextmanager
    def running(self, say: Callable[[str], None]) -> Iterator["Host"]:
        """Writes for the duration of the block, and then verifies all blocks. Raises Broken after an error, wrong data or a hang."""
        self._thread.start()
        try:
            self.await_progress()
            yield self
        finally:
            self._stopping.set()
        self._await(lambda: not self._thread.is_alive())
        say(f"{self.name}: {self.writes} writes, no error, data intact; the longest command took {self.longest_s:.1f} s")

    def await_progress(self) -> None:
        """Waits for one more write to complete. Raises Broken if the host has failed or hangs."""
        writes = self.writes
        self._await(lambda: self.writes > writes)

    def _await(self, condition: Callable[[], bool]) -> None:
        end = time.monotonic() + PATIENCE_S
        while not condition() and self._failure is None:
            if time.monotonic() > end:
                raise Broken(f"{self.name} has had no response for {PATIENCE_S} s")
            time.sleep(POLL_S)
        if self._failure is not None:
            raise Broken(f"{self.name} failed: {self._failure}")

    def _work(self) -> None:
        try:
            for block in itertools.cycle(range(BLOCKS)):
                if self._stopping.wait(PAUSE_S):
                    break
                if block in self._patterns:
                    self._execute("read", block)
                for _ in range(2):
                    self._patterns[block] = self.writes % 255 + 1
                    self._execute("write", block)
                    self.writes += 1
            for block in self._patterns:
                self._execute("read", block)
            self._process.stdin.close()
        except Exception as error:
            self._failure = str(error)

    def _execute(self, verb: str, block: int) -> None:
        request = f"{verb} -P {self._patterns[block]} {block * SPACING} {SIZES[block % len(SIZES)]}"
        begun = time.monotonic()
        self._process.stdin.write(f"{request}\n".encode())
        self._process.stdin.flush()
        while b"ops;" not in (line := self._process.stdout.readline()):
            if not line or b"failed" in line:
                raise Broken(f"{request}: {line.decode().strip() or 'qemu-io has exited'}")
        self.longest_s = max(self.longest_s, time.monotonic() - begun)
