"""The disks of the offload rows: an image behind lusd or tgt, or in librbd alone, with one command at a time."""

import contextlib
import os
import pathlib
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import cdbs
import clusters
import nvme_host
import qa
from bench import sides
from initiator import Initiator, Session

BLOCK = 512
# Without this option, librbd would ignore the discards of less than 64 KiB, which lusd executes.
LIBRBD = {**sides.LIBRBD, "rbd_skip_partial_discard": "false"}
# An offset and a length in bytes.
Extent = tuple[int, int]
_SURE = "--yes-i-really-mean-it"
_NVME_COPY = 0x19
_NVME_WRITE_BYTES, _NVME_READ_BYTES = 128 << 10, qa.MIB


class Disk:
    """A side's access to one image. A command that the side lacks is None."""

    # The process that serves the commands.
    pid: int
    copy: Callable[[int, int, int], None] | None = None
    compare_and_write: Callable[[int, bytes, bytes], None] | None = None

    def read(self, offset: int, size: int) -> bytes:
        raise NotImplementedError

    def write(self, offset: int, data: bytes) -> None:
        raise NotImplementedError

    def unmap(self, extents: Sequence[Extent]) -> None:
        raise NotImplementedError

    def write_same(self, offset: int, size: int, block: bytes) -> None:
        raise NotImplementedError


class ScsiDisk(Disk):
    """COMPARE AND WRITE comes from a second host, so that it can be sent during another command."""

    def __init__(self, stack: contextlib.ExitStack, pid: int, url: str, has_copy: bool, name: str = "offload") -> None:
        portal, target, lun = url.split("/")[2:]
        self.pid, self._lun = pid, int(lun)
        self._host, self._other = (Initiator([portal], target, f"{qa.IQN}:{name}-{number}") for number in (1, 2))
        for host in (self._host, self._other):
            stack.callback(host.log_out)
            host.capacity(self._lun)
        self._wwn = self._host.wwn(self._lun)
        self.copy = self._copy if has_copy else None
        self.compare_and_write = self._compare_and_write

    def visit(self, number: int) -> None:
        """Another host logs in and out."""
        Session(self._host.portals[0], self._host.target, f"{qa.IQN}:visitor-{number}", None).close()

    def _execute(self, host: Initiator, name: str, opcode: int, extent: Extent, data: bytes = b"", size: int = 0) -> bytes:
        return host.execute(name, self._lun, struct.pack(">BxQI2x", opcode, extent[0] // BLOCK, extent[1] // BLOCK), data, size)

    def read(self, offset: int, size: int) -> bytes:
        return self._execute(self._host, "READ", 0x88, (offset, size), size=size)

    def write(self, offset: int, data: bytes) -> None:
        self._execute(self._host, "WRITE", 0x8A, (offset, len(data)), data)

    def unmap(self, extents: Sequence[Extent]) -> None:
        ranges = b"".join(struct.pack(">QI4x", offset // BLOCK, size // BLOCK) for offset, size in extents)
        self._host.execute("UNMAP", self._lun, struct.pack(">B6xHx", 0x42, 8 + len(ranges)), struct.pack(">HH4x", 6 + len(ranges), len(ranges)) + ranges)

    def write_same(self, offset: int, size: int, block: bytes) -> None:
        self._execute(self._host, "WRITE SAME", 0x93, (offset, size), block)

    def _copy(self, source: int, destination: int, size: int) -> None:
        self._host.execute("EXTENDED COPY", self._lun, *cdbs.copy([self._wwn] * 2, size // BLOCK, source // BLOCK, destination // BLOCK))

    def _compare_and_write(self, offset: int, old: bytes, new: bytes) -> None:
        self._execute(self._other, "COMPARE AND WRITE", 0x89, (offset, len(old)), old + new)


class NvmeDisk(Disk):
    """The host cuts reads and writes into small commands, so only its other commands are measured."""

    def __init__(self, stack: contextlib.ExitStack, pid: int, portal: str, subsystem: str) -> None:
        self.pid, self.copy = pid, self._copy
        qa.await_true("the NVMe port is open", lambda: qa.port_answers(portal), nvme_host.TIMEOUT_S)
        self._controller = nvme_host.Controller(portal, subsystem, nvme_host.Host(f"{subsystem}-host"))
        stack.callback(self._controller.close)

    def _execute(self, opcode: int, dwords: tuple[int, ...], data: bytes = b"", size: int = 0) -> bytes:
        status, received = self._controller.execute(opcode, 1, dwords, data, size)
        if status:
            raise nvme_host.NvmeError(opcode, status)
        return received

    def read(self, offset: int, size: int) -> bytes:
        parts = ((at, min(_NVME_READ_BYTES, offset + size - at)) for at in range(offset, offset + size, _NVME_READ_BYTES))
        return b"".join(self._execute(nvme_host.READ, (at // BLOCK, 0, length // BLOCK - 1), size=length) for at, length in parts)

    def write(self, offset: int, data: bytes) -> None:
        for at in range(0, len(data), _NVME_WRITE_BYTES):
            part = data[at : at + _NVME_WRITE_BYTES]
            self._execute(nvme_host.WRITE, ((offset + at) // BLOCK, 0, len(part) // BLOCK - 1), part)

    def unmap(self, extents: Sequence[Extent]) -> None:
        self._execute(0x09, (len(extents) - 1, 4), b"".join(struct.pack("<4xIQ", size // BLOCK, offset // BLOCK) for offset, size in extents))

    def _copy(self, source: int, destination: int, size: int) -> None:
        self._execute(_NVME_COPY, (destination // BLOCK, 0, 0), struct.pack("<8xQH14x", source // BLOCK, size // BLOCK - 1))


class _LibrbdDisk(Disk):
    def __init__(self, stack: contextlib.ExitStack, conf: pathlib.Path, image: str) -> None:
        import rados
        import rbd

        pool, name = image.split("/")
        client = stack.enter_context(rados.Rados(conffile=str(conf), name="client.admin"))
        self.pid = os.getpid()
        self._image: Any = stack.enter_context(rbd.Image(stack.enter_context(client.open_ioctx(pool)), name))

    def read(self, offset: int, size: int) -> bytes:
        return bytes(self._image.read(offset, size))

    def write(self, offset: int, data: bytes) -> None:
        self._image.write(data, offset)

    def unmap(self, extents: Sequence[Extent]) -> None:
        for completion in [self._image.aio_discard(offset, size, lambda _: None) for offset, size in extents]:
            completion.wait_for_complete_and_cb()
            qa.require(completion.get_return_value() >= 0, f"a discard failed with {completion.get_return_value()}")


class _ThinTgt(sides.EqualTgt):
    """A tgt whose first LUN accepts UNMAP."""

    def start(self) -> None:
        super().start()
        self._admin("--mode", "logicalunit", "--op", "update", "--tid", "1", "--lun", "1", "--params", "thin_provisioning=1")


class Maker:
    """Makes the disks of one side."""

    def __init__(self, side: str, cluster: clusters.Cluster, folder: pathlib.Path, conf: pathlib.Path) -> None:
        self.side, self.cluster, self._folder, self._conf = side, cluster, folder, conf
        self._is_lusd = side.startswith("lusd")

    @contextlib.contextmanager
    def created(self, name: str, size: int, detects_zeroes: bool = False) -> Iterator[Disk]:
        """A new, empty disk. Only lusd detects zeroes."""
        image = f"rbd/qa-{name}-{self.side}"
        if self._is_lusd:
            self.cluster.lus("lu", "create", image, f"{size >> 20}M", *(["--detect-zeroes"] if detects_zeroes else []))
        else:
            self.cluster.rbd("create", image, "--size", f"{size >> 20}M")
        with self._attached(image) as disk:
            yield disk

    @contextlib.contextmanager
    def cloned(self, snapshot: str, object_size: str) -> Iterator[Disk]:
        """A new clone of a logical unit's snapshot."""
        image = f"rbd/qa-clone-{object_size}-{self.side}"
        if self._is_lusd:
            self.cluster.lus("lu", "clone", snapshot, image, "--object-size", object_size)
        else:
            layout = ("--object-size", object_size, "--stripe-unit", object_size, "--stripe-count", "1")
            self.cluster.rbd("clone", "--rbd-default-clone-format=2", snapshot, image, *layout)
        with self._attached(image) as disk:
            yield disk

    @contextlib.contextmanager
    def _attached(self, image: str) -> Iterator[Disk]:
        """Removes the image after the block."""
        with contextlib.ExitStack() as stack:
            if self._is_lusd:
                yield self._served(stack, image)
                return
            stack.callback(qa.await_true, f"{image} is removed", lambda: self.cluster.rbd("rm", "--no-progress", image, check=False).returncode == 0, 45, 1)
            if self.side == "librbd":
                yield _LibrbdDisk(stack, self._conf, image)
                return
            tgt = _ThinTgt(self._folder)
            lun = tgt.unit("--bstype", "rbd", "--backing-store", image, "--bsopts", f"conf={self._conf};id=admin")
            stack.callback(tgt.stop)
            tgt.start()
            yield ScsiDisk(stack, tgt.pid, tgt.url(lun), has_copy=False)

    def _served(self, stack: contextlib.ExitStack, image: str) -> Disk:
        (daemon,) = self.cluster.daemons()
        name = image.partition("/")[2].lower()
        target = qa.Target(self.cluster, f"{qa.IQN if self.side == 'lusd' else 'nqn.2026-11.io.lus.qa'}:{name}")
        self.cluster.lus("target", "create", target.iqn, "--open")
        stack.callback(target.remove)
        target.map(image, 1)
        qa.await_true(f"{image} is served", lambda: any(lu["name"] == image and lu["state"] == "serving" for lu in self.cluster.lus_json("lu", "ls")), 60)
        if self.side == "lusd":
            return ScsiDisk(stack, daemon.pid, target.url(1, portal=daemon.portal), has_copy=True)
        self.cluster.lus("target", "copy", target.iqn, "on")
        return NvmeDisk(stack, daemon.pid, self.cluster.env["LUS_NVME_PORTALS"], target.iqn)


@contextlib.contextmanager
def snapshot_of(cluster: clusters.Cluster, folder: pathlib.Path, data: bytes) -> Iterator[str]:
    """The name of a snapshot that holds `data`, of a logical unit with objects of the default size."""
    image, file = "rbd/qa-offload-parent", folder / "parent"
    file.write_bytes(data)
    cluster.rbd("import", "--no-progress", str(file), image)
    cluster.lus("lu", "add", image)
    cluster.lus("lu", "snap", "create", image, "base")
    yield f"{image}@base"
    cluster.lus("lu", "snap", "rm", image, "base")
    cluster.lus("lu", "rm", image, _SURE)
