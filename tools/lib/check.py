"""tools/check: chooses the steps of tiers.py that the command line asks for, and runs them."""

import argparse
import fcntl
import signal
import sys

import build
import changed
import packages
import schedule
import steps
import tiers
import ui
from build import ROOT
from ui import Failure

PROGRAM = "tools/check"

ABOUT = """\
Runs the project's checks, and installs the Debian packages that they need.

    tools/check                      the gate: format, lints, the Rust tests, and one real cluster with two daemons
    tools/check --quick              the gate without the cluster
    tools/check --changed [REV]      the gate, and the steps of --full that cover the files changed since REV
    tools/check --full               the gate, then qa/checks and suites against the optimized programs (about an hour)
    tools/check --soak               the long runs: every suite, thrashing, overload, churn, fuzzing (many hours)
    tools/check --only clippy        only the steps of the gate or of --full with this text in their name
    tools/check --full --list        the names of the steps

Each step's output is in target/check/log. The last line is `N passed, N failed, N skipped`: each test and each other
step counts as one. The exit status is 0 only if nothing failed.
"""


def main():
    """Reads the command line and runs the steps."""
    options = _parser().parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        sys.exit(_run(options))
    except Failure as failure:
        ui.report(failure, PROGRAM)
        print("0 passed, 1 failed, 0 skipped", flush=True)
        sys.exit(1)
    except KeyboardInterrupt:
        ui.report(Failure("interrupted"), PROGRAM)
        sys.exit(130)


def _parser():
    parser = argparse.ArgumentParser(
        prog=PROGRAM, description=ABOUT, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    tier = parser.add_mutually_exclusive_group()
    tier.add_argument("--quick", action="store_true", help="run the gate without the cluster")
    tier.add_argument("--changed", nargs="?", const="", metavar="REV", help="add the steps that cover changes since REV (default: the upstream branch, or main)")
    tier.add_argument("--full", action="store_true", help="run the gate and all checks of moderate length")
    tier.add_argument("--soak", action="store_true", help="run the long tests, without the gate")
    parser.add_argument("--only", action="append", metavar="TEXT", help="only steps with TEXT in their name, and the builds they need (repeatable)")
    parser.add_argument("--list", action="store_true", help="print the steps' names and do nothing")
    parser.add_argument("--jobs", type=int, metavar="N", help="cargo's parallel jobs (default: as many as cores)")
    parser.add_argument("--keep", action="store_true", help="leave the shared clusters running")
    return parser


def choose(plan, options):
    """The steps that the options ask for, with those that they need."""
    gate = [] if options.soak else plan.gate()
    added = plan.soak() if options.soak else plan.full()
    names = {step.name for step in gate if not (options.quick and step.cluster)}
    if options.changed is not None:
        revision = options.changed or changed.default_revision(ROOT)
        paths = changed.paths_since(ROOT, revision)
        covering = changed.covering(paths, [step.name for step in added])
        ui.progress("changed", f"{len(paths)} files differ from {revision}; they add {len(covering)} steps to the gate")
        names |= covering
    elif options.full or options.soak or (options.only and not options.quick):
        names |= {step.name for step in added}
    if options.only:
        names = {name for name in names if any(text in name for text in options.only)}
        if not names:
            raise Failure(f"no step has {' or '.join(options.only)} in its name", "see --full --list and --soak --list")
    return schedule.with_needs([*gate, *added], lambda step: step.name in names)


def _run(options):
    plan = tiers.Tiers(build.require_cargo(), options.jobs, options.keep)
    chosen = choose(plan, options)
    for cluster in plan.clusters:
        chosen = cluster.around(chosen)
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
    needed = [packages.BUILD, packages.VENV, packages.TESTS]
    if any(step.cluster for step in chosen):
        needed += [packages.CLUSTER, packages.CLIENTS, packages.TEST_CLIENTS]
    if any(step.name == tiers.BUILD_RELEASE for step in chosen):
        # All at once: steps that run side by side would wait for each other's installations.
        needed += [packages.CLUSTER, packages.CLIENTS, packages.CHECKS, packages.MIRROR, packages.NETWORK, packages.PACKAGE]
        needed += [packages.VM, packages.MICRO, packages.DASHBOARD]
        packages.ensure_lists()
    if options.soak:
        needed += [packages.BENCH, packages.SOAK]
    packages.ensure(True, *needed)
    try:
        return steps.run_all(chosen, tiers.WORK / "log")
    finally:
        for cluster in plan.clusters:
            cluster.end()


if __name__ == "__main__":
    main()
