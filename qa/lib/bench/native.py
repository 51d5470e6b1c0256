"""Native reads of lusd in the benchmark: switches `lus_native_io` at run time, and checks which path the reads of a measurement took."""

import dataclasses
import json
import pathlib
import socket
import struct
import time
from typing import Any

import qa

OPTION = "lus_native_io"
READS, OFF = "reads", "off"
FEW = "few"  # not a value of the option: librbd reads the image, apart from the objects that a clone has copied up
# With a lower share of native reads, a measurement says too little about the native path.
PERCENT_MIN = 95
_TIMEOUT_S = 10
_START_S = 60
_STARTING = "ERROR: (11)"  # EAGAIN: a daemon listens before it accepts commands


@dataclasses.dataclass(frozen=True)
class Reads:
    """Counts of reads: those served natively, and those served by librbd for each reason."""

    native: int
    librbd: dict[str, int]

    def since(self, before: "Reads") -> "Reads":
        """The reads that were counted after `before`."""
        grown = {reason: count - before.librbd.get(reason, 0) for reason, count in self.librbd.items()}
        return Reads(self.native - before.native, {reason: count for reason, count in grown.items() if count})

    @property
    def percent(self) -> float:
        """The share of native reads; 0 if no read was counted."""
        return 100 * self.native / (self.native + sum(self.librbd.values())) if self.native else 0.0

    def fit(self, mode: str) -> bool:
        """Whether the reads took the path that `mode` selects."""
        if mode == FEW:
            return self.percent < 100 - PERCENT_MIN
        return self.percent >= PERCENT_MIN if mode == READS else self.native == 0

    def __str__(self) -> str:
        return f"{self.native} reads were native ({self.percent:.1f} %); reads through librbd, by reason: {self.librbd}"


class Control:
    """The option and the counters of one lusd, through its admin socket."""

    def __init__(self, path: pathlib.Path) -> None:
        self._path = path

    def mode(self) -> str | None:
        """The option's value; None for a build that predates native reads."""
        return self._ask("config show").get(OPTION)

    def set_mode(self, mode: str) -> None:
        """Sets the option, and waits until it is in effect."""
        self._ask("config set", var=OPTION, val=mode)
        qa.await_true(f"`native status` shows the mode {mode}", lambda: self._ask("native status")["mode"] == mode, _TIMEOUT_S)

    def swap_paths(self, paths: str) -> str:
        """Sets `lus_native_paths`, and returns its previous value."""
        old = self._ask("config show")["lus_native_paths"]
        self._ask("config set", var="lus_native_paths", val=paths)
        return str(old)

    def reads(self) -> Reads:
        """The counters since the daemon's start."""
        reads = self._ask("native status")["reads"]
        return Reads(reads["native"], reads["librbd"])

    def _ask(self, prefix: str, **arguments: str) -> Any:
        deadline = time.monotonic() + _START_S
        while (answer := self._exchange(prefix, arguments)).startswith(_STARTING) and time.monotonic() < deadline:
            time.sleep(0.05)
        qa.require(not answer.startswith("ERROR"), f"lusd refuses `{prefix}`: {answer.strip()}")
        return json.loads(answer)

    def _exchange(self, prefix: str, arguments: dict[str, str]) -> str:
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(_TIMEOUT_S)
                connection.connect(str(self._path))
                connection.sendall(json.dumps({"prefix": prefix, "format": "json", **arguments}).encode() + b"\0")
                with connection.makefile("rb") as stream:
                    (length,) = struct.unpack(">I", stream.read(4))
                    return stream.read(length).decode()
        except (OSError, struct.error) as error:
            raise qa.Failed(f"{self._path}: no answer to `{prefix}`: {error}") from None
