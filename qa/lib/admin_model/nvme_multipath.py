"""An NVMe/TCP host with one controller for each portal. Like Linux, it retries path errors on the next path."""

import contextlib
import dataclasses
import struct
import time
import uuid
from collections.abc import Callable

import qa
from initiator import RETRY_PAUSE_S, RETRY_S
from nvme_host import IDENTIFY, PATH_ERROR_TYPE, READ, WRITE, Controller, Host, NvmeError, Rejected

WRITE_PROTECTED = 0x20
# The host connects again when its controller has expired.
KATO_MS = 600_000
CHUNK = 128 << 10


class NvmeHost:
    """One host at one subsystem. `portals` looks up the daemons' addresses."""

    def __init__(self, portals: Callable[[], list[str]], subsystem: str, name: str) -> None:
        self._find_portals, self.subsystem, self.name = portals, subsystem, name
        # The UUID behind each namespace ID that the host has seen since it connected, including IDs that are gone.
        self.known: dict[int, str] = {}
        self._portals: list[str] = []
        self._controllers: dict[str, Controller] = {}
        self._turn = 0
        self._host = Host(name, kato_ms=KATO_MS)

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
        self._host = dataclasses.replace(self._host, id_suffix=self._host.id_suffix + "+")

    def use_tls_key(self, key: str) -> None:
        """Connects with this key from now on, or in plain text without one."""
        if key != self._host.tls_key:
            self.disconnect()
            self.skip_grace_period()
            self._host = dataclasses.replace(self._host, tls_key=key)

    def use_key(self, key: str) -> None:
        """Authenticates new connections with this DH-HMAC-CHAP key."""
        self._host = dataclasses.replace(self._host, key=key)

    def may_connect(self, tls_key: str) -> bool:
        """Whether any daemon accepts a new controller with this key, or in plain text. The host disconnects first."""
        self.disconnect()
        self.skip_grace_period()
        for portal in self._find_portals():
            with contextlib.suppress(OSError, Rejected, NvmeError):
                Controller(portal, self.subsystem, dataclasses.replace(self._host, tls_key=tls_key), scan=False).close()
                return True
        return False

    def has_access(self) -> bool:
        """Whether one of the existing controllers still answers."""
        for controller in self._controllers.values():
            with contextlib.suppress(OSError, NvmeError):
                return bool(controller.command(controller.admin, IDENTIFY, 0, (2,), length=4096))
        return False

    def _execute(self, opcode: int, nsid: int, dwords: tuple[int, ...], data: bytes = b"", size: int = 0) -> bytes:
        """Sends a command over the next path."""
        deadline = time.monotonic() + RETRY_S
        self._portals = self._portals or self._find_portals()
        while True:
            self._turn += 1
            portal = self.last_portal
            try:
                if portal not in self._controllers:
                    self._controllers[portal] = Controller(portal, self.subsystem, self._host, scan=False)
                controller = self._controllers[portal]
                queue = controller.admin if opcode == IDENTIFY else controller.io
                return controller.command(queue, opcode, nsid, dwords, data, size)
            except NvmeError as error:
                if error.status >> 8 != PATH_ERROR_TYPE:
                    raise
                why = str(error)
            except (OSError, Rejected) as lost:
                self._controllers.pop(portal, None)
                why = f"{portal}: {lost}"
            qa.require(time.monotonic() < deadline, f"a command of {self} did not succeed on any path: {why}")
            time.sleep(RETRY_PAUSE_S)

    def scan(self) -> dict[int, tuple[str, int, int]]:
        """The UUID, the size and the block size of each namespace."""
        found = {}
        for nsid in filter(None, struct.unpack("<1024I", self._execute(IDENTIFY, 0, (2,), size=4096))):
            page = self._execute(IDENTIFY, nsid, (), size=4096)
            block_size = 1 << page[130 + 4 * (page[26] & 0xF)]
            found[nsid] = (str(uuid.UUID(bytes=page[104:120])), int.from_bytes(page[:8], "little") * block_size, block_size)
        return found

    def read(self, nsid: int, block_size: int, size: int) -> bytes:
        parts = ((at, min(CHUNK, size - at)) for at in range(0, size, CHUNK))
        return b"".join(self._execute(READ, nsid, (at // block_size, 0, length // block_size - 1), size=length) for at, length in parts)

    def write(self, nsid: int, block_size: int, data: bytes) -> bool:
        """Writes to the start of a namespace. Returns False if the namespace is write protected."""
        try:
            self._execute(WRITE, nsid, (0, 0, len(data) // block_size - 1), data)
        except NvmeError as error:
            if error.status != WRITE_PROTECTED:
                raise
            return False
        return True
