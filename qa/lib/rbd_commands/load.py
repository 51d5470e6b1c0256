"""A verified load that keeps allocating objects, because most faults of librbd's maintenance are races with the object map."""

import concurrent.futures
import itertools
import random
import threading
import time

import qa
from rbd_commands.host import Abandoned, Lun
from rbd_commands.model import BLOCK, ZEROES, Model, pattern
from rbd_commands.row import OBJECT_BYTES

DEPTH = 4
# The pause of each thread between two commands, unless the load is eager.
PAUSE_S = 2.0


class Load:
    """Each thread has its own objects."""

    def __init__(self, lun: Lun, model: Model, objects: int, seed: str) -> None:
        self._lun, self._model, self._seed = lun, model, seed
        self._stopping, self._serials = threading.Event(), itertools.count()
        self._wakeup = threading.Event()
        self.changes = 0
        pool = concurrent.futures.ThreadPoolExecutor(DEPTH)
        self._threads = [pool.submit(self._run, range(first, objects, DEPTH)) for first in range(DEPTH)]
        pool.shutdown(wait=False)

    def set_eager(self, is_eager: bool) -> None:
        if is_eager:
            self._wakeup.set()
        else:
            self._wakeup.clear()

    def stop(self) -> None:
        """Waits for the commands in flight, and raises the first failure."""
        self._stopping.set()
        self._wakeup.set()
        concurrent.futures.wait(self._threads)
        for thread in self._threads:
            if (error := thread.exception()) and not isinstance(error, Abandoned):
                raise error

    def _run(self, objects: range) -> None:
        dice = random.Random(f"{self._seed} {objects.start}")
        # A part of the objects stays untouched, so that a clone still depends on its parent for them.
        fresh = dice.sample(objects, len(objects) * 2 // 3)
        used: list[int] = []
        while not self._stopping.is_set():
            verb = dice.choices(("allocate", "overwrite", "zero", "trim", "read"), (10, 1, 1, 2, 3))[0] if used else "allocate"
            within = dice.randrange(0, OBJECT_BYTES, BLOCK)
            data = pattern(f"write {next(self._serials)}")
            if verb == "read":
                self._read(dice.choice(objects) * OBJECT_BYTES)
            elif verb == "overwrite":
                self._change(dice.choice(used) * OBJECT_BYTES + within, data)
            elif verb == "zero":
                # An object that has only zeroes is work for `rbd sparsify`, and is written again soon.
                fresh.append(used.pop(dice.randrange(len(used))))
                self._change(fresh[-1] * OBJECT_BYTES, ZEROES * (OBJECT_BYTES // BLOCK))
            elif verb == "allocate" and fresh:
                used.append(fresh.pop())
                self._change(used[-1] * OBJECT_BYTES + within, data)
            else:
                fresh.insert(0, used.pop(dice.randrange(len(used))))
                self._change(fresh[0] * OBJECT_BYTES, bytes(OBJECT_BYTES), is_discard=True)
            self._wakeup.wait(dice.uniform(0, 2 * PAUSE_S))

    def _change(self, offset: int, data: bytes, is_discard: bool = False) -> None:
        versions = self._model.begin(offset, data, time.monotonic())
        if is_discard:
            self._lun.discard(offset, len(data))
        else:
            self._lun.write(offset, data)
        for version in versions:
            version.ended = time.monotonic()
        self.changes += 1

    def _read(self, offset: int) -> None:
        begun = time.monotonic()
        wrong = self._model.mismatch(offset, self._lun.read(offset, OBJECT_BYTES), begun, time.monotonic())
        qa.require(not wrong, f"in a read of the load, {wrong}")
