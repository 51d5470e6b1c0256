"""A small NVMe/TCP host that sends one command at a time. Shares no code with the daemon, including its DH-HMAC-CHAP."""

import base64
import contextlib
import hashlib
import hmac
import os
import select
import socket
import struct
import time
from dataclasses import dataclass

import nvme_tls
import qa

FABRICS, IDENTIFY, EVENT_REQUEST = 0x7F, 0x06, 0x0C
WRITE, READ = 0x01, 0x02
CAPSULE_COMMAND, CAPSULE_RESPONSE, C2H_DATA = 4, 5, 7
# The offset of the property CC, and two of its values.
CC, ENABLE, SHUT_DOWN = 0x14, 0x460001, 0x464001
PATH_ERROR_TYPE = 3
TIMEOUT_S = 90
IO_DEPTH = 64
# The size and the constant X of each group in RFC 7919 appendix A.
GROUPS = {1: (2048, 560316), 2: (3072, 2625351), 3: (4096, 5736041), 4: (6144, 15705020), 5: (8192, 10965728)}
HASHES = {1: "sha256", 2: "sha384", 3: "sha512"}


class Rejected(Exception):
    """The controller did not accept the host."""


class NvmeError(qa.Failed):
    """A command completed with an error status."""

    def __init__(self, opcode: int, status: int) -> None:
        super().__init__(f"the NVMe command {opcode:#04x} ended with status {status:#05x}")
        self.status = status


@dataclass(frozen=True)
class Host:
    """A host's name, its keys as `DHHC-1:...`, and the only hash and group that it offers."""

    nqn: str
    key: str = ""
    controller_key: str = ""
    hash_id: int = 1
    group: int = 1
    # The host sends no Keep Alive, so an idle controller expires after this time.
    kato_ms: int = 120_000
    # Gives the same NQN another host ID.
    id_suffix: str = ""
    # With a key as `NVMeTLSkey-1:01:...`, the host connects with TLS.
    tls_key: str = ""

    @property
    def id(self) -> bytes:
        return hashlib.sha256((self.nqn + self.id_suffix).encode()).digest()[:16]


def prime(group: int) -> int:
    """Computes a group's prime from the digits of e, as RFC 7919 defines it."""
    bits, offset = GROUPS[group]
    e, term, n = 0, 1 << bits, 0
    while term:
        e, n = e + term, n + 1
        term //= n
    return (1 << bits) - (1 << bits - 64) + ((e >> 130) + offset << 64) - 1


def derive(key: str, nqn: str) -> bytes:
    _, hash_id, encoded, _ = key.split(":")
    secret = base64.b64decode(encoded)[:-4]
    return hmac.digest(secret, f"{nqn}NVMe-over-Fabrics".encode(), HASHES[int(hash_id)]) if int(hash_id) else secret


def capsule(command_id: int, opcode: int, nsid: int, dwords: tuple[int, ...] = (), data: bytes = b"", length: int = 0) -> bytes:
    """A command with `dwords` from dword 10 on, and either `data` in the capsule or a transfer of `length` bytes."""
    entry = struct.pack("<BBHI24xI3xB6I", opcode, 0x40, command_id, nsid, len(data) or length, 0x01 if data else 0x5A, *(*dwords, *[0] * 6)[:6])
    return struct.pack("<BBBBI", CAPSULE_COMMAND, 0, 72, 72 if data else 0, 72 + len(data)) + entry + data


class Queue:
    """A connected and authenticated queue: the admin queue, or the I/O queue of `admin`."""

    def __init__(self, portal: str, subsystem: str, host: Host, admin: "Queue | None" = None) -> None:
        address, _, port = portal.rpartition(":")
        if host.tls_key:
            self.socket = nvme_tls.connect(portal, host.tls_key, host.nqn, subsystem, TIMEOUT_S)
        else:
            self.socket = socket.create_connection((address.strip("[]"), int(port)), TIMEOUT_S)
        self._data = b""
        self.socket.sendall(struct.pack("<BBBBI120x", 0, 0, 128, 0, 128))
        self.max_data_pdu: int = struct.unpack_from("<I", self._read(128), 12)[0]
        data = struct.pack("<16sH238x256s256s256x", host.id, admin.controller if admin else 0xFFFF, subsystem.encode(), host.nqn.encode())
        status, result, _ = self.execute(FABRICS, 1, (1 << 16, IO_DEPTH, 0) if admin else (0, 31, host.kato_ms), data)
        if status:
            raise Rejected(f"Connect failed with status {status:#x}")
        self.controller: int = result & 0xFFFF
        self.authenticated = bool(result & 1 << 17)
        if self.authenticated:
            self._authenticate(subsystem, host)

    def _read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            part = self.socket.recv(count - len(data))
            if not part:
                raise ConnectionError("the controller closed the connection")
            data += part
        return data

    def send(self, opcode: int, nsid: int, dwords: tuple[int, ...] = (), data: bytes = b"", length: int = 0) -> None:
        self.socket.sendall(capsule(opcode, opcode, nsid, dwords, data, length))

    def receive(self) -> tuple[int, int, bytes]:
        """Returns the next completion's status type and code, its result, and the data."""
        return self.completion()[1:]

    def completion(self) -> tuple[int, int, int, bytes]:
        """Like `receive`, preceded by the command ID, which `send` sets to the opcode."""
        while True:
            kind, _, _, offset, length = struct.unpack("<BBBBI", self._read(8))
            body = self._read(length - 8)
            if kind == CAPSULE_RESPONSE:
                result, command_id, status = struct.unpack("<I8xHH", body)
                # An event can arrive between the data and the completion of another command.
                data, self._data = (b"", self._data) if command_id == EVENT_REQUEST else (self._data, b"")
                return command_id, status >> 1 & 0x7FF, result, data
            qa.require(kind == C2H_DATA, f"unexpected PDU of type {kind}")
            self._data += body[offset - 8 :]

    def execute(self, opcode: int, nsid: int, dwords: tuple[int, ...] = (), data: bytes = b"", length: int = 0) -> tuple[int, int, bytes]:
        self.send(opcode, nsid, dwords, data, length)
        return self.receive()

    def _authenticate(self, subsystem: str, host: Host) -> None:
        protocol, transaction, algorithm = 0xE9010100, 0x1234, HASHES[host.hash_id]

        def tell(kind: bytes, body: bytes) -> None:
            message = struct.pack("<2s2xH", kind, transaction) + body
            qa.require(self.execute(FABRICS, 5, (protocol, len(message)), message)[0] == 0, "Authentication Send failed")

        def ask(kind: bytes, body: bytes) -> bytes:
            tell(kind, body)
            answer = self.execute(FABRICS, 6, (protocol, 4096), length=4096)[2]
            if answer[:2] == b"\0\xf1":
                raise Rejected(f"authentication failed with explanation {answer[7]}")
            return answer

        if not host.key:
            raise Rejected("the controller requires authentication")
        challenge = ask(b"\0\0", struct.pack("<BBBxBBB29xB29x", 0, 1, 1, 1, 1, host.hash_id, host.group))
        size, width, sequence = struct.unpack_from("<B3xHI", challenge, 6)
        private, modulus = int.from_bytes(os.urandom(32), "big"), prime(host.group)
        shared = pow(int.from_bytes(challenge[16 + size :][:width], "big"), private, modulus).to_bytes(width, "big")

        def response(key: str, value: bytes, number: int, role: str, prover: str, verifier: str) -> bytes:
            augmented = hmac.digest(hashlib.new(algorithm, shared).digest(), value, algorithm)
            return hmac.digest(derive(key, prover), augmented + struct.pack("<IHx", number, transaction) + f"{role}{prover}\0{verifier}".encode(), algorithm)

        ours, public = os.urandom(size), pow(2, private, modulus).to_bytes(width, "big")
        proof = response(host.key, challenge[16:][:size], sequence, "HostHost", host.nqn, subsystem)
        success = ask(b"\1\2", struct.pack("<BxBxHI", size, bool(host.controller_key), width, 7) + proof + ours + public)
        if host.controller_key:
            qa.require(success[16:][:size] == response(host.controller_key, ours, 7, "Controller", subsystem, host.nqn), "the controller's response is wrong")
            tell(b"\1\4", bytes(10))


class Controller:
    """An enabled controller with one I/O queue.

    With `scan`, it subscribes to namespace and ANA changes, `identity` is its Identify Controller data, and
    `namespaces` has each id's descriptors."""

    def __init__(self, portal: str, subsystem: str, host: Host, scan: bool = True) -> None:
        self.admin = Queue(portal, subsystem, host)
        if status := self.admin.execute(FABRICS, 0, (0, CC, ENABLE))[0]:
            raise NvmeError(FABRICS, status)
        if scan:
            self.identity = self._identify(1, 0)
            self.namespaces = {nsid: self._identify(3, nsid) for nsid in struct.unpack("<1024I", self._identify(2, 0)) if nsid}
        self.io = Queue(portal, subsystem, host, self.admin)
        if scan:
            self.admin.execute(0x09, 0, (0x0B, 0x900))  # Set Features: report namespace and ANA changes.
        self.admin.send(EVENT_REQUEST, 0)

    def _identify(self, cns: int, nsid: int) -> bytes:
        return self.admin.execute(IDENTIFY, nsid, (cns,), length=4096)[2]

    def command(self, queue: Queue, opcode: int, nsid: int, dwords: tuple[int, ...] = (), data: bytes = b"", length: int = 0) -> bytes:
        """Sends a command once, and returns its data or raises `NvmeError`. Like Linux, renews its event request."""
        queue.send(opcode, nsid, dwords, data, length)
        while ready := select.select([self.admin.socket, self.io.socket], [], [], TIMEOUT_S)[0]:
            source = self.admin if self.admin.socket in ready else self.io
            command_id, status, _, received = source.completion()
            if source is self.admin and command_id == EVENT_REQUEST:
                self.admin.send(EVENT_REQUEST, 0)
            elif status:
                raise NvmeError(opcode, status)
            else:
                return received
        raise TimeoutError(f"no response within {TIMEOUT_S} s")

    def execute(self, opcode: int, nsid: int, dwords: tuple[int, ...] = (), data: bytes = b"", length: int = 0, retry_s: int = TIMEOUT_S) -> tuple[int, bytes]:
        """Runs an I/O command and returns its status and data. Like Linux, retries path errors."""
        deadline = time.monotonic() + retry_s
        while True:
            try:
                return 0, self.command(self.io, opcode, nsid, dwords, data, length)
            except NvmeError as error:
                if error.status >> 8 != PATH_ERROR_TYPE or time.monotonic() > deadline:
                    return error.status, b""

    def abort(self) -> None:
        """Ends the connections without a shutdown. A command that another thread waits for raises `OSError`."""
        for queue in (self.admin, self.io):
            with contextlib.suppress(OSError):
                queue.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Shuts the controller down, if it still responds, and closes the connections."""
        with self.admin.socket, self.io.socket, contextlib.suppress(OSError, NvmeError):
            self.command(self.admin, FABRICS, 0, (0, CC, SHUT_DOWN))
