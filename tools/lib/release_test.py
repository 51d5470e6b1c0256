"""Decides whether the recorded runs of tools/check permit the release of a commit.

The steps of --core --ci must have passed on the commit's own source. The other steps of --full may have passed on a recent
ancestor, unless a file that they cover has changed since. Such a late change also needs the steps outside --full that --changed selects for it."""

import dataclasses
import functools
import pathlib
import shlex
import subprocess
from collections.abc import Collection, Sequence
from typing import Any

import changed
import core_tier
import results
import schedule
import shared_results
import sources
import tiers
from build import ROOT
from commands import output_of
from steps import Outcome, Step
from ui import Failure

# Between the dates of the two commits.
ANCESTOR_DAYS_MAX = 7
_LISTED_MAX = 20
_FAILED = "failed on"


def _steps(only_core: bool = False) -> list[Step]:
    plan = tiers.Tiers("cargo", None, False)
    gate = plan.gate(ci=True, staged=True)
    core = core_tier.STEPS | {step.name for step in gate}
    return plan.with_clusters(schedule.with_needs([*gate, *plan.full()], lambda step: step.name in core or not only_core))


def _steps_on_change() -> list[Step]:
    """The steps that --full leaves out, and that a change of their files selects."""
    in_full = step_names()
    return [step for step in tiers.Tiers("cargo", None, False).full(on_change=True) if step.name not in in_full]


def step_names(only_core: bool = False) -> list[str]:
    """The steps of --full or --core --ci in this checkout. A record cannot name them, because it may be of one stage only."""
    return [step.name for step in _steps(only_core)]


def require_passed(root: pathlib.Path, allowed_skips: Collection[str]) -> list[str]:
    """Fails unless each step's newest result is a pass. Returns a line for each step that rests on an ancestor, each skip and each failure."""
    commit, files = results.commit_of(root), sources.Sources.of(root)
    folders = [tree / tiers.RUNS.relative_to(ROOT) / part for tree in _work_trees(root) for part in ("", results.EARLIER)]
    runs = [run for folder in folders for run in results.Run.all(folder, commit, files)]
    if not runs:
        raise Failure("the release test has not run in this checkout or its other work trees", "run tools/check --full")
    core, allowed = step_names(only_core=True), {*tiers.ALLOWED_SKIPS, *allowed_skips}
    objection_to = functools.cache(functools.partial(_objection_to_ancestor, root))
    changed_since = functools.cache(functools.partial(changed.paths_since, root))
    problems: dict[str, str] = {}
    # The steps that need --only, because --resume does not select them, or may not see the result that decides.
    singled_out: set[str] = set()
    resting: list[str] = []
    skips: list[str] = []
    retries: list[str] = []
    # The commits of the passes that count. A change since one of them is late.
    tested: set[str] = set()
    judged: set[str] = set()
    required, on_change = _steps(), _steps_on_change()
    if unknown := set(allowed_skips) - {step.name for step in (*required, *on_change)}:
        raise Failure(f"--allow-skip: the release test has no step '{min(unknown)}'", "give the whole name of a step, such as 'qa ansible'")
    for step in (*required, *on_change):
        name, tries = step.name, _tries_of(step, runs)
        if step not in required:
            late = [path for each in tested for path in changed_since(each) if changed.names_file(name, path)]
            if not late:
                continue
            singled_out.add(name)
        judged.add(name)
        valid = [each for each in tries if not each.outdated(name, files)]
        usable = valid if valid or name in core else _without_unrelated_passes(root, [each for each in tries if not objection_to(each.commit)])
        if not tries:
            problems[name] = "has not run on a cluster that stopped without a crash" if step.cluster else "has not run"
        elif not usable:
            problems[name] = f"{tries[-1].outdated(name, files)}, {'and it is part of the core' if name in core else objection_to(tries[-1].commit)}"
        elif (result := usable[-1]).outcome.failed:
            problems[name] = _failure_text(result)
            singled_out.add(name)
        elif result.is_pass and not valid and (paths := [path for path in changed_since(result.commit) if changed.names_file(name, path)]):
            problems[name] = f"covers {paths[0]}, which has changed since it ran on {result.commit}"
            singled_out.add(name)
        elif result.is_pass:
            if step in required and not objection_to(result.commit):
                tested.add(result.commit)
            resting += [] if valid else [f"{name}: rests on the ancestor {result.commit}"]
            # A later failure matters even if its commit has been rebased away.
            relevant = tries[[each.product in (result.product, files.product) for each in tries].index(True) :]
            retries += [f"{name}: {each.outcome.reason}" for each in relevant if each.outcome.reason.startswith(tiers.LATE)]
            failed = [each for each in relevant if each.outcome.failed]
            retries += [each.retry_line(name) if each.product == result.product else f"{name}: {_failure_text(each)}" for each in failed]
        elif name in allowed:
            skips.append(f"{name}: skipped: {result.outcome.reason}")
            skips += [f"{name}: {_failure_text(each)}" for each in tries if each.outcome.failed and (each in usable or not objection_to(each.commit))]
        else:
            problems[name] = f"skipped: {result.outcome.reason}"
            singled_out.add(name)
        # The absence of a step outside --full can be accepted, but not its failure.
        if step not in required and name in allowed and name in problems and not any(each.outcome.failed for each in (*usable[-1:], *tries[-1:])):
            skips.append(f"{name}: {problems.pop(name)}")
    if problems:
        # A change of the product outdates the whole core, which would fill the list.
        lines = [f"{name}: {problems[name]}" for name in sorted(problems, key=lambda name: (not problems[name].startswith(_FAILED), name in core))]
        more = [f"and {len(lines) - _LISTED_MAX} more"] if len(lines) > _LISTED_MAX else []
        raise Failure(
            "\n  ".join([f"these steps of the release test have not passed for {commit}:", *lines[:_LISTED_MAX], *more]),
            f"run {_remedy(problems.keys(), core, singled_out, required, allowed_skips)}; --allow-skip STEP accepts a skip",
        )
    return list(dict.fromkeys([*resting, *skips, *retries, *_other_failures(runs, judged, files.product)]))


def _tries_of(step: Step, runs: Sequence[results.Run]) -> list[results.Result]:
    """A crash on a shared cluster is a failure of each step that has used it, because any of them may be the cause."""
    cluster: Any = step.cluster
    tries = shared_results.tries_of(step, runs)
    for run in runs if cluster else ():
        own, start = run.results.get(step.name), run.results.get(cluster.start_step)
        if own and start and own.is_pass and own.ended >= start.ended and run.has_failed(cluster.stop_step):
            crashed = dataclasses.replace(own, outcome=Outcome(failed=1, reason="its cluster did not stop cleanly"))
            tries += [] if crashed in tries else [crashed]
    return sorted(tries, key=lambda each: each.ended)


def _without_unrelated_passes(root: pathlib.Path, tries: list[results.Result]) -> list[results.Result]:
    """Drops the passes that follow a failure, until one is on a commit that contains the failed one. An older commit or another branch shows no fix."""
    kept: list[results.Result] = []
    unfixed: list[results.Result] = []
    for each in tries:
        if each.outcome.failed:
            unfixed.append(each)
        elif each.is_pass:
            unfixed = [failure for failure in unfixed if not _is_ancestor(root, failure.commit, each.commit)]
        if not (each.is_pass and unfixed):
            kept.append(each)
    return kept


def _failure_text(result: results.Result) -> str:
    return f"{_FAILED} {result.commit}: {result.outcome.reason or 'a test failed'}"


def _other_failures(runs: list[results.Run], judged: set[str], product: str) -> list[str]:
    """The failures on this product of steps that the release does not need, such as those of --soak. A pass with another seed excuses none."""
    failures = [(name, each) for run in runs for name, tries in run.failures.items() for each in tries]
    return sorted({f"{name}: {_failure_text(each)}" for name, each in failures if name not in judged and each.product == product})


def _remedy(lacking: Collection[str], core: Collection[str], singled_out: Collection[str], steps: Sequence[Step], allowed_skips: Collection[str]) -> str:
    # --only cannot name the start or the stop of a cluster, but they run with any of its users.
    users: list[tuple[str, Any]] = [(step.name, step.cluster) for step in steps if step.cluster]
    user_of = {name: user for user, cluster in users for name in (cluster.start_step, cluster.stop_step)}
    only = dict.fromkeys(user_of.get(name, name) for name in lacking if name in singled_out)
    options = [("--only", name) for name in only] + [("--allow-skip", name) for name in only if name in allowed_skips]
    commands = [shlex.join(["tools/check", *(word for option in options for word in option)])] if only else []
    if others := set(lacking) - set(singled_out):
        skipped = [word for name in allowed_skips if name in others for word in ("--allow-skip", name)]
        commands.append(shlex.join(["tools/check", *(("--core", "--ci") if others <= set(core) else ("--full",)), "--resume", *skipped]))
    return ", and then ".join(commands)


def _work_trees(root: pathlib.Path) -> set[pathlib.Path]:
    fields = output_of("git", "-C", root, "worktree", "list", "--porcelain").splitlines()
    return {root, *(pathlib.Path(field.removeprefix("worktree ")) for field in fields if field.startswith("worktree "))}


def _is_ancestor(root: pathlib.Path, commit: str, of: str) -> bool:
    return not subprocess.run(["git", "merge-base", "--is-ancestor", "--end-of-options", commit, of], cwd=root, capture_output=True, check=False).returncode


def _objection_to_ancestor(root: pathlib.Path, commit: str) -> str | None:
    """Why a result of `commit` does not count for HEAD, as a relative clause. None for a recent ancestor."""
    if commit.endswith(results.DIRTY):
        return "which had uncommitted changes"
    if not _is_ancestor(root, commit, "HEAD"):
        return "which is not an ancestor"
    then, now = (int(output_of("git", "-C", root, "log", "-1", "--no-show-signature", "--format=%ct", each, "--")) for each in (commit, "HEAD"))
    return f"which is more than {ANCESTOR_DAYS_MAX} days older" if now - then > ANCESTOR_DAYS_MAX * 24 * 3600 else None
