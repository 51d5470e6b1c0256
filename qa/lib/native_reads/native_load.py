"""Hosts that read a disk while another host overwrites it. Each read must return the latest acknowledged write, or one that was in flight."""

import contextlib
import random
import struct
import threading
import time
from collections.abc import Callable, Iterator

import clusters
import native
import qa
from initiator import Initiator
from native import NATIVE, Counts
from native_reads import native_testbed as testbed
from native_reads.native_testbed import BLOCK, KIB, POLL_S, SETTLED_S, Disk

PAGE = 4 * KIB
OBJECT_BYTES = 128 * KIB
PAGES_PER_OBJECT = OBJECT_BYTES // PAGE
# Enough adjacent commands for the daemon to merge some.
STREAM_PAGES = 12
# Keeps the hosts from taking the CPU that the OSDs need for recovery.
PAUSE_S = 0.01
# A page's number and version, repeated throughout the page.
STAMP = struct.Struct("<QQ")


def _page(number: int, version: int) -> bytes:
    return STAMP.pack(number, version) * (PAGE // STAMP.size)


class Load:
    """One writer and several readers, each with its own session. The disk must have objects of `OBJECT_BYTES`, and the content of `fill`."""

    def __init__(self, disk: Disk, readers: int) -> None:
        self.disk = disk
        pages = len(disk.data) // PAGE
        self.objects = pages // PAGES_PER_OBJECT
        # Reads that the readers have completed.
        self.reads = 0
        self._issued, self._acknowledged = [0] * pages, [0] * pages
        self._last_written = 0
        self._failure: Exception | None = None
        self._stop = threading.Event()
        self._workers = [(self._write_one, disk.new_host()), *((self._read_one, disk.new_host()) for _ in range(readers))]

    @staticmethod
    def fill(disk: Disk) -> None:
        """Writes the first version of each page."""
        disk.host.write(disk.lun, BLOCK, 0, b"".join(_page(number, 0) for number in range(len(disk.data) // PAGE)))

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Runs the hosts for the duration of the block, and then compares the image with their writes."""
        threads = [threading.Thread(target=self._work, args=(*worker, seed), daemon=True) for seed, worker in enumerate(self._workers)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
        for thread in threads:
            thread.join()
        self.check()
        self.disk.data[:] = b"".join(_page(number, version) for number, version in enumerate(self._acknowledged))
        self.disk.compare_export()

    def check(self) -> None:
        """Raises the first failure of a host."""
        if self._failure:
            raise self._failure

    def await_true(self, what: str, condition: Callable[[], object], seconds: float = SETTLED_S, pause: float = POLL_S) -> None:
        """Waits like `qa.await_true`, but ends as soon as a host fails."""

        def checked() -> object:
            self.check()
            return condition()

        try:
            qa.await_true(what, checked, seconds, pause)
        except qa.Failed as failure:
            self.check()
            raise qa.Failed(f"{failure}; {testbed.diagnosis(self.disk.cluster)}") from None

    def await_reads(self, count: int) -> None:
        wanted = self.reads + count
        self.await_true(f"the hosts complete {count} reads", lambda: self.reads >= wanted)

    def await_native(self) -> None:
        """Waits until a scan of all objects, and so of all PGs, and the concurrent reads need librbd only for the latest writes."""
        reads, last = testbed.meter(self.disk.cluster), Counts()

        def is_native() -> bool:
            nonlocal last
            for number in range(self.objects):
                self.read(self.disk.host, number * PAGES_PER_OBJECT, 1)
            last = reads.sample()
            return last.keys() <= {NATIVE, "recent_write"} and last.total() >= self.objects and last[NATIVE] > self.objects // 2

        try:
            self.await_true("all reads are native", is_native, pause=0.3)
        except qa.Failed as failure:
            raise qa.Failed(f"{failure}; the last scan had {native.describe(last)}") from None

    def read(self, host: Initiator, first: int, count: int, is_stream: bool = False) -> None:
        """Reads and verifies `count` pages. A stream has a command for each of them."""
        oldest = self._acknowledged[first : first + count]
        lun, offsets = self.disk.lun, range(first * PAGE, (first + count) * PAGE, PAGE)
        data = host.read_stream(lun, BLOCK, offsets) if is_stream else host.read(lun, BLOCK, first * PAGE, count * PAGE)
        for index, number in enumerate(range(first, first + count)):
            page, newest = data[index * PAGE : (index + 1) * PAGE], self._issued[number]
            if not any(page == _page(number, version) for version in range(oldest[index], newest + 1)):
                raise qa.Failed(f"page {number} must have a version from {oldest[index]} to {newest}, but has the stamps {set(STAMP.iter_unpack(page))}")

    def _work(self, step: Callable[[Initiator, random.Random], None], host: Initiator, seed: int) -> None:
        rng = random.Random(seed)
        try:
            while not self._stop.is_set():
                step(host, rng)
                time.sleep(PAUSE_S)
        except Exception as failure:
            self._failure = self._failure or failure

    def _write_one(self, host: Initiator, rng: random.Random) -> None:
        number = rng.randrange(len(self._issued))
        pages = range(number, min(number + (STREAM_PAGES if rng.random() < 0.1 else 1), len(self._issued)))
        for page in pages:
            self._issued[page] += 1
        host.write_stream(self.disk.lun, BLOCK, number * PAGE, [_page(page, self._issued[page]) for page in pages])
        self._acknowledged[number : pages.stop], self._last_written = self._issued[number : pages.stop], pages[-1]

    def _read_one(self, host: Initiator, rng: random.Random) -> None:
        # A stale copy is most likely to lack the latest write.
        number = self._last_written if rng.random() < 0.5 else rng.randrange(len(self._issued))
        if rng.random() < 0.1:
            self.read(host, number - number % PAGES_PER_OBJECT, PAGES_PER_OBJECT)
        elif rng.random() < 0.1:
            self.read(host, max(0, number + 1 - STREAM_PAGES), STREAM_PAGES, is_stream=True)
        else:
            self.read(host, number, 1)
        self.reads += 1


@contextlib.contextmanager
def loaded_disk(cluster: clusters.Cluster, name: str, *options: str, objects: int, readers: int) -> Iterator[Load]:
    """A new disk under load, whose reads have become native."""
    with Disk.create(cluster, name, *options, size=objects * OBJECT_BYTES, object_size=f"{OBJECT_BYTES // KIB}K") as disk:
        Load.fill(disk)
        load = Load(disk, readers)
        with load.running():
            load.await_native()
            yield load
