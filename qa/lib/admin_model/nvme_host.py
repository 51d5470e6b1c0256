"""A minimal NVMe/TCP host with one controller for each portal. Like Linux, it retries path errors and answers events."""

import contextlib
import select
import socket
import struct
import time
import uuid
from collections.abc import Callable

import qa
from admin_model.initiator import RETRY_PAUSE_S, RETRY_S, Lost

CAPSULE_COMMAND, CAPSULE_RESPONSE, C2H_DATA = 4, 5, 7
WRITE, READ, IDENTIFY, EVENT_REQUEST, FABRICS = 0x01, 0x02, 0x06, 0x0C, 0x7F
WRITE_PROTECTED, PATH_ERROR_TYPE = 0x20, 3
COMMAND_ID, EVENT_ID = 1, 2
# The host sends no Keep Alive, and connects again when its controller has expired.
KATO_MS = 600_000
CHUNK = 128 << 10
# Values of the property CC.
ENABLE, SHUT_DOWN = 0x460001, 0x464001


class NvmeError(qa.Failed):
    def __init__(self, opcode: int, status: int) -> None:
        super().__init__(f"the NVMe command {opcode:#04x} ended with status {status:#05x}")
        self.status = status


def _receive(queue: socket.socket) -> bytes:
    pdu = b""
    while missing := (8 if len(pdu) < 8 else int.from_bytes(pdu[4:8], "little")) - len(pdu):
        if not (part := queue.recv(missing)):
            raise Lost("the connection ended")
        pdu += part
    return pdu


def _send(queue: socket.socket, opcode: int, nsid: int = 0, dwords: bytes = b"", data: bytes = b"", size: int = 0) -> None:
    command_id = EVENT_ID if opcode == EVENT_REQUEST else COMMAND_ID
    entry = struct.pack("<BBHI24xI3xB24s", opcode, 0x40, command_id, nsid, len(data) or size, 0x01 if data else 0x5A, dwords)
    queue.sendall(struct.pack("<4BI", CAPSULE_COMMAND, 0, 72, 72 if data else 0, 72 + len(data)) + entry + data)


class Controller:
    """An admin queue and one I/O queue."""

    def __init__(self, portal: str, subsystem: str, host: str, id_suffix: str = "") -> None:
        host_id = uuid.uuid5(uuid.NAMESPACE_DNS, host + id_suffix).bytes
        address, _, port = portal.rpartition(":")
        self._queues: list[socket.socket] = []
        controller_id = 0xFFFF
        for queue_id in (0, 1):
            queue = socket.create_connection((address.strip("[]"), int(port)), RETRY_S)
            self._queues.append(queue)
            queue.sendall(struct.pack("<4BI120x", 0, 0, 128, 0, 128))
            _receive(queue)
            names = struct.pack("<16sH238x256s256s256x", host_id, controller_id, subsystem.encode(), host.encode())
            try:
                result, _ = self.execute(queue_id, FABRICS, 1, struct.pack("<3H2xI", 0, queue_id, 31, 0 if queue_id else KATO_MS), names)
            except NvmeError as error:
                raise Lost(str(error)) from None
            if queue_id == 0:
                controller_id = result & 0xFFFF
                self._configure(ENABLE)
                _send(queue, EVENT_REQUEST)

    def _configure(self, value: int) -> None:
        self.execute(0, FABRICS, 0, struct.pack("<4xIQ", 0x14, value))

    def execute(self, queue_id: int, opcode: int, nsid: int, dwords: bytes, data: bytes = b"", size: int = 0) -> tuple[int, bytes]:
        """The result and the data."""
        _send(self._queues[queue_id], opcode, nsid, dwords, data, size)
        received = b""
        while ready := select.select(self._queues, [], [], RETRY_S)[0]:
            pdu = _receive(ready[0])
            if pdu[0] == C2H_DATA:
                received += pdu[pdu[3] :]
                continue
            qa.require(pdu[0] == CAPSULE_RESPONSE, f"unexpected PDU {pdu[:24].hex()}")
            result, command_id, status = struct.unpack("<8xI8xHH", pdu)
            if command_id == EVENT_ID:
                _send(self._queues[0], EVENT_REQUEST)
            elif status >> 1:
                raise NvmeError(opcode, status >> 1 & 0x7FF)
            else:
                return result, received
        raise Lost("no response")

    def abort(self) -> None:
        """Ends the connections without a shutdown. A command that another thread is waiting for raises `Lost`."""
        for queue in self._queues:
            with contextlib.suppress(OSError):
                queue.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with contextlib.suppress(OSError, Lost, NvmeError):
            self._configure(SHUT_DOWN)
        for queue in self._queues:
            queue.close()


class NvmeHost:
    """One host at one subsystem. `portals` looks up the daemons' addresses."""

    def __init__(self, portals: Callable[[], list[str]], subsystem: str, name: str) -> None:
        self._find_portals, self.subsystem, self.name = portals, subsystem, name
        # The UUID behind each namespace ID that the host has seen since it connected, including IDs that are gone.
        self.known: dict[int, str] = {}
        self._portals: list[str] = []
        self._controllers: dict[str, Controller] = {}
        self._turn = 0
        self._id_suffix = ""

    def __str__(self) -> str:
        return f"NVMe host {self.name.rpartition('-')[2]}"

    @property
    def last_portal(self) -> str:
        """The path of the latest command."""
        return self._portals[self._turn % len(self._portals)]

    def disconnect(self) -> None:
        while self._controllers:
            self._controllers.popitem()[1].close()
        self.known.clear()

    def skip_grace_period(self) -> None:
        """Takes a new host ID. After a loss of access, the daemons would make the old one wait a minute for its namespaces."""
        self._id_suffix += "+"

    def has_access(self) -> bool:
        """Whether one of the existing controllers still answers."""
        for controller in self._controllers.values():
            with contextlib.suppress(OSError, Lost, NvmeError):
                return bool(controller.execute(0, IDENTIFY, 0, b"\x02", size=4096))
        return False

    def _execute(self, queue_id: int, opcode: int, nsid: int, dwords: bytes, data: bytes = b"", size: int = 0) -> bytes:
        """Sends a command over the next path."""
        deadline = time.monotonic() + RETRY_S
        self._portals = self._portals or self._find_portals()
        while True:
            self._turn += 1
            portal = self.last_portal
            try:
                if portal not in self._controllers:
                    self._controllers[portal] = Controller(portal, self.subsystem, self.name, self._id_suffix)
                return self._controllers[portal].execute(queue_id, opcode, nsid, dwords, data, size)[1]
            except NvmeError as error:
                if error.status >> 8 != PATH_ERROR_TYPE:
                    raise
                why = str(error)
            except (OSError, Lost) as lost:
                self._controllers.pop(portal, None)
                why = f"{portal}: {lost}"
            qa.require(time.monotonic() < deadline, f"a command of {self} did not succeed on any path: {why}")
            time.sleep(RETRY_PAUSE_S)

    def scan(self) -> dict[int, tuple[str, int, int]]:
        """The UUID, the size and the block size of each namespace."""
        found = {}
        for nsid in filter(None, struct.unpack("<1024I", self._execute(0, IDENTIFY, 0, b"\x02", size=4096))):
            page = self._execute(0, IDENTIFY, nsid, b"", size=4096)
            block_size = 1 << page[130 + 4 * (page[26] & 0xF)]
            found[nsid] = (str(uuid.UUID(bytes=page[104:120])), int.from_bytes(page[:8], "little") * block_size, block_size)
        return found

    def read(self, nsid: int, block_size: int, size: int) -> bytes:
        parts = ((at, min(CHUNK, size - at)) for at in range(0, size, CHUNK))
        return b"".join(self._execute(1, READ, nsid, struct.pack("<QH", at // block_size, length // block_size - 1), size=length) for at, length in parts)

    def write(self, nsid: int, block_size: int, data: bytes) -> bool:
        """Writes to the start of a namespace. Returns False if the namespace is write protected."""
        try:
            self._execute(1, WRITE, nsid, struct.pack("<QH", 0, len(data) // block_size - 1), data)
        except NvmeError as error:
            if error.status != WRITE_PROTECTED:
                raise
            return False
        return True
