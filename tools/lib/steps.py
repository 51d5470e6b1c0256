"""Steps that run one after the other, or some side by side: progress while they run, a log of each, and a sum at the end."""

import dataclasses
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable

import cpu_time
import schedule
import ui
from ui import Failure

# Where nobody watches a terminal, a long step says now and then that it is alive.
_SIGN_OF_LIFE_SECONDS = 60
_TAIL_LINES = 40
# From SIGTERM to SIGKILL for a step that is over its limit; a check cleans up in it.
_GRACE_SECONDS = 20
_SLOWEST = 10
# The tests read it with `seed` of qa/lib/qa.py.
SEED_VARIABLE = "QA_SEED"
# Each step has its own session, and Linux may share the CPU equally among sessions whatever their processes' priority (sched(7), autogroup).
_LOWEST_PRIORITY = ("sh", "-c", '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec nice -n 19 "$@"', "sh")
# One prints at a time.
_printing = threading.RLock()
# Those that run. A terminal has one line for them: the first has it.
_running = []
# The program ends: whatever runs is to end too.
_over = threading.Event()


@dataclasses.dataclass
class Outcome:
    """What a step found: counts, and a word about it."""

    passed: int = 0
    failed: int = 0
    skipped: int = 0
    reason: str = ""
    timed_out: bool = False


@dataclasses.dataclass
class Step:
    """One step: a name, what it does, and the shared cluster that it uses. schedule.Scheduled describes the other fields."""

    name: str
    run: Callable
    cluster: object = None
    beside: bool = False
    after: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    background: bool = False
    stage: schedule.Stage = schedule.Stage.CHECKS
    share: float = schedule.DEFAULT_SHARE
    # The fewest cores that admission.py counts for the step.
    cores_min: float = 0
    # True if a larger tier runs more tests under the same name.
    reduced: bool = False


class Context:
    """A running step, for what it calls: where its log is, and a line of progress."""

    def __init__(self, label, log, background=False, environment=None):
        self.background = background
        # Added to the environment of each command.
        self.environment = environment or {}
        self.label = label
        self.log = log
        # None until a command has been measured.
        self.cpu_seconds = None
        self._begun = time.monotonic()
        self._said = self._begun
        self._note = ""

    def elapsed(self):
        """Seconds since the step began."""
        return time.monotonic() - self._begun

    def add_cpu(self, seconds: float) -> None:
        self.cpu_seconds = (self.cpu_seconds or 0) + seconds

    def note(self, text):
        """What the step does now."""
        self._note = text
        self.alive(force=True)

    def alive(self, force=False):
        """Shows that the step runs: on a terminal its last line of output, elsewhere a line now and then."""
        if sys.stdout.isatty():
            if _running[:1] not in ([], [self]):
                return
            last = (ui.tail(self.log, 1) or [""])[0].strip()
            line = f"{self.label}  {self.elapsed():5.0f} s  {self._note or last}"
            print(f"\r\033[K{line[: os.get_terminal_size().columns - 1]}", end="", flush=True)
        elif force or time.monotonic() - self._said > _SIGN_OF_LIFE_SECONDS:
            self._said = time.monotonic()
            with _printing:
                print(f"{self.label}  {self.elapsed():5.0f} s  {self._note or 'still runs'}", flush=True)


def run_all(steps, logs, record=None, allowed_skips=(), repeat=False):
    """Runs the steps and prints the sum; the exit status. `record` is a results.Run, whose earlier results count too.

    With `repeat`, each failed step gets a second try at the end of its stage."""
    logs.mkdir(parents=True, exist_ok=True)
    total = Outcome()
    width = max((len(step.name) for step in steps), default=0)
    failures, skips, times = [], [], []
    not_passed, begun = set(), time.monotonic()
    earlier = record.earlier() if record else {}
    stages = {}

    def log_of(name):
        return logs / f"{name.replace(' ', '-')}.log"

    numbers = {step.name: number for number, step in enumerate(steps, 1)}
    if len(numbers) < len(steps):
        raise ValueError("two steps have the same name, so one result would hide the other")
    environment = {SEED_VARIABLE: str(record.seed)} if record else {}
    outcomes = dict(earlier)

    def run_each(chosen):
        outcomes.update(schedule.run(chosen, lambda index: run(chosen[index]), _over.set))

    def run(step):
        number = numbers[step.name]
        log = log_of(step.name)
        log.write_text("")
        context = Context(f"[{number:2}/{len(steps)}] {step.name:{width}}", log, step.background, environment)
        context.alive(force=not sys.stdout.isatty() and step.name == "build")
        _running.append(context)
        try:
            missing = [name for name in step.needs if name in not_passed]
            outcome = Outcome(skipped=1, reason=f"the step '{missing[0]}' did not pass") if missing else _run(step, context)
        finally:
            _running.remove(context)
        if outcome.skipped and not (outcome.failed or missing or step.name in allowed_skips):
            outcome = Outcome(outcome.passed, outcome.skipped, reason=f"skipped without --allow-skip '{step.name}': {outcome.reason}")
        if outcome.failed and not _over.is_set():
            shutil.copy(log, log.with_suffix(".failed.log"))
        if outcome.failed or not outcome.passed:
            not_passed.add(step.name)
        with _printing:
            _print_outcome(context, outcome)
            times.append((context.elapsed(), context.cpu_seconds or 0, step.name))
            stages[step.stage] = (time.monotonic(), stages.get(step.stage, (0, 0))[1] + (context.cpu_seconds or 0))
            if record and not _over.is_set():
                record.record(step.name, outcome, context.elapsed(), context.cpu_seconds, step.reduced)
        return step.name, outcome

    for stage in sorted({step.stage for step in steps}):
        of_stage = [step for step in steps if step.stage == stage]
        run_each(of_stage)
        if repeat and (again := to_repeat(of_stage, outcomes)):
            print(f"\nrepeating these steps alone, with the same seed: {', '.join(step.name for step in again)}", flush=True)
            not_passed -= {step.name for step in again}
            if record:
                record.begin(again)
            run_each(again)
    for name, outcome in outcomes.items():
        if outcome.failed:
            failures.append((name, outcome, log_of(name)))
        if outcome.skipped:
            skips.append((name, outcome))
        total.passed += outcome.passed
        total.failed += outcome.failed
        total.skipped += outcome.skipped
    if record and (earlier or len({result.commit for result in record.results.values()}) > 1):
        print("\nall results of this run, each with the commit that it tested:", *record.table(), sep="\n")
    elif record:
        print(f"\nall steps tested commit {record.commit}")
    if record:
        print(f"the seed was {SEED_VARIABLE}={record.seed}")
    if len(stages) > 1:
        starts = [begun, *(end for end, _ in stages.values())]
        for start, (stage, (end, cpu)) in zip(starts, stages.items()):
            print(f"stage {stage.name.lower()}: {end - start:.0f} s, {cpu:.0f} s of CPU")
    print(f"\nslowest steps, of {time.monotonic() - begun:.0f} s in all:")
    for seconds, cpu, name in sorted(times, reverse=True)[:_SLOWEST]:
        print(f"{seconds:7.0f} s  {cpu:5.0f} s of CPU  {name}")
    print()
    for line in record.retries() if record else ():
        print(f"{ui.colour('retried', 'yellow', sys.stdout)}  {line}")
    for name, outcome in skips:
        print(f"{ui.colour('skipped', 'yellow', sys.stdout)}  {name}: {outcome.reason}")
    for name, outcome, log in failures:
        print(f"{ui.colour('failed', 'red', sys.stdout)}  {name}: {outcome.reason or 'see'} {log}")
    print(f"{total.passed} passed, {total.failed} failed, {total.skipped} skipped", flush=True)
    return 1 if total.failed or any(name not in allowed_skips for name, _ in skips) else 0


def to_repeat(steps: list[Step], outcomes: dict[str, Outcome]) -> list[Step]:
    """The failed steps, those that were skipped for their sake, and the starts and stops of their clusters. Each runs alone."""
    clusters = {step.cluster for step in steps if step.cluster}
    # A cluster on which a daemon has crashed is kept as evidence.
    crashed = {cluster for cluster in clusters if outcomes[cluster.stop_step].failed}
    kept = {cluster.stop_step for cluster in crashed}
    names: set[str] = set()
    for step in steps:
        if (outcomes[step.name].failed or names & set(step.needs)) and step.cluster not in crashed and step.name not in kept:
            names.add(step.name)
    names |= {name for step in steps if step.cluster and step.name in names for name in (step.cluster.start_step, step.cluster.stop_step)}
    return [dataclasses.replace(step, beside=False, background=False, after=()) for step in steps if step.name in names]


def _run(step, context):
    try:
        return step.cluster.run(step, context) if step.cluster else step.run(context)
    except (OSError, Failure) as error:
        with open(context.log, "a") as log:
            log.write(f"{error}\n")
        return Outcome(failed=1, reason=str(error).splitlines()[0])


def _print_outcome(context, outcome):
    word, name = ("failed", "red") if outcome.failed else ("ok", "green") if outcome.passed else ("skipped", "yellow")
    count = outcome.passed + outcome.failed + outcome.skipped
    about = outcome.reason
    if count > 1:
        about = f"{outcome.passed} passed, {outcome.failed} failed, {outcome.skipped} skipped"
    start = "\r\033[K" if sys.stdout.isatty() else ""
    print(f"{start}{context.label}  {context.elapsed():5.0f} s  {ui.colour(word, name, sys.stdout)}  {about}".rstrip(), flush=True)
    if outcome.failed:
        print(*(f"    {line}" for line in ui.tail(context.log, _TAIL_LINES)), f"    the whole log: {context.log}", sep="\n")


def by_status(status, _log):
    """Passed if it exited with 0."""
    return Outcome(passed=1) if status == 0 else Outcome(failed=1, reason=f"exited with {status}")


def by_test_results(status, log):
    """Counts the tests of a `cargo test`; ignored ones are skipped, and named."""
    text = log.read_text(errors="replace")
    outcome = Outcome()
    for passed, failed, ignored in re.findall(r"^test result: .*?(\d+) passed; (\d+) failed; (\d+) ignored", text, re.M):
        outcome.passed += int(passed)
        outcome.failed += int(failed)
        outcome.skipped += int(ignored)
    if outcome.skipped:
        outcome.reason = ", ".join(re.findall(r"^test (\S+).* \.\.\. ignored", text, re.M))
    if status != 0 and not outcome.failed:
        # It did not build, or a test program was killed.
        outcome.failed = 1
        outcome.reason = "a test program did not build, or ended without a result"
    elif not outcome.passed + outcome.failed + outcome.skipped:
        outcome.failed = 1
        outcome.reason = "no test ran"
    return outcome


def by_last_line(status, log):
    """Counts what the last line says, `N passed, N failed, N skipped`, as qa/run prints it."""
    found = re.fullmatch(r"(\d+) passed, (\d+) failed, (\d+) skipped", (ui.tail(log, 1) or [""])[0])
    passed, failed, skipped = map(int, found.groups()) if found else (0, 0, 0)
    if status != 0 and not failed:
        return Outcome(failed=1, reason=f"exited with {status}")
    if not passed + failed:
        return Outcome(failed=1, reason="nothing ran")
    return Outcome(passed=passed, failed=failed, skipped=skipped)


def run_command(context, words, environment, limit, judge=by_status, log_path=None):
    """Runs a command with its output in the step's log or `log_path`, within a time limit in seconds; what `judge` makes of its end."""
    words = [str(word) for word in words]
    log_path = log_path or context.log
    with open(log_path, "a") as log:
        log.write(f"$ {' '.join(words)}\n")
        log.flush()
        report = tempfile.NamedTemporaryFile("r", dir=context.log.parent, suffix=".cpu")
        words = [sys.executable, "-ISB", cpu_time.__file__, report.name, *words]
        child = subprocess.Popen(
            [*_LOWEST_PRIORITY, *words] if context.background else words,
            cwd=pathlib.Path(__file__).resolve().parents[2],
            env={**environment, **context.environment},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            # A group of its own, so that what it started ends with it.
            start_new_session=True,
        )
    end = time.monotonic() + limit
    try:
        while child.poll() is None and time.monotonic() < end and not _over.is_set():
            context.alive()
            time.sleep(0.1)
        if child.returncode is None and _over.is_set():
            return Outcome(failed=1, reason="interrupted")
        if child.returncode is None:
            return Outcome(failed=1, reason=f"not done within {limit} s", timed_out=True)
    finally:
        with report:
            _end_group(child)
            if measured := report.read():
                context.add_cpu(float(measured))
    return judge(child.returncode, log_path)


def _end_group(child):
    """Ends the child's process group; what went into a session of its own (a cluster's daemons) stays."""
    if child.poll() is None:
        os.killpg(child.pid, signal.SIGTERM)
        try:
            child.wait(_GRACE_SECONDS)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()
