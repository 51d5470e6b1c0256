"""Decides which steps of tools/check run when."""

import enum
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import Protocol, TypeVar

# Three steps run at a time, unless admission.py gives them other shares. Most wait for clusters and timers more than they compute.
DEFAULT_SHARE = 1 / 3
_ROUNDING = 1e-6


class Stage(enum.IntEnum):
    """The stages of the release test. Each begins when the one before has ended. The smaller tiers have only one."""

    BUILDS = 1
    CHECKS = 2
    GUESTS = 3


class Scheduled(Protocol):
    """The part of a step that determines its turn."""

    name: str
    stage: Stage
    # False if the step must have the machine to itself.
    beside: bool
    # True for a step that only computes, at the lowest priority. It takes no share, and goes on beside steps that run alone.
    background: bool
    # The shares of the running steps add up to at most 1.
    share: float
    # Steps that must have ended first. Names that are not part of the run are ignored.
    after: tuple[str, ...]
    # Like `after`, but these steps must also pass.
    needs: tuple[str, ...]


S = TypeVar("S", bound=Scheduled)
R = TypeVar("R")


def next_step(steps: Sequence[Scheduled], running: set[int], ended: set[int]) -> int | None:
    """The index of a step that may start now.

    A step that waits for other steps or for room is overtaken, so that no core stays idle.
    A step that runs alone waits for all earlier steps, and holds back all later ones."""
    left = [(index, step) for index, step in enumerate(steps) if index not in ended]
    unfinished, stage = {step.name for _, step in left}, min((step.stage for _, step in left), default=None)
    left = [(index, step) for index, step in left if step.stage == stage]
    ready = {index for index, step in left if index not in running and unfinished.isdisjoint((*step.after, *step.needs))}
    for index, step in left:
        if step.background and index in ready:
            return index
    left = [(index, step) for index, step in left if not step.background]
    used = sum(step.share for index, step in left if index in running)
    for index, step in left:
        if not step.beside:
            return index if index in ready and index == left[0][0] else None
        if index in ready and used + step.share <= 1 + _ROUNDING:
            return index
    return None


def run(steps: Sequence[S], start: Callable[[int], R], interrupt: Callable[[], None]) -> Iterator[R]:
    """Calls `start` with the index of each step and yields the results as the steps end. After an exception, `interrupt` must end the running steps."""
    running: dict[Future[R], int] = {}
    ended: set[int] = set()
    with ThreadPoolExecutor(max(len(steps), 1)) as pool:
        try:
            while len(ended) < len(steps):
                while (index := next_step(steps, set(running.values()), ended)) is not None:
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
