"""Orders the steps of a run in stages, and gives each one a share of the machine that follows from its measured CPU time."""

import dataclasses
import math
import os
import pathlib
from collections.abc import Mapping, Sequence

from schedule import Stage
from step_times import Times
from steps import Step


@dataclasses.dataclass(frozen=True)
class Rule:
    """How a stage fills the machine. These figures are choices, not measurements."""

    # Cores of a step that has no measurement.
    assumed: float
    # The fewest cores that a step counts for. Its mean hides bursts, such as the start of a cluster or the boot of a guest.
    least: float


# Builds have no rule: they assert nothing about time, and may saturate the machine.
RULES = {Stage.CHECKS: Rule(assumed=0.5, least=0.3), Stage.GUESTS: Rule(assumed=1.0, least=0.8)}
# Bounds memory and disk space on a machine with many cores.
STEPS_MAX = 8


def real_cores(quota: pathlib.Path = pathlib.Path("/sys/fs/cgroup/cpu.max")) -> int:
    """The cores that this process may use. A container sees all of the machine's, even if its CPU quota is lower."""
    cores = len(os.sched_getaffinity(0))
    try:
        allowed, period = map(int, quota.read_text().split())
    except (OSError, ValueError):
        return cores
    return max(1, min(cores, allowed // period))


def cores_of(step: Step, measured: Mapping[str, Times]) -> float:
    rule = RULES[step.stage]
    return max(measured[step.name].cores if step.name in measured else rule.assumed, rule.least, step.cores_min)


def arrange(steps: Sequence[Step], measured: Mapping[str, Times], cores: int) -> list[Step]:
    """The steps in the order of their start. Long steps come first, so that a stage does not end by waiting for one."""
    chained = {name for step in steps for name in step.after}

    def turn(step: Step) -> tuple[Stage, bool, float]:
        # The users of a shared cluster are a chain too. A chain is long as a whole, and keeps its order.
        is_free = step.beside and step.stage in RULES and not (step.cluster or step.after or step.name in chained)
        return step.stage, not step.beside, -(measured[step.name].seconds if is_free and step.name in measured else math.inf)

    def share(step: Step) -> float:
        if step.stage not in RULES:
            return step.share
        return min(1.0, max(cores_of(step, measured) / cores, 1 / STEPS_MAX))

    return [dataclasses.replace(step, share=share(step)) for step in sorted(steps, key=turn)]


def describe(step: Step, measured: Mapping[str, Times]) -> list[str]:
    """A row for `tools/check --plan`."""
    if step.background or not step.beside:
        admitted = "at the lowest priority" if step.background else "alone"
    else:
        admitted = f"as {cores_of(step, measured):.2f} cores" if step.stage in RULES else "beside other builds"
    times = measured.get(step.name)
    return [step.stage.name.lower(), step.name, admitted, f"{times.cpu_seconds:.0f} s of CPU in {times.seconds:.0f} s" if times else "no"]
