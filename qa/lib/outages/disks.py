"""The kinds of disk. Each disk of LUS has a twin, an image of the same kind that QEMU opens through librbd."""

import pathlib
import tempfile

from outages.nodes import CODED, Nodes

MIB = 1 << 20
# A disk has this many regions, which lie in different objects at every object size.
REGIONS, REGION = 8, 32 * MIB
SIZE = REGIONS * REGION
# The load uses this many extents at the start of each region, one in each MiB.
EXTENTS = 17
PARENT = "rbd/parent"
OPTIONS = {"small-objects": "--object-size 1M", "large-objects": "--object-size 32M", "coded": f"--data-pool {CODED}"}
IOPS = 500


def initial(kind: str, offset: int, size: int) -> bytes:
    """The data of an extent that has not been written yet."""
    return (f"parent {offset}".encode() if kind == "clone" else b"").ljust(size, b"\0")


async def create_parent(nodes: Nodes) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = pathlib.Path(folder) / "parent"
        with path.open("wb") as file:
            file.truncate(SIZE)
            for offset in (region * REGION + extent * MIB for region in range(REGIONS) for extent in range(EXTENTS)):
                file.seek(offset)
                file.write(initial("clone", offset, 4096))
        await nodes.run(f"rbd import --no-progress {path} {PARENT}")
    await nodes.run(f"rbd snap create --no-progress {PARENT}@base")


async def create(nodes: Nodes, kind: str, disk: str, twin: str) -> None:
    for image in (disk, twin):
        verb = f"clone --rbd-default-clone-format 2 {PARENT}@base" if kind == "clone" else f"create --size {SIZE}B {OPTIONS.get(kind, '')}"
        await nodes.run(f"rbd {verb} {image}")
        if kind == "limited":
            await nodes.run(f"rbd config image set {image} rbd_qos_bps_limit {40 * MIB}")
    await nodes.run(f"lus lu add {disk}")
    if kind == "limited":
        await nodes.run(f"lus lu limit {disk} --iops {IOPS}")
        await nodes.run(f"rbd config image set {twin} rbd_qos_iops_limit {IOPS}")
