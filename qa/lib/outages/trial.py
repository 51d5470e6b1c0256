"""Runs each load through LUS and through QEMU's RBD driver in the same outage, and compares the two sides."""

import asyncio
import contextlib
import dataclasses
import signal
import sys
from collections.abc import Mapping, Sequence

import qa
from outages import disks, events, hosts
from outages.hosts import Host, Setup
from outages.load import TIMED_OUT, WRONG_DATA, Side
from outages.nodes import SETTLE_S, Nodes
from outages.plan import Load, Trial

SURE = "--yes-i-really-mean-it"
# The loads run for this long before and after the outage.
MARGIN_S = 3
# An outage that has paused no load on librbd for this long has tested nothing. Only a lost quorum pauses no I/O.
STALL_MIN_S = 10


@dataclasses.dataclass(frozen=True)
class Pair:
    setup: Setup
    lus: Side
    librbd: Side
    outlasts_host: bool

    @property
    def fails(self) -> bool:
        errors = [error for error in self.lus.errors if not (self.outlasts_host and error.endswith(TIMED_OUT))]
        return WRONG_DATA in errors or bool(errors and not self.librbd.errors)


async def _create(nodes: Nodes, name: str, load: Load, host: Host) -> Setup:
    names = [f"rbd/{name}-{number}" for number in range(int(load.luns))]
    setup = Setup(nodes, load, f"{host.target_prefix}:{name}", names, [f"{disk}-twin" for disk in names])
    await nodes.run(f"lus target create {setup.target} --open")
    for lun, disk, twin in zip(setup.luns, setup.disks, setup.twins, strict=True):
        await disks.create(nodes, load.disk, disk, twin)
        await nodes.run(f"lus lu move {disk} {load.owner}")
        await nodes.run(f"lus lun map {setup.target} {disk} --lun {lun}")
    return setup


async def _remove(setup: Setup) -> None:
    await setup.nodes.run(f"lus target rm {setup.target} {SURE}")
    for disk, twin in zip(setup.disks, setup.twins, strict=True):
        await setup.nodes.run(f"lus lu rm {disk} {SURE}")
        # A QEMU that had to be killed still watches its image for a while.
        await asyncio.wait_for(setup.nodes.insist(f"rbd rm --no-progress {twin}"), SETTLE_S)


async def _go_through_outage(nodes: Nodes, trial: Trial, pairs: Sequence[Pair]) -> None:
    sides = [side for pair in pairs for side in (pair.lus, pair.librbd)]
    await asyncio.wait_for(asyncio.gather(*(side.start() for side in sides)), SETTLE_S)
    if trial.meanwhile == "start":
        await nodes.stop(signal.SIGTERM, events.subject(trial))
    await asyncio.sleep(MARGIN_S)
    async with events.outage(nodes, trial.outage):
        qa.say("    the outage begins")
        for side in sides:
            side.fill_window()
        lus, twins = [disk for pair in pairs for disk in pair.setup.disks], [twin for pair in pairs for twin in pair.setup.twins]
        meanwhile = asyncio.create_task(events.meanwhile(nodes, trial, lus, twins))
        await asyncio.sleep(trial.seconds)
    qa.say("    the outage ends")
    try:
        await asyncio.wait_for(meanwhile, SETTLE_S)
    except TimeoutError:
        raise qa.Failed(f"'{trial.meanwhile}' has not succeeded {SETTLE_S} s after the outage") from None
    nodes.start(events.subject(trial))
    await asyncio.sleep(MARGIN_S)
    await asyncio.gather(*(side.finish(SETTLE_S) for side in sides))


async def run(nodes: Nodes, name: str, trial: Trial, known: Mapping[str, Host]) -> list[Pair]:
    await nodes.place_map(trial.map_copy == "yes")
    setups = await asyncio.gather(*(_create(nodes, f"{name}-{number}", load, known[load.host]) for number, load in enumerate(trial.loads)))
    await nodes.settle({disk: setup.load.owner for setup in setups for disk in setup.disks})
    pairs = []
    async with contextlib.AsyncExitStack() as stack:
        for setup in setups:
            lus = Side(setup.load, await stack.enter_async_context(known[setup.load.host].attach(setup)))
            librbd = Side(setup.load, await stack.enter_async_context(hosts.qemu_rbd(setup)))
            stack.callback(lus.cancel)
            stack.callback(librbd.cancel)
            pairs.append(Pair(setup, lus, librbd, outlasts_host=trial.seconds >= known[setup.load.host].patience_s))
        await _go_through_outage(nodes, trial, pairs)
    for pair in pairs:
        notes = "".join(f"\n{'':26}{count} x {note}" for note, count in pair.setup.notes.most_common(6))
        qa.say(f"    {pair.setup.load}{': FAILS' if pair.fails else ''}\n{'':18}librbd: {pair.librbd}\n{'':18}LUS:    {pair.lus}{notes}")
    stalled_s = max(pair.librbd.longest_s for pair in pairs)
    qa.require(trial.outage == "no-quorum" or stalled_s > min(STALL_MIN_S, trial.seconds / 2), f"the outage paused librbd for only {stalled_s:.1f} s")
    return pairs


async def _run_all(nodes: Nodes, trials: Sequence[Trial], known: Mapping[str, Host]) -> None:
    await nodes.prepare()
    if any(load.disk == "clone" for trial in trials for load in trial.loads):
        await disks.create_parent(nodes)
    failed = []
    async with nodes.supervised():
        for number, trial in enumerate(trials, 1):
            qa.say(f"{number} of {len(trials)}: {trial}")
            pairs = await run(nodes, f"t{number}", trial, known)
            failed += [f"\n    {sys.argv[0]} {trial} {pair.setup.load}" for pair in pairs if pair.fails]
            if number < len(trials):
                await asyncio.gather(*(_remove(pair.setup) for pair in pairs))
    qa.require(not failed, f"hosts on LUS got errors, and hosts on librbd did not. To repeat one of these combinations:{''.join(failed)}")


def run_all(name: str, trials: Sequence[Trial], known: Mapping[str, Host]) -> None:
    """Runs all trials on one cluster, also after one has failed."""
    with Nodes.private(name) as nodes:
        asyncio.run(_run_all(nodes, trials, known))
