"""tools/check: chooses the steps of tiers.py that the command line asks for, and runs them."""

import argparse
import copy
import fcntl
import pathlib
import random
import signal
import sys

import admission
import build
import changed
import core_tier
import packages
import release_test
import results
import schedule
import shared_results
import sources
import step_times
import steps
import tiers
import ui
import unpacked
from build import ROOT
from ui import Failure

PROGRAM = "tools/check"
# The options that choose steps. The first one that is set names the tier of a run.
SELECTION = ("only", "quick", "changed", "core", "full", "weekly", "soak", "ci", "stage")
# The tiers that give a failed step a second try.
REPEATING = ("core", "full", "weekly")
# What a run says at its start, by its tier.
USUAL_TIME = {
    "gate": "up to 11 min after the demo",
    "quick": "less than 11 min after the demo",
    "ci": "up to 30 min from a clean clone",
    "changed": "at least as long as --ci",
    "core": "just under an hour, plus the builds",
    "full": "hours for all three stages",
    "weekly": "longer than --full",
    "soak": "many hours",
}

ABOUT = """\
Runs the project's checks, and installs the Debian packages that they need. No package is downgraded or removed.

    tools/check                      the gate: the Rust tests, and one real cluster with two daemons
    tools/check --quick              the gate without the cluster
    tools/check --ci                 the gate, the lints, and the slower tests on that cluster: what .ci/run runs
    tools/check --changed [REV]      --ci, and the steps of --full that cover the files changed since REV
    tools/check --core               the part of --full that must pass on the final source of a release
    tools/check --full               the release test, in three stages: builds; --ci and the other checks; steps with a guest
    tools/check --stage guests       one stage of --full, after the builds that it needs
    tools/check --weekly             --full, one job of each suite that it leaves out, and the tests of the test tools
    tools/check --soak               the long runs: every suite, thrashing, overload, churn, fuzzing (many hours)
    tools/check --only clippy        only the steps of --full with this text in their name
    tools/check --resume             continues the last run: repeats the steps that failed, did not run, or whose files changed
    tools/check --full --resume      the steps of --full that have no valid pass, in this or any other tier
    tools/check --full --list        the names of the steps; --plan adds their stages and measured times
    tools/check --save-times         merges the times of the recorded runs into tools/lib/step-times.json

Each step's output is in target/check/log. The last line is `N passed, N failed, N skipped`: each test and each other
step counts as one. The exit status is 0 only if nothing failed. A skip is a failure unless it is allowed by name.
"""


def main():
    """Reads the command line and runs the steps."""
    options = _parser().parse_args()
    signal.signal(signal.SIGTERM, _terminate)
    try:
        sys.exit(_run(options))
    except Failure as failure:
        ui.report(failure, PROGRAM)
        print("0 passed, 1 failed, 0 skipped", flush=True)
        sys.exit(1)
    except KeyboardInterrupt:
        ui.report(Failure("interrupted"), PROGRAM)
        sys.exit(130)


def _terminate(*_: object) -> None:
    # timeout(1) sends the signal twice. A second exit would not wait for the steps to end, and would leave their clusters running.
    signal.signal(signal.SIGTERM, lambda *_: None)
    sys.exit(128 + signal.SIGTERM)


def _parser():
    parser = argparse.ArgumentParser(
        prog=PROGRAM, description=ABOUT, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    tier = parser.add_mutually_exclusive_group()
    tier.add_argument("--quick", action="store_true", help="run the gate without the cluster")
    tier.add_argument("--changed", nargs="?", const="", metavar="REV", help="add the steps that cover changes since REV (default: the upstream branch, or main)")
    tier.add_argument("--core", action="store_true", help="run the tests of data, availability and access that a late fix must pass")
    tier.add_argument("--full", action="store_true", help="run --ci and all checks of moderate length")
    tier.add_argument("--weekly", action="store_true", help="run --full and one job of every other suite")
    tier.add_argument("--soak", action="store_true", help="run the long tests, without the gate")
    parser.add_argument("--ci", action="store_true", help="add the lints and the slower tests to the gate; --changed, --full and --weekly include them")
    parser.add_argument("--only", action="append", metavar="TEXT", help="only steps with TEXT in their name, and the builds they need (repeatable)")
    parser.add_argument("--resume", action="store_true", help="continue the last run, or the given tier; valid passes of other tiers count")
    parser.add_argument("--again", action="append", default=[], metavar="TEXT", help="with --resume, also repeat passed steps with TEXT in their name (repeatable)")
    parser.add_argument("--stage", choices=[stage.name.lower() for stage in schedule.Stage], help="only this stage of --full (the default), --core or --weekly")
    parser.add_argument("--allow-skip", action="append", default=[], metavar="STEP", help="let the step with this name be skipped (repeatable)")
    parser.add_argument("--cores", type=int, default=admission.real_cores(), metavar="N", help="admit checks and guests for only N cores (default: all)")
    parser.add_argument("--save-times", action="store_true", help="store the times of the last run of each tier, or of the given one, and run nothing")
    parser.add_argument("--plan", action="store_true", help="print how each step of --full or another tier with stages is admitted, and do nothing")
    parser.add_argument("--list", action="store_true", help="print the steps' names and do nothing")
    parser.add_argument("--jobs", type=int, metavar="N", help="cargo's parallel jobs (default: as many as cores)")
    parser.add_argument("--keep", action="store_true", help="leave the shared clusters running")
    return parser


def validate(options: argparse.Namespace) -> None:
    """Refuses options that contradict each other. --stage and --plan imply --full."""
    is_other_tier = options.quick or options.soak or options.only or options.changed is not None
    if options.stage and is_other_tier:
        raise Failure("--stage applies only to --core, --full and --weekly")
    if options.save_times and (options.only or options.stage):
        raise Failure("--save-times runs nothing, so it takes neither --only nor --stage", "run the steps first")
    if (options.stage or options.plan) and not (options.core or options.weekly or is_other_tier):
        options.full = True
    if options.again and not options.resume:
        raise Failure("--again needs --resume")
    if not 1 <= options.cores <= admission.real_cores():
        raise Failure(f"--cores must be from 1 to {admission.real_cores()}, the cores of this machine", "on an overloaded machine, steps fail with timeouts")


def is_staged(chosen: list[steps.Step]) -> bool:
    return any(step.stage == schedule.Stage.BUILDS for step in chosen)


def arrange(plan: tiers.Tiers, chosen: list[steps.Step], cores: int) -> list[steps.Step]:
    """The steps as the scheduler takes them."""
    chosen = plan.with_clusters(chosen)
    return admission.arrange(chosen, step_times.load(), cores) if is_staged(chosen) else chosen


def choose(plan, options):
    """The steps that the options ask for, with those that they need."""
    is_full = options.full or options.weekly
    gate = [] if options.soak else plan.gate(ci=bool(options.ci or options.core or is_full or options.only) or options.changed is not None)
    added = plan.soak() if options.soak else plan.full(on_change=not is_full)
    if options.weekly:
        added += plan.weekly()
    names = {step.name for step in gate if not (options.quick and step.cluster)}
    if options.changed is not None:
        revision = options.changed or changed.default_revision(ROOT)
        paths = changed.paths_since(ROOT, revision)
        covering = changed.covering(paths, [step.name for step in added])
        ui.progress("changed", f"{len(paths)} files differ from {revision}; they add {len(covering)} steps to the gate")
        names |= covering
    elif options.core:
        names = core_tier.STEPS | (names if options.ci else set())
        added = core_tier.defer_last_release(added)
    elif is_full or options.soak or (options.only and not options.quick):
        names |= {step.name for step in added}
    if options.only:
        names = {name for name in names if any(text in name for text in options.only)}
        if not names:
            raise Failure(f"no step has {' or '.join(options.only)} in its name", "see --full --list and --soak --list")
    if gate and any(step.name in names for step in added):
        gate = plan.gate(ci=True, staged=True)
    chosen = schedule.with_needs([*gate, *added], lambda step: step.name in names)
    return schedule.with_needs(chosen, lambda step: options.stage in (None, step.stage.name.lower()))


def tier_of(options: argparse.Namespace) -> str | None:
    return next((name for name in SELECTION if getattr(options, name) not in (None, False)), None)


def save_times(plan: tiers.Tiers, tier: str | None, folder: pathlib.Path, table: pathlib.Path) -> None:
    """Merges the times of the runs in `folder` into `table`, and names the steps of --full that still lack one."""
    runs = [run for run in results.Run.all(folder, "", sources.Sources.of(ROOT)) if tier in (None, run.path.stem)]
    if not runs:
        raise Failure(f"this checkout has no run{f' of --{tier}' if tier else ''} to take times from")
    every = plan.with_clusters([*plan.gate(ci=True, staged=True), *plan.full(on_change=True), *plan.weekly()])
    names = {step.name for step in every if step.stage in admission.RULES}
    ui.progress("times", f"renewed {step_times.save(runs, names, table)} rows of {table}")
    if missing := names.intersection(release_test.step_names()) - step_times.load(table).keys():
        ui.progress("times", f"these steps of --full have none: {', '.join(sorted(missing))}")


def start_or_resume(plan: tiers.Tiers, options: argparse.Namespace, folder: pathlib.Path) -> tuple[results.Run, list[steps.Step]]:
    """The record of the run, which is kept in `folder`, and the steps that are left to do."""
    selection = {name: getattr(options, name) for name in SELECTION}
    tier = tier_of(options)
    commit, files = results.commit_of(ROOT), sources.Sources.of(ROOT)
    if options.resume and options.only:
        raise Failure("--resume runs all remaining steps, so it does not take --only", "to repeat a step that has passed, use --again")
    if options.resume and (tier is None or (folder / f"{tier}.json").exists()):
        run = results.Run.last(folder, tier, commit, files)
        if tier:
            run.selection |= {"stage": options.stage, **({"ci": options.ci} if options.core else {})}
    else:
        if options.changed is not None:
            # A branch can move before the run is resumed.
            selection["changed"] = changed.merge_base(ROOT, options.changed or changed.default_revision(ROOT))
        run = results.Run.new(folder / f"{tier or 'gate'}.json", commit, files, selection)
        if options.weekly or options.soak:
            run.fresh_seed = random.SystemRandom().getrandbits(sources.SEED_BITS)
    if not options.resume:
        run.unselected = set(run.results)
        return run, choose(plan, options)
    chosen = choose(plan, argparse.Namespace(**dict.fromkeys(SELECTION) | run.selection))
    for text in options.again:
        if not any(text in step.name for step in chosen):
            raise Failure(f"no step of the resumed run has {text} in its name")
    # with_clusters changes the steps that it gets.
    known = plan.with_clusters([copy.copy(step) for step in chosen])
    shared_results.adopt(run, known, results.Run.all(folder, commit, files))
    run.unselected = run.results.keys() - {step.name for step in known}
    is_done = run.has_valid_pass

    # A run may have ended between a cluster's last user and its stop, which looks for crashes.
    last_users = {step.cluster: step.name for step in chosen if step.cluster}
    reopening = {name for cluster, name in last_users.items() if not (is_done(cluster.start_step) and is_done(cluster.stop_step))}

    def is_left(step: steps.Step) -> bool:
        cluster_failed = step.cluster is not None and run.has_failed(step.cluster.stop_step)
        return cluster_failed or not is_done(step.name) or step.name in reopening or any(text in step.name for text in options.again)

    left = schedule.with_needs(chosen, is_left)
    ui.progress("resume", f"{len(left)} of {len(chosen)} steps of the run '{run.path.stem}' are left, including the builds that they need")
    return run, left


def _run(options):
    validate(options)
    # Before the steps copy the environment.
    unpacked.extend_path(even_if_empty=True)
    plan = tiers.Tiers(build.require_cargo(), options.jobs, options.keep)
    if options.save_times:
        save_times(plan, tier_of(options), tiers.RUNS, step_times.TABLE)
        return 0
    run, chosen = start_or_resume(plan, options, tiers.RUNS)
    chosen = arrange(plan, chosen, options.cores)
    if unknown := set(options.allow_skip) - {step.name for step in chosen} - run.results.keys():
        raise Failure(f"--allow-skip: this run has no step '{min(unknown)}'", "give the whole name, as --list prints it")
    if options.plan:
        if not is_staged(chosen):
            raise Failure("this run has no stages", "use --list")
        measured = step_times.load()
        print(ui.table(["STAGE", "STEP", "ADMITTED", "MEASURED"], [admission.describe(step, measured) for step in chosen]))
        return 0
    if options.list:
        print(*(step.name for step in chosen), sep="\n")
        return 0
    tiers.WORK.mkdir(parents=True, exist_ok=True)
    # Held until the process exits. A second run would destroy this run's cluster and overwrite its logs.
    lock = open(tiers.WORK / "lock", "w")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise Failure("tools/check is already running in this checkout", "wait for it, or use another clone") from None
    run.keep_copy()
    # If the installation fails, --resume must find this run and not the one before it.
    run.begin(chosen)
    needed = [packages.BUILD, packages.VENV, packages.TESTS]
    if any(step.cluster or step.name == tiers.HARNESS for step in chosen):
        needed += [packages.CLUSTER, packages.CLIENTS, packages.TEST_CLIENTS]
    if any(step.name == tiers.HARNESS for step in chosen):
        needed += [packages.NETWORK]
    beyond_gate = any(step.stage == schedule.Stage.BUILDS and step.name != tiers.BUILD for step in chosen)
    if beyond_gate:
        # All at once: steps that run side by side would wait for each other's installations.
        needed += [packages.CLUSTER, packages.CLIENTS, packages.CHECKS, packages.MIRROR, packages.NETWORK, packages.VM, *tiers.prerequisites(chosen)]
        if not run.selection.get("core"):
            needed += [packages.PACKAGE, packages.FENCING, packages.MICRO, packages.DASHBOARD, packages.BENCH]
    if run.selection["soak"] or run.selection.get("weekly"):
        needed += [packages.SOAK]
    if run.path.stem in USUAL_TIME and not options.resume:
        ui.progress("check", f"on two cores this usually takes {USUAL_TIME[run.path.stem]}")
    packages.announce(*needed)
    if any(step.name in tiers.FETCHING_STEPS for step in chosen):
        ui.progress("packages", "Python tools and cargo-deny are fetched into target if they are missing")
    if beyond_gate:
        packages.ensure_lists()
    if any(step.name == tiers.BUILD for step in chosen):
        packages.ensure_while_building("dev", *needed)
    else:
        packages.ensure(True, *needed)
    try:
        return steps.run_all(chosen, tiers.WORK / "log", run, {*tiers.ALLOWED_SKIPS, *options.allow_skip}, repeat=run.path.stem in REPEATING)
    finally:
        for cluster in plan.clusters:
            cluster.end()


if __name__ == "__main__":
    main()
