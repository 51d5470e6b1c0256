"""Decides whether the recorded run of `tools/check --full` permits the release of a commit."""

import pathlib
from collections.abc import Collection

import results
import sources
import tiers
from build import ROOT
from ui import Failure

_LISTED_MAX = 20


def step_names() -> list[str]:
    """The steps of --full in this checkout. The record cannot name them, because it may be of one stage only."""
    plan = tiers.Tiers("cargo", None, False)
    return [step.name for step in plan.with_clusters([*plan.gate(ci=True, staged=True, simulation=False), *plan.full()])]


def require_passed(root: pathlib.Path, allowed_skips: Collection[str]) -> list[str]:
    """Fails unless every step has passed on the checkout's product source and its own files. Returns a line for each skip and each failed try."""
    folder = root / tiers.RUNS.relative_to(ROOT)
    if not (folder / "full.json").exists():
        raise Failure("the release test has not run in this checkout", "run tools/check --full")
    run = results.Run.last(folder, "full", results.commit_of(root), sources.Sources.of(root))
    allowed = {*tiers.ALLOWED_SKIPS, *allowed_skips}
    problems: list[str] = []
    remarks: list[str] = []
    for name in step_names():
        result = run.results.get(name)
        if result is None:
            problems.append(f"{name}: has not run")
        elif reason := run.outdated(name):
            problems.append(f"{name}: {reason}")
        elif result.outcome.failed:
            problems.append(f"{name}: failed")
        elif result.outcome.skipped or not result.outcome.passed:
            (remarks if name in allowed else problems).append(f"{name}: skipped: {result.outcome.reason}")
    if problems:
        more = [f"and {len(problems) - _LISTED_MAX} more"] if len(problems) > _LISTED_MAX else []
        raise Failure(
            "\n  ".join([f"these steps of the release test have not passed on {run.commit}:", *problems[:_LISTED_MAX], *more]),
            "run tools/check --full --resume; --allow-skip STEP accepts a skip",
        )
    return [*remarks, *run.retries()]
