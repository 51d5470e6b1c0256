"""A host that writes numbered blocks to one disk, one at a time, and can tell from which moment a copy of that disk is."""

import random
import struct
import threading
import time

import initiator
import qa

OBJECT, OBJECTS, BLOCK = 64 << 10, 96, 512
SIZE = OBJECT * OBJECTS
PAUSE_S = 0.2


class Writer:
    """Each write replaces the first block of one object with the number of that write."""

    def __init__(self, portal: str, target: str, lun: int, seed: int) -> None:
        self._session = initiator.Session(portal, target, f"{qa.IQN}:site-loss-{lun}", None)
        self._lun, self._random = lun, random.Random(seed)
        # The object and the start of each write, and the end of each completed one.
        self._objects: list[int] = []
        self._starts: list[float] = []
        self._ends: list[float] = []
        self._reach = 1
        self._lock, self._stop = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._trickle, daemon=True)
        self._thread.start()

    def _write(self, number: int) -> None:
        with self._lock:
            self._objects.append(number)
            self._starts.append(time.time())
            cdb, data = struct.pack(">BxIxHx", 0x2A, number * OBJECT // BLOCK, 1), struct.pack(">Q", len(self._objects)) * (BLOCK // 8)
            while (result := self._session.execute(self._lun, cdb, data, 0))[0] != initiator.GOOD:
                qa.require(result[1] in (initiator.UNIT_ATTENTION, initiator.NOT_READY), f"a write to LUN {self._lun} failed: {result[:3]}")
                time.sleep(PAUSE_S)
            self._ends.append(time.time())

    def _trickle(self) -> None:
        try:
            while not self._stop.wait(PAUSE_S):
                self._write(self._random.randrange(self._reach))
        except initiator.Lost:
            pass  # the site is lost

    def burst(self, objects: int) -> None:
        """Writes to the first `objects` objects, which the steady load then uses too."""
        self._reach = objects
        for number in reversed(range(objects)):
            self._write(number)

    def stop(self, at_once: bool = False) -> None:
        self._stop.set()
        if at_once:
            self._session.kill()
        self._thread.join()
        self._session.abort()

    def moment_of(self, data: bytes) -> tuple[float, float] | None:
        """The times between which the disk may have had `data`, or None if it never had."""
        found = [struct.unpack_from(">Q", data, at)[0] for at in range(0, SIZE, OBJECT)]
        count, expected = max(found), bytearray(SIZE)
        for write, number in enumerate(self._objects[:count], 1):
            expected[number * OBJECT : number * OBJECT + BLOCK] = struct.pack(">Q", write) * (BLOCK // 8)
        if data != expected:
            return None
        return (self._starts[count - 1] if count else 0, self._ends[count] if count < len(self._ends) else float("inf"))
