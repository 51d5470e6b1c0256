"""A multipath host on libiscsi. Many threads share its one session with each portal."""

import concurrent.futures
import contextlib
import itertools
import struct
import subprocess
import threading
import time

import initiator
import qa
from rbd_commands.model import SECTOR

# This only guards against a hang.
RETRY_S = 240
RETRY_PAUSE_S = 0.2
_Response = tuple[int, int, int, bytes]


class Session:
    """A process of qa/clients/session.c, with any number of commands in flight."""

    def __init__(self, portal: str, target: str) -> None:
        argv = [qa.client("session"), f"iscsi://{portal}/{target}/0", f"{target}-host"]
        self._process = qa.spawn(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self._pending: dict[int, concurrent.futures.Future[_Response]] = {}
        self._tags, self._lock, self._send_lock = itertools.count(1), threading.Lock(), threading.Lock()
        self.is_lost = False
        threading.Thread(target=self._receive, daemon=True).start()

    def execute(self, lun: int, cdb: bytes, data: bytes, size: int) -> _Response:
        """The status, the sense key, the additional sense code and the data."""
        response: concurrent.futures.Future[_Response] = concurrent.futures.Future()
        with self._lock:
            if self.is_lost:
                raise initiator.Lost
            tag = next(self._tags)
            self._pending[tag] = response
        with self._send_lock, contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(struct.pack("=5I16s", tag, lun, len(cdb), len(data), size, cdb) + data)
            self._process.stdin.flush()
        return response.result()

    def _receive(self) -> None:
        while len(header := self._process.stdout.read(20)) == 20:
            tag, status, key, code, size = struct.unpack("=5I", header)
            data = self._process.stdout.read(size)
            # The tag 0 is that of the login.
            if tag and len(data) == size:
                self._pending.pop(tag).set_result((status, key, code, data))
        with self._lock:
            self.is_lost = True
        for response in self._pending.values():
            response.set_exception(initiator.Lost())

    def close(self) -> None:
        qa.end(self._process)


class Host:
    def __init__(self, portals: list[str], target: str) -> None:
        self._portals, self._target = portals, target
        self._sessions: dict[str, Session] = {}
        self._logins: dict[str, float] = {}
        self._turns, self._lock = itertools.count(), threading.Lock()

    def next_session(self) -> Session:
        portal = self._portals[next(self._turns) % len(self._portals)]
        with self._lock:
            if portal not in self._sessions or (self._sessions[portal].is_lost and time.monotonic() > self._logins[portal] + 1):
                self._sessions[portal], self._logins[portal] = Session(portal, self._target), time.monotonic()
            return self._sessions[portal]

    def close(self) -> None:
        for session in self._sessions.values():
            session.close()


class Abandoned(Exception):
    """The check has no further use for the disk."""


class Lun:
    """Repeats each command until it succeeds, so that the content of the disk is always known."""

    def __init__(self, host: Host, number: int) -> None:
        self._host, self.number = host, number
        # The errors that a multipath driver would have passed on to its applications.
        self.errors: set[str] = set()
        self.is_abandoned = False

    def _execute(self, cdb: bytes, data: bytes = b"", size: int = 0) -> bytes:
        deadline = time.monotonic() + RETRY_S
        for attempt in itertools.count(1):
            try:
                status, key, code, received = self._host.next_session().execute(self.number, cdb, data, size)
                if status == initiator.GOOD:
                    return received
                why = f"status {status:#04x}, sense {key:02x}/{code >> 8:02x}/{code & 0xFF:02x}"
                if not initiator.is_temporary(status, key, code):
                    self.errors.add(why)
            except initiator.Lost:
                why = "no connection"
            if self.is_abandoned:
                raise Abandoned
            if time.monotonic() > deadline:
                break
            time.sleep(RETRY_PAUSE_S if attempt > 2 else 0)
        raise qa.Failed(f"the command {cdb.hex()} has not succeeded within {RETRY_S} s: {why}")

    def capacity(self) -> int:
        return (int.from_bytes(self._execute(struct.pack(">BB8xI2x", 0x9E, 0x10, 32), size=32)[:8], "big") + 1) * SECTOR

    def read(self, offset: int, size: int) -> bytes:
        return self._execute(_cdb(0x88, 0, offset, size), size=size)

    def write(self, offset: int, data: bytes) -> None:
        self._execute(_cdb(0x8A, 0, offset, len(data)), data)

    def discard(self, offset: int, size: int) -> None:
        self._execute(_cdb(0x93, 0x08, offset, size), bytes(SECTOR))


def _cdb(opcode: int, flags: int, offset: int, size: int) -> bytes:
    return struct.pack(">BBQI2x", opcode, flags, offset // SECTOR, size // SECTOR)
