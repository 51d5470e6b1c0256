"""An emulated machine without a disk, operated through its serial console."""

import contextlib
import os
import pathlib
import re
import select
import subprocess
import time
from collections.abc import Iterator, Sequence
from typing import BinaryIO

import qa
from vm import machine, tap

# Guards only against a hang. An emulated Linux boots slowly on a busy machine.
ANSWER_S = 600
_ESCAPE = re.compile(r"\x1b\[[0-9;=?]*[a-zA-Z]|\r")


class Console:
    """The serial console of a running machine."""

    def __init__(self, keys: int, screen: int, log: BinaryIO) -> None:
        self._keys, self._screen, self._log = keys, screen, log
        self._unread = ""

    def expect(self, text: str) -> str:
        """Waits for `text`, and returns the output before it."""
        end = time.monotonic() + ANSWER_S
        while text not in self._unread:
            is_ready = select.select([self._screen], [], [], max(0, end - time.monotonic()))[0]
            data = os.read(self._screen, 1 << 16) if is_ready else b""
            qa.require(data, f"the console does not show {text!r}; it ends with: {self._unread[-1000:]}")
            self._log.write(data)
            self._unread = _ESCAPE.sub("", self._unread + data.decode("latin1"))
        before, _, self._unread = self._unread.partition(text)
        return before

    def run(self, line: str, prompt: str) -> str:
        """Types a command, and returns its output. Each key waits for its echo, because firmware has a short input queue."""
        for key in line:
            os.write(self._keys, key.encode())
            self.expect(key)
        os.write(self._keys, b"\r")
        return self.expect(prompt).strip()


@contextlib.contextmanager
def running(firmware: Sequence[str], network: tap.Tap, log: pathlib.Path) -> Iterator[Console]:
    """Runs a machine whose only network is a tap device, and cuts its power after the block."""
    words = [machine.QEMU, "-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio", "-m", "512", "-device", "virtio-rng-pci"]
    words += ["-accel", machine.ACCELERATOR["tcg"], "-cpu", machine.PROCESSOR["tcg"], *firmware, *network.qemu_options()]
    pipe = subprocess.PIPE
    with open(log, "wb", buffering=0) as file, subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, pass_fds=[network.fd]) as qemu:
        assert qemu.stdin and qemu.stdout
        try:
            yield Console(qemu.stdin.fileno(), qemu.stdout.fileno(), file)
        finally:
            qemu.kill()
