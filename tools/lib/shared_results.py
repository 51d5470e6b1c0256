"""Lets the result of a step count in other tiers that have the same step."""

from collections.abc import Sequence
from typing import Any

from results import Result, Run
from steps import Step


def tries_of(step: Step, runs: Sequence[Run]) -> list[Result]:
    """The results of this step in `runs`, on any source, from the oldest to the newest."""
    cluster: Any = step.cluster
    found: list[Result] = []
    for run in runs:
        found += run.failures.get(step.name, [])
        # The stop of a shared cluster looks for crashes, so a pass is incomplete without it.
        if step.name in run.results and (cluster is None or run.has_passed(cluster.stop_step)):
            found.append(run.results[step.name])
    # A run also holds copies of the results that it has adopted.
    unique = {repr(result): result for result in found}.values()
    return sorted((result for result in unique if result.reduced == step.reduced), key=lambda result: result.ended)


def adopt(run: Run, steps: Sequence[Step], others: Sequence[Run]) -> None:
    """Gives `run` the newest valid result of each step, with the failed tries. Runs with another seed do not count."""
    runs = [run, *(other for other in others if other.path != run.path and other.seed == run.seed)]
    clusters: set[Any] = {step.cluster for step in steps if step.cluster}
    # Another run's clean stop says nothing about crashes on this run's cluster.
    unverified = {cluster for cluster in clusters if run.has_valid_pass(cluster.start_step) and not run.has_valid_pass(cluster.stop_step)}
    kept = {name for cluster in unverified for name in (cluster.start_step, cluster.stop_step)}
    for step in steps:
        if step.name in kept:
            continue
        if tries := [result for result in tries_of(step, runs) if not result.outdated(step.name, run.sources)]:
            own = run.results.get(step.name)
            if own is None or own.ended < tries[-1].ended or run.outdated(step.name):
                run.results[step.name] = tries[-1]
            failures = run.failures.setdefault(step.name, [])
            failures += [result for result in tries if result.outcome.failed and result not in failures]
