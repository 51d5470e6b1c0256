"""A host with one libiscsi session for each portal. It retries what a multipath driver retries, and reports everything else as an error."""

import contextlib
import dataclasses
import struct
import subprocess
import threading
import time

import qa

CHAP_NAME = "model"
# How long a command may be retried. The daemons let a host wait without a limit, so this guards against a hang.
RETRY_S = 90
RETRY_PAUSE_S = 0.02
CHUNK = 1 << 20
GOOD, CHECK_CONDITION, BUSY, TASK_SET_FULL, TASK_ABORTED = 0x00, 0x02, 0x08, 0x28, 0x40
NOT_READY, UNIT_ATTENTION, DATA_PROTECT, ABORTED_COMMAND = 0x2, 0x6, 0x7, 0xB
ALUA_STATES = (0x040A, 0x040B, 0x040C)
# The CDB, the data to write, and the size to read.
Request = tuple[bytes, bytes, int]
Response = tuple[int, int, int, bytes]


@dataclasses.dataclass(frozen=True)
class Identity:
    """How a host recognizes a disk."""

    wwn: str
    serial: str
    vendor: str
    product: str
    block_size: int
    physical_block_size: int


class Lost(Exception):
    """The login failed, or the connection ended."""


class IoError(qa.Failed):
    """An error that a host would pass on to its applications."""

    def __init__(self, what: str, status: int, key: int, code: int) -> None:
        super().__init__(f"{what} ended with status {status:#04x}, sense {key:02x}/{code >> 8:02x}/{code & 0xFF:02x}")
        self.key = key


def is_temporary(status: int, key: int, code: int) -> bool:
    """Whether a multipath driver repeats the command."""
    if status != CHECK_CONDITION:
        return status in (BUSY, TASK_SET_FULL, TASK_ABORTED)
    return key in (UNIT_ATTENTION, ABORTED_COMMAND) or (key == NOT_READY and code in ALUA_STATES)


class Session:
    """A process of qa/clients/session.c."""

    def __init__(self, portal: str, target: str, initiator: str, secret: str | None, *options: str) -> None:
        login = f"{CHAP_NAME}%{secret}@" if secret else ""
        argv = [qa.client("session"), f"iscsi://{login}{portal}/{target}/0", initiator, *options]
        self._process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        self._response()

    def execute(self, lun: int, cdb: bytes, data: bytes, size: int) -> tuple[int, int, int, bytes]:
        """The status, the sense key, the additional sense code and the data."""
        return self.execute_together(lun, [(cdb, data, size)])[0]

    def execute_together(self, lun: int, commands: list[Request]) -> list[Response]:
        """Has all commands in flight at once. Either none of them reads or none writes, or both pipes could fill up."""
        assert self._process.stdin
        with contextlib.suppress(BrokenPipeError):
            for tag, (cdb, data, size) in enumerate(commands):
                self._process.stdin.write(struct.pack("=5I16s", tag, lun, len(cdb), len(data), size, cdb) + data)
            self._process.stdin.flush()
        return [response for _, response in sorted(self._response() for _ in commands)]

    def _response(self) -> tuple[int, Response]:
        assert self._process.stdout
        header = self._process.stdout.read(20)
        if len(header) < 20:
            raise Lost(self.close())
        tag, status, key, code, size = struct.unpack("=5I", header)
        return tag, (status, key, code, self._process.stdout.read(size))

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def kill(self) -> None:
        """Makes a command that another thread is waiting for raise `Lost`."""
        self._process.kill()

    def abort(self) -> None:
        """Drops the connection without a logout."""
        self._process.kill()
        self._process.communicate()

    def close(self) -> str:
        """Logs out, and returns the error message if there is one."""
        return self._process.communicate()[1].decode(errors="replace").strip()


class Initiator:
    """One host at one target."""

    def __init__(self, portals: list[str], target: str, name: str) -> None:
        self.portals, self.target, self.name = portals, target, name
        self.secret: str | None = None
        # The WWN behind each LUN that it has seen since it logged in, including LUNs that are gone.
        self.known: dict[int, str] = {}
        self._sessions: dict[str, Session] = {}
        self._turn = 0
        self._lock = threading.Lock()

    def __str__(self) -> str:
        return f"host {self.name.rpartition('-')[2]} of target {self.target.rpartition('-')[2]}"

    @property
    def last_portal(self) -> str:
        """The path of the latest command."""
        return self.portals[self._turn % len(self.portals)]

    def may_log_in(self, secret: str | None) -> bool:
        """Whether a new session is accepted. An idle host then logs out by itself, so ask only for one that the model refuses or keeps logged in."""
        try:
            Session(self.portals[0], self.target, self.name, secret).close()
        except Lost:
            return False
        return True

    def is_logged_in(self) -> bool:
        return not all(session.has_ended() for session in self._sessions.values())

    def log_out(self) -> None:
        with self._lock:
            while self._sessions:
                self._sessions.popitem()[1].close()
            self.known.clear()

    def execute(self, what: str, lun: int, cdb: bytes, data: bytes = b"", size: int = 0) -> bytes:
        """Sends a command over the next path."""
        deadline = time.monotonic() + RETRY_S
        with self._lock:
            while True:
                self._turn += 1
                portal = self.last_portal
                try:
                    session = self._sessions.pop(portal, None) or Session(portal, self.target, self.name, self.secret)
                    status, key, code, received = session.execute(lun, cdb, data, size)
                    self._sessions[portal] = session
                    if status == GOOD:
                        return received
                    error = IoError(f"{what} of {self} on LUN {lun} at {portal}", status, key, code)
                    if not is_temporary(status, key, code):
                        raise error
                    why = str(error)
                except Lost as lost:
                    why = f"{portal}: {lost}"
                qa.require(time.monotonic() < deadline, f"{what} of {self} did not succeed on any path: {why}")
                time.sleep(RETRY_PAUSE_S)

    def execute_together(self, what: str, lun: int, commands: list[Request]) -> list[bytes]:
        """Sends commands at once over the last path, if that has a session, and repeats singly those that it may repeat."""
        responses: list[Response] = [(BUSY, 0, 0, b"")] * len(commands)
        with self._lock, contextlib.suppress(Lost):
            if session := self._sessions.pop(self.last_portal, None):
                responses = session.execute_together(lun, commands)
                self._sessions[self.last_portal] = session
        for status, key, code, _ in responses:
            if status != GOOD and not is_temporary(status, key, code):
                raise IoError(f"{what} of {self} on LUN {lun}", status, key, code)
        return [data if status == GOOD else self.execute(what, lun, *command) for command, (status, _, _, data) in zip(commands, responses, strict=True)]

    def read_stream(self, lun: int, block_size: int, offsets: range) -> bytes:
        """Reads a range with adjacent commands, which are in flight together."""
        return b"".join(self.execute_together("READ", lun, [(_cdb(0x88, 0, block_size, at, offsets.step), b"", offsets.step) for at in offsets]))

    def write_stream(self, lun: int, block_size: int, offset: int, parts: list[bytes]) -> None:
        """Writes parts of one size with adjacent commands, which are in flight together."""
        self.execute_together("WRITE", lun, [(_cdb(0x8A, 0, block_size, offset + n * len(it), len(it)), it, 0) for n, it in enumerate(parts)])

    def scan(self) -> dict[int, str]:
        """The WWN of each LUN."""
        listed = self.execute("REPORT LUNS", 0, struct.pack(">B5xI2x", 0xA0, 4096), size=4096)
        entries = listed[8 : 8 + int.from_bytes(listed[:4], "big")]
        found = {lun: self.wwn(lun) for lun in (int.from_bytes(entries[at : at + 2], "big") & 0x3FFF for at in range(0, len(entries), 8))}
        return {lun: wwn for lun, wwn in found.items() if wwn}

    def wwn(self, lun: int) -> str:
        """Empty if there is no disk at this LUN."""
        if self._inquiry(lun, None)[0] != 0:
            return ""
        designators, names = self._inquiry(lun, 0x83)[4:], []
        while designators:
            if designators[1] & 0x3F == 0x03:
                names.append(designators[4 : 4 + designators[3]].hex())
            designators = designators[4 + designators[3] :]
        # A disk from tgt has two NAA designators. Linux takes the longer one.
        return max(names, key=len)

    def _inquiry(self, lun: int, page: int | None) -> bytes:
        return self.execute("INQUIRY", lun, struct.pack(">BBBHx", 0x12, page is not None, page or 0, 1024), size=1024)

    def capacity(self, lun: int) -> tuple[int, int, int]:
        """The size, the block size and the physical block size, in bytes."""
        last, block_size, exponent = struct.unpack(">QIxB", self.execute("READ CAPACITY", lun, struct.pack(">BB8xI2x", 0x9E, 0x10, 32), size=32)[:14])
        return (last + 1) * block_size, block_size, block_size << (exponent & 0xF)

    def identity(self, lun: int) -> Identity:
        standard, serial = self._inquiry(lun, None), self._inquiry(lun, 0x80)[4:]
        serial_text, vendor, product = (text.decode().strip("\0 ") for text in (serial, standard[8:16], standard[16:32]))
        return Identity(self.wwn(lun), serial_text, vendor, product, *self.capacity(lun)[1:])

    def read(self, lun: int, block_size: int, offset: int, size: int) -> bytes:
        parts = ((at, min(CHUNK, offset + size - at)) for at in range(offset, offset + size, CHUNK))
        return b"".join(self.execute("READ", lun, _cdb(0x88, 0, block_size, at, length), size=length) for at, length in parts)

    def write(self, lun: int, block_size: int, offset: int, data: bytes) -> None:
        for at in range(0, len(data), CHUNK):
            part = data[at : at + CHUNK]
            self.execute("WRITE", lun, _cdb(0x8A, 0, block_size, offset + at, len(part)), part)

    def discard(self, lun: int, block_size: int, offset: int, size: int) -> None:
        self.execute("WRITE SAME", lun, _cdb(0x93, 0x08, block_size, offset, size), bytes(block_size))


def _cdb(opcode: int, flags: int, block_size: int, offset: int, size: int) -> bytes:
    return struct.pack(">BBQI2x", opcode, flags, offset // block_size, size // block_size)
