"""A host that reads, writes and discards on all its disks while the steps run."""

import random
import threading

import qa
from admin_model.model import Disk, difference, stamp
from initiator import Initiator

PAUSE_S = 0.03
# Each disk is written in one of four interleaved sets of stripes. A clone so keeps reading most of its data from its parents.
STRIPE, STRIPE_SETS = 64 << 10, 4


class Writer:
    def __init__(self, host: Initiator, seed: int) -> None:
        self._host = host
        self._random = random.Random(seed)
        # Held during each operation. Whoever holds it sees the model and the disks agree.
        self.lock = threading.RLock()
        self.mounted: dict[Disk, int] = {}
        self.failure: BaseException | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def unmount(self, disk: Disk) -> None:
        """Leaves a disk alone until the end of the step."""
        with self.lock:
            self.mounted.pop(disk, None)

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        count = 0
        while not self._stop.wait(PAUSE_S):
            with self.lock:
                if not self.mounted:
                    continue
                disk, lun = self._random.choice(list(self.mounted.items()))
                count += 1
                try:
                    self._operate(disk, lun, count)
                except Exception as error:
                    self.failure = qa.Failed(f"{disk.name} under load: {error}") if isinstance(error, qa.Failed) else error
                    return

    def _operate(self, disk: Disk, lun: int, count: int) -> None:
        block, draw = disk.block_size, self._random
        stripe = draw.randrange(sum(disk.key.encode()) % STRIPE_SETS, len(disk.data) // STRIPE, STRIPE_SETS) * STRIPE
        start = draw.randrange(0, STRIPE, draw.choice((block, 16 << 10)))
        offset, size = stripe + start, min(STRIPE - start, draw.choice((block, 4 << 10, 16 << 10, 40 << 10)))
        kind = "read" if disk.read_only else draw.choices(("write", "zeroes", "discard", "read"), (6, 1, 1, 3))[0]
        if kind == "write":
            data = stamp(f"{disk} write {count}", offset, size)
            self._host.write(lun, block, offset, data)
            disk.write(offset, data)
        elif kind == "zeroes":
            # A whole stripe is large enough for zero detection.
            self._host.write(lun, block, stripe, bytes(STRIPE))
            disk.write(stripe, bytes(STRIPE))
        elif kind == "discard":
            self._host.discard(lun, block, offset, size)
            disk.write(offset, bytes(size))
        else:
            offset = draw.randrange(0, len(disk.data), STRIPE)
            found, expected = self._host.read(lun, block, offset, STRIPE), bytes(disk.data[offset : offset + STRIPE])
            if found != expected:
                raise qa.Failed(f"the range at byte {offset} {difference(found, expected)}")
