"""Decides which steps of tools/check run when."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import Protocol, TypeVar

# Steps that may run at the same time. Most of them wait for clusters and timers more than they compute.
LANES = 3
# The checks of --full wait even more, for timeouts and health reports.
LANES_FULL = 5
# CPU-bound steps that may run at the same time. With more of them on two cores, emulated machines miss their own timeouts.
LANES_CPU_BOUND = 2


class Scheduled(Protocol):
    """The part of a step that determines its turn."""

    name: str
    # False if the step must have the machine to itself.
    beside: bool
    # True for a step that only computes, at the lowest priority. It takes no lane, and goes on beside steps that run alone.
    background: bool
    # True for a step that keeps a core busy and has time limits, such as one with an emulated machine.
    cpu_bound: bool
    # Steps that must have ended first. Names that are not part of the run are ignored.
    after: tuple[str, ...]
    # Like `after`, but these steps must also pass.
    needs: tuple[str, ...]


S = TypeVar("S", bound=Scheduled)
R = TypeVar("R")


def next_step(steps: Sequence[Scheduled], running: set[int], ended: set[int], lanes: int = LANES) -> int | None:
    """The index of the first step that may start now. A step that runs alone waits for all earlier steps and holds back all later ones."""
    unfinished = {step.name for index, step in enumerate(steps) if index not in ended}
    background = {index for index, step in enumerate(steps) if step.background}
    for index in sorted(background - running - ended):
        if unfinished.isdisjoint((*steps[index].after, *steps[index].needs)):
            return index
    running, ended = running - background, ended | background
    is_cpu_full = sum(steps[index].cpu_bound for index in running) >= LANES_CPU_BOUND
    for index, step in enumerate(steps):
        if index in ended:
            continue
        if not step.beside:
            return index if not running and ended >= set(range(index)) else None
        has_lane = len(running) < lanes and not (step.cpu_bound and is_cpu_full)
        if index not in running and has_lane and unfinished.isdisjoint((*step.after, *step.needs)):
            return index
    return None


def run(steps: Sequence[S], start: Callable[[int], R], interrupt: Callable[[], None], lanes: int = LANES) -> Iterator[R]:
    """Calls `start` with the index of each step and yields the results as the steps end. After an exception, `interrupt` must end the running steps."""
    running: dict[Future[R], int] = {}
    ended: set[int] = set()
    with ThreadPoolExecutor(lanes + sum(step.background for step in steps)) as pool:
        try:
            while len(ended) < len(steps):
                while (index := next_step(steps, set(running.values()), ended, lanes)) is not None:
                    running[pool.submit(start, index)] = index
                if not running:
                    raise ValueError("the remaining steps wait for each other")
                for future in wait(running, return_when=FIRST_COMPLETED).done:
                    ended.add(running.pop(future))
                    yield future.result()
        except BaseException:
            interrupt()
            raise


def with_needs(steps: Sequence[S], wanted: Callable[[S], bool]) -> list[S]:
    """The wanted steps and the steps that they need, in their original order. A step only needs earlier steps."""
    names: set[str] = set()
    for step in reversed(steps):
        if wanted(step) or step.name in names:
            names |= {step.name, *step.needs}
    return [step for step in steps if step.name in names]
