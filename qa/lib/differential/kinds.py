"""The kinds of image, and the commands that create them."""

import random
from dataclasses import dataclass

from differential.commands import OBJECT
from differential.site import Site

SIZE = 12 * OBJECT
NO_MAP = "--image-feature layering,exclusive-lock"
JOURNAL = f"{NO_MAP},object-map,fast-diff,journaling"
STRIPED = "--stripe-unit 64K --stripe-count 3"
# A migration alternates between these pools.
POOLS = ("rbd", "other")
CODED, COMPRESSED, NAMESPACE = "coded", "compressed", "tenant"


@dataclass(frozen=True)
class Kind:
    name: str
    # For `rbd create` or `rbd clone`.
    options: str = ""
    object_size: int = OBJECT
    data_pool: str = ""
    has_namespace: bool = False
    # The object size of each ancestor, oldest first.
    parents: tuple[int, ...] = ()
    # A name and a value for `rbd config image set`.
    config: str = ""
    detects_zeroes: bool = False
    has_invalid_map: bool = False
    # The mode for `rbd mirror image enable`.
    mirror: str = ""
    # The first snapshot changes how the daemon deallocates, so one kind never gets any.
    has_snapshots: bool = True


SHORT = (
    Kind("plain", has_snapshots=False, detects_zeroes=True),
    Kind("snapshots", detects_zeroes=True),
    Kind("no-map", NO_MAP),
    Kind("striped", STRIPED),
    Kind("journal", JOURNAL),
    Kind("clone", parents=(OBJECT,)),
    Kind("mirror", mirror="snapshot", detects_zeroes=True),
    Kind("mirror-striped", STRIPED, mirror="snapshot"),
)
ALL = (
    *SHORT,
    Kind("large-objects", object_size=8 * OBJECT),
    Kind("small-objects", object_size=OBJECT // 16, detects_zeroes=True),
    Kind("namespace", has_namespace=True),
    Kind("invalid-map", NO_MAP, has_invalid_map=True, detects_zeroes=True),
    Kind("limited", config=f"rbd_qos_write_bps_limit {500 << 20}"),
    Kind("compressed", data_pool=COMPRESSED),
    Kind("coded", data_pool=CODED, detects_zeroes=True),
    Kind("clone-chain", parents=(OBJECT // 4, 2 * OBJECT)),
    Kind("clone-no-map", NO_MAP, parents=(OBJECT,)),
    Kind("copy-on-read", parents=(OBJECT,), config="rbd_clone_copy_on_read true"),
    Kind("mirror-no-map", NO_MAP, mirror="snapshot"),
    Kind("mirror-coded", data_pool=CODED, mirror="snapshot"),
    Kind("mirror-journal", JOURNAL, mirror="journal"),
    Kind("clone-journal", f"{JOURNAL},deep-flatten", parents=(OBJECT,)),
    Kind("clone-striped", STRIPED, parents=(OBJECT,)),
    Kind("clone-coded", data_pool=CODED, parents=(OBJECT,)),
)


def pools_of(kinds: list[Kind]) -> list[str]:
    """The pools that tools/vstart has to add."""
    return sorted({POOLS[1], *(kind.data_pool for kind in kinds if kind.data_pool)})


async def prepare_pools(site: Site, kinds: list[Kind], is_optimized: bool) -> None:
    if any(kind.has_namespace for kind in kinds):
        for pool in POOLS:
            await site.run(f"rbd namespace create {pool}/{NAMESPACE}")
    if COMPRESSED in pools_of(kinds):
        await site.run(f"ceph osd pool set {COMPRESSED} compression_mode force")
    if CODED in pools_of(kinds):
        # The pool is replaced. The daemons' capabilities name it, and so stay valid.
        await site.run(f"ceph osd pool rm {CODED} {CODED} --yes-i-really-really-mean-it")
        await site.run("ceph osd erasure-code-profile set two-one k=2 m=1 crush-failure-domain=osd")
        for words in (f"create {CODED} 8 8 erasure two-one", f"set {CODED} allow_ec_overwrites true", f"application enable {CODED} rbd"):
            await site.run(f"ceph osd pool {words}")
        if is_optimized:
            await site.run(f"ceph osd pool set {CODED} allow_ec_optimizations true")


async def create_image(site: Site, kind: Kind, name: str) -> tuple[str, bytes]:
    """Returns the full name of the new image, and its content."""
    image = f"{POOLS[0]}/{NAMESPACE}/{name}" if kind.has_namespace else f"{POOLS[0]}/{name}"
    create, data = f"create --size {SIZE}B", bytes(SIZE)
    for generation, object_size in enumerate(kind.parents):
        parent = f"{image}-parent{generation}"
        if generation == 0:
            # Full objects, a short one, and absent ones.
            data = b"".join(random.Random(half).randbytes(SIZE * 5 // 16).ljust(SIZE // 2, b"\0") for half in range(2))
            await site.run(f"rbd import --object-size {object_size}B - {parent}", data)
        else:
            await site.run(f"rbd {create} {parent} --object-size {object_size}B")
        await site.run(f"rbd snap create {parent}@base")
        create = f"clone --rbd-default-clone-format 2 {parent}@base"
    await site.run(f"rbd {create} {image} --object-size {kind.object_size}B {kind.options} {data_pool_option(kind)}")
    if kind.config:
        await site.run(f"rbd config image set {image} {kind.config}")
    if kind.has_invalid_map:
        await site.run(f"rbd feature enable {image} object-map fast-diff")
    if kind.mirror:
        await site.run(f"rbd mirror image enable {image} {kind.mirror}")
    return image, data


def data_pool_option(kind: Kind) -> str:
    return f"--data-pool {kind.data_pool}" if kind.data_pool else ""
