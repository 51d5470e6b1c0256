"""The host of one disk. It retries on the next path until the site is lost."""

import struct
import threading
import time

import initiator
import qa
from second_site.oracle import model

TARGET = f"{qa.IQN}:site-oracle"
_PAUSE_S = 0.3
_HUNG_S = 240


class SiteLost(Exception):
    """Ends the threads that use the first site."""


class Host:
    def __init__(self, portals: list[str], lun: int, lost: threading.Event) -> None:
        self._portals, self._lun, self._lost, self._turn = portals, lun, lost, lun
        self._session: initiator.Session | None = None

    def _execute(self, what: str, cdb: bytes, data: bytes = b"", size: int = 0) -> bytes:
        deadline = time.monotonic() + _HUNG_S
        while not self._lost.is_set():
            try:
                portal = self._portals[self._turn % len(self._portals)]
                self._session = self._session or initiator.Session(portal, TARGET, f"{TARGET}-{self._lun}", None)
                status, key, code, received = self._session.execute(self._lun, cdb, data, size)
                if status == initiator.GOOD:
                    return received
                if not initiator.is_temporary(status, key, code):
                    raise initiator.IoError(f"{what} on LUN {self._lun}", status, key, code)
                if key == initiator.UNIT_ATTENTION:
                    continue
            except initiator.Lost:
                self._session, self._turn = None, self._turn + 1
            qa.require(time.monotonic() < deadline, f"{what} on LUN {self._lun} has not succeeded within {_HUNG_S} s")
            self._lost.wait(_PAUSE_S)
        raise SiteLost

    def write(self, first: int, blocks: model.State) -> None:
        self._execute("WRITE", struct.pack(">BxQI2x", 0x8A, first, len(blocks)), model.encode(blocks))

    def unmap(self, first: int, count: int) -> None:
        self._execute("UNMAP", struct.pack(">B6xHx", 0x42, 24), struct.pack(">HH4xQI4x", 22, 16, first, count))

    def read(self) -> model.State | None:
        """The whole disk, or None while it is not ready or not mapped, or changes its size."""
        try:
            (last,) = struct.unpack_from(">Q", self._execute("READ CAPACITY", struct.pack(">BB8xI2x", 0x9E, 0x10, 32), size=32))
            return model.decode(self._execute("READ", struct.pack(">BxQI2x", 0x88, 0, last + 1), size=(last + 1) * model.BLOCK))
        except initiator.IoError:
            return None

    def abort(self) -> None:
        if session := self._session:
            session.kill()
