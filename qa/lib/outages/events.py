"""The outages, and what happens meanwhile. plan.py describes each."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Sequence

import qa
from outages.nodes import CODED, SETTLE_S, Nodes
from outages.plan import Trial

NODE_A = ("mon.a", "osd.0", "lus.a")
# By then the daemons have noticed the stall, and Ceph has not yet marked a silent OSD down.
MEANWHILE_AFTER_S = 6


@contextlib.asynccontextmanager
async def _silent(nodes: Nodes, *names: str) -> AsyncIterator[None]:
    nodes.send(signal.SIGSTOP, *names)
    try:
        yield
    finally:
        nodes.send(signal.SIGCONT, *names)


@contextlib.asynccontextmanager
async def _lost_node(nodes: Nodes) -> AsyncIterator[None]:
    # The cut comes first, so that no TCP reset tells the other nodes.
    nodes.bed.network.cut("a", "both")
    await nodes.stop(signal.SIGKILL, *NODE_A)
    yield
    nodes.bed.network.heal("a")
    nodes.start(*NODE_A)


@contextlib.asynccontextmanager
async def _between(nodes: Nodes, begin: Sequence[str], end: Sequence[str]) -> AsyncIterator[None]:
    await nodes.ceph(*begin)
    yield
    await nodes.ceph(*end)


@contextlib.asynccontextmanager
async def _full(nodes: Nodes) -> AsyncIterator[None]:
    async def is_full() -> bool:
        return any("full_quota" in pool["flags_names"] for pool in await nodes.query("ceph osd pool ls detail"))

    quotas = [[f"osd pool set-quota {pool} max_bytes {size}" for pool in (CODED, "rbd")] for size in (1, 0)]
    async with _between(nodes, *quotas):
        async with asyncio.timeout(SETTLE_S):
            while not await is_full():
                await asyncio.sleep(1)
        yield


def outage(nodes: Nodes, name: str) -> contextlib.AbstractAsyncContextManager[None]:
    """The outage lasts for the length of the block."""
    match name:
        case "silent-osd":
            return _silent(nodes, "osd.0")
        case "lost-node":
            return _lost_node(nodes)
        case "pause":
            return _between(nodes, ["osd pause"], ["osd unpause"])
        case "min-size":
            return _between(nodes, ["osd set noup", "osd down 0 1"], ["osd unset noup"])
        case "no-quorum":
            return _silent(nodes, "mon.a", "mon.b")
        case "full":
            return _full(nodes)
    raise qa.Failed(f"unknown outage {name}")


def subject(trial: Trial) -> str:
    """The daemon that starts, restarts or is killed."""
    return "lus.b" if trial.outage == "lost-node" else "lus.a"


async def meanwhile(nodes: Nodes, trial: Trial, disks: Sequence[str], twins: Sequence[str]) -> None:
    """Begins during the outage. Commands that need Ceph end after it."""
    await asyncio.sleep(min(MEANWHILE_AFTER_S, trial.seconds / 2))
    if trial.meanwhile in ("restart", "kill"):
        await nodes.stop(signal.SIGTERM if trial.meanwhile == "restart" else signal.SIGKILL, subject(trial))
    if trial.meanwhile in ("start", "restart"):
        nodes.start(subject(trial))

    async def limit(image: str) -> None:
        if trial.meanwhile == "settings":
            await nodes.insist(f"rbd config image set {image} rbd_qos_bps_limit {80 << 20}")

    async def change(disk: str) -> None:
        if trial.meanwhile == "settings":
            await nodes.insist(f"lus lu limit {disk} --iops 800")
        await limit(disk)
        if trial.meanwhile in ("settings", "move"):
            await nodes.insist(f"lus lu move {disk} c")

    await asyncio.gather(*map(change, disks), *map(limit, twins))
