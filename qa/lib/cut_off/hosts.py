"""Hosts that write and verify one block, and leave a path only when Linux would with the settings of doc/hosts.

A command that merely hangs is no reason to leave: the path must reset, fall silent, or report that it cannot reach the disk."""

import concurrent.futures
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from typing import Protocol

import initiator
import nvme_host
import qa
from admin_model.nvme_multipath import KATO_MS
from initiator import Lost
from portals.portal_testbed import log_in

SUBSYSTEM = "nqn.2026-11.io.lus:partitions"
BLOCK = 512
# noop_out_interval and noop_out_timeout. Their sum is also NVMe's keep-alive timeout.
PING_AFTER_S, PING_TIMEOUT_S = 2, 3
# fast_io_fail_tmo: dm-multipath gets the commands of a lost session back after this time.
FAST_IO_FAIL_S = 5
PAUSE_S = 0.3
ANA_INACCESSIBLE = 0x302


class Path(Protocol):
    def transfer(self, disk: int, block: int, data: bytes) -> bytes | None:
        """Writes `data`, or reads if that is empty. None asks for a retry on this path, and `Lost` for another path."""

    def abort(self) -> None:
        """Drops the connection, which ends a waiting `transfer`."""


class IscsiPath:
    def __init__(self, portal: str, name: str) -> None:
        self._session = log_in(portal, name)

    def transfer(self, disk: int, block: int, data: bytes) -> bytes | None:
        cdb = struct.pack(">BxIxHx", 0x2A if data else 0x28, block, 1)
        status, key, code, received = self._session.execute(disk, cdb, data, 0 if data else BLOCK)
        if status == initiator.GOOD:
            return received
        is_alua = key == initiator.NOT_READY and code in initiator.ALUA_STATES
        if is_alua and code != initiator.ALUA_STATES[0]:
            raise Lost("the path is on standby")
        if is_alua or status != initiator.CHECK_CONDITION or key in (initiator.UNIT_ATTENTION, initiator.ABORTED_COMMAND):
            return None
        raise initiator.IoError("a command", status, key, code)

    def abort(self) -> None:
        self._session.kill()


class NvmePath:
    def __init__(self, portal: str, name: str) -> None:
        host = nvme_host.Host(f"{SUBSYSTEM}:{name}", kato_ms=KATO_MS)
        self._controller = nvme_host.Controller(portal, SUBSYSTEM, host, scan=False)

    def transfer(self, disk: int, block: int, data: bytes) -> bytes | None:
        opcode, size = (nvme_host.WRITE, 0) if data else (nvme_host.READ, BLOCK)
        try:
            return self._controller.command(self._controller.io, opcode, disk + 1, (block,), data, size)
        except nvme_host.NvmeError as error:
            if error.status == ANA_INACCESSIBLE:
                raise Lost(str(error)) from None
            if error.status >> 8 != nvme_host.PATH_ERROR_TYPE:
                raise
            return None

    def abort(self) -> None:
        self._controller.abort()


def _is_silent(portal: str) -> bool:
    """Stands in for a ping: whether nothing at all comes back from the portal's address."""
    address, _, port = portal.rpartition(":")
    try:
        socket.create_connection((address, int(port)), PING_TIMEOUT_S).close()
    except OSError as error:
        return not isinstance(error, ConnectionError)
    return False


class Host(threading.Thread):
    """Starts on the first of `portals`, and then takes them in turn."""

    def __init__(self, name: str, kind: Callable[[str, str], Path], portals: Sequence[str], disk: int, block: int) -> None:
        super().__init__(name=name, daemon=True)
        self._kind, self._portals, self._disk, self._block = kind, portals, disk, block
        self._path: Path | None = None
        self._worker = concurrent.futures.ThreadPoolExecutor(1)
        self._ending = threading.Event()
        self.error: Exception | None = None
        self.paths_lost = 0
        # When the last command completed, and the longest time between two completions.
        self.progressed, self.longest_pause = 0.0, 0.0
        self.completions: list[float] = []

    def __str__(self) -> str:
        return f"{self.name} ({'logged in' if self._path else 'logging in'}, {self.paths_lost} paths lost)"

    def run(self) -> None:
        try:
            while not self._ending.wait(PAUSE_S):
                data = os.urandom(BLOCK)
                self._complete(data)
                qa.require(self._complete(b"") in (data, None), "a read did not return the last write")
        except Exception as error:
            self.error = error
        self._drop_path()
        self._worker.shutdown()

    def end(self) -> None:
        self._ending.set()

    def _drop_path(self) -> None:
        if self._path:
            self._path.abort()
        self._path = None

    def _complete(self, data: bytes) -> bytes | None:
        """Repeats a command until it succeeds. Returns None if the host ends first."""
        while not self._ending.is_set():
            try:
                received = self._attempt(self._portals[self.paths_lost % len(self._portals)], data)
            except (Lost, nvme_host.Rejected, OSError):
                is_held = isinstance(self._path, IscsiPath) and len(self._portals) > 1
                self._drop_path()
                self.paths_lost += 1
                self._ending.wait(FAST_IO_FAIL_S if is_held else PAUSE_S)
                continue
            if received is not None:
                now = time.monotonic()
                self.completions.append(now)
                self.longest_pause, self.progressed = max(self.longest_pause, now - (self.progressed or now)), now
                return received
            time.sleep(initiator.RETRY_PAUSE_S)
        return None

    def _attempt(self, portal: str, data: bytes) -> bytes | None:
        if not self._path and _is_silent(portal):
            raise Lost("no connection")
        self._path = self._path or self._kind(portal, self.name)
        command = self._worker.submit(self._path.transfer, self._disk, self._block, data)
        while not concurrent.futures.wait([command], PING_AFTER_S).done:
            if self._ending.is_set() or _is_silent(portal):
                raise Lost("no response to a ping")
        return command.result()
