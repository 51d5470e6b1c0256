"""The steps of tools/check, in tiers: the default, `--ci`, `--full` and `--weekly`, each of which contains the one before, and `--soak`."""

import dataclasses
import json
import os
import pathlib
import re
import runpy
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import build
import deny
import layout
import packages
import step_times
import steps
import ui
from build import ROOT
from check_cluster import SharedCluster
from rust_tests import Program, RustTests
from schedule import Stage
from steps import Context, Outcome, Step
from ui import Failure

WORK = ROOT / "target" / "check"
RUNS = WORK / "runs"
QA = ROOT / "qa"
SUITES = QA / "suites" / "lus"
LUS = ROOT / "tools" / "lus"
PYTHON = ("/usr/bin/python3", "-B")
# Returns the Debian packages of a check.
_packages_of = runpy.run_path(str(QA / "lib" / "prerequisites.py"))["of"]

BUILD, BUILD_RELEASE, BUILD_LAST_RELEASE = "build", "build release", "build last release"
BUILD_TOOLS, BUILD_MICRO, BUILD_SIMULATION = "build test tools", "build microbench", "build simulation"
BUILD_EARLIER_RELEASE = "build earlier release"
# Begins the line with which `qa.repeat_if_late` reports a repeated try.
LATE = "late: "
# The suite upgrade starts from the last release. qa/checks/upgrade also starts from the release before it.
LAST_RELEASE, LAST_RELEASE_COMMIT, EARLIER_RELEASE_COMMIT = "1.0.0-rc.1", "6489f4c", "d559910"

# Any other skip fails the run, unless --allow-skip names it. This step needs a database on the internet.
ALLOWED_SKIPS = ("deny advisories",)
# Guests, besides the values of `qa/vm --kernel`: that with Debian's default kernel, and firmware, which needs no image.
DEBIAN, FIRMWARE = "debian", "firmware"


class Job(NamedTuple):
    """One job of a suite."""

    # A text in its description.
    filter: str
    # A fragment that shortens it.
    fragment: str | None = None
    guest: str | None = None
    beside: bool = True


# Suites that --full runs completely.
FULL_SUITES = ("smoke", "clients", "auth", "durability")
# Single jobs that --full runs, under names that begin with their suite.
FULL_JOBS = {
    "admin-model": Job("admin-model"),
    "conformance": Job("block/512 one-copy roles store/ram"),
    "stale-write": Job("kind/portal-move-brief"),
    "failover": Job("daemons/3 fault/kill"),
    "nvme": Job("workload/basic", guest="6.12"),
    "nvme procedures": Job("workload/procedures", guest="6.12"),
    "nvme tls": Job("workload/tls", guest="trixie"),
    "thrash": Job("thrash", "short", guest="6.12"),
    "platforms": Job("workload/os-brick", guest="platforms"),
    "platforms libvirt": Job("workload/libvirt", guest="platforms"),
    # sbd must start within its default timeout of 5 s, and udev must keep up with ten paths.
    "platforms watchdogs": Job("workload/watchdogs", guest="platforms", beside=False),
    "multipath": Job("fault/restart", "short", guest=DEBIAN),
    "upgrade": Job(f"from/{LAST_RELEASE}", "short", guest="6.12"),
    "nvme copy": Job("workload/copy", guest="trixie"),
    "nvme stas": Job("workload/stas", guest="platforms"),
    "kernel": Job("workload/boot", guest=DEBIAN),
    "boot": Job("kind/ipxe", guest=FIRMWARE),
    # It must fence and unfence a node before the node's writes time out.
    "cluster-hosts": Job("workload/queued-writes", guest=DEBIAN, beside=False),
}
# --weekly adds one job of each suite that --full leaves out, and of some others.
WEEKLY_JOBS = {
    "reservations": Job("workload"),
    "restart": Job("one-copy order roles} fio what/lusd"),
    "rbd-features": Job("workload/clone"),
    "calm": Job("what/osd-stop"),
    "cluster-hosts": Job("workload/agents", guest=DEBIAN),
    "nvme": Job("workload/forky", guest="forky"),
}
# --weekly repeats these checks of data, failovers and stalls with the threads of a large gateway.
MANY_CORES_CHECKS, MANY_CORES = ("differential", "two-daemons", "partitions", "native-stalls"), {"QA_OPTIONS": "lus_cores=32"}
# --ci runs this job of the suite smoke, to test the harness that all suites share.
HARNESS, HARNESS_JOB = "harness", "block-size/512 digest/none one-copy roles/1-daemon"
# The fewest cores that admission.py counts for a step with generous limits on durations, and for one that computes throughout.
CORES_TIMED, CORES_BUSY = 0.75, 1.0
# --soak runs every suite as it is, and these suites once more with a fragment that makes them harder.
SOAK_FRAGMENTS = {"admin-model": "long", "thrash": "long", "calm": "overload", "failover": "long", "durability": "long", "stale-write": "long"}
# Rust test programs that have a step of their own. `hostile` measures time.
DATA_PATH, SIMULATION, HOSTILE = "data_path", "simulation", "hostile"
# The default tier runs the first of the seeds that --ci runs.
FEW_SEEDS = {"LUS_SIM_SEEDS": "10"}
# It also leaves the tests whose names contain one of these texts to --ci, because each takes about 10 s of CPU time or more.
SLOW_TESTS = (
    "crashes::node_that_crashes_on_every_lu",
    "crashes::search_finds_",
    "crashes::suspended_lu_is_retried",
    "forwarding::memory::full_queues_for_a_disk_without_an_owner",
    "site::tests::",
    "tests::properties::apply_is_idempotent",
    "tests::properties::lun_in_both_specs",
    "tests::same_seed_produces_the_same_trace",
)
# The modules with the tests of every step and every rule. They take minutes, so --ci leaves them to --full.
EXHAUSTIVE = "exhaustive::"
# The seeds of the whole simulation, which is optimized.
MANY_SEEDS = {"LUS_SIM_SEEDS": "200", "LUS_SIM_ISCSI_SEEDS": "2000"}
# The filters that divide the simulations of --full into steps, so that an interruption loses only one part.
SIMULATION_PARTS = {
    "control plane": ("--skip", "iscsi::", "--skip", "nvme::", "--skip", EXHAUSTIVE),
    "iscsi": ("iscsi::", "--skip", EXHAUSTIVE),
    "nvme": ("nvme::", "--skip", EXHAUSTIVE),
    "exhaustive": (EXHAUSTIVE,),
}
# The first steps that install tools which are not Debian packages.
FETCHING_STEPS = ("qa suites expand", "python", "deny")
# The tiers whose checks share one cluster with the dev build.
DEV_TIERS = ("default", "ci")

# Rust tests that assert limits on real time if LUS_TEST_TIMING is set.
TIMING_TESTS = (
    "fence::old_owners_io_fails_after_it_is_blocklisted_and_its_lock_is_broken",
    "rados::notify_times_out_on_a_hung_watcher",
    "idle_sessions_answer_pings",
)

# Limits in seconds. They only guard against hangs.
LIMIT_CARGO = 3000
LIMIT_SCRIPT = 600
LIMIT_TESTS = 1800
LIMIT_CHECK = 300
LIMIT_SUITE = 1800
# For steps at a low priority, which get only the CPU time that other steps leave.
LIMIT_BACKGROUND = 3 * 3600
LIMIT_SOAK_JOB = 5400
LIMIT_SOAK = 12 * 3600
# A check may take this many times its measured time, even if it has outgrown its own limit.
SLOWDOWN_MAX = 3
SKIPPED_STATUS = 77

Judge = Callable[[int, pathlib.Path], Outcome]
Run = Callable[[Context], Outcome]


@dataclasses.dataclass(frozen=True)
class Check:
    """An executable in qa/checks, and the settings in its comments."""

    path: pathlib.Path
    tier: str
    limit: int
    beside: bool
    uses_shared_cluster: bool
    has_long_form: bool
    cores_min: float
    # Its Debian packages, in the format of packages.py.
    prerequisites: dict[str, str]

    @classmethod
    def all(cls) -> list["Check"]:
        """Files that are not executable are helpers of the checks."""
        return [cls.read(path) for path in sorted((QA / "checks").iterdir()) if path.is_file() and os.access(path, os.X_OK)]

    @classmethod
    def read(cls, path: pathlib.Path) -> "Check":
        text = path.read_text(errors="replace")
        settings = dict(re.findall(r"^# (tier|time-limit|beside|cluster): (\S+)$", text, re.MULTILINE))
        tier, beside = settings.get("tier", "full"), "beside" in settings
        if tier not in (*DEV_TIERS, "full", "weekly", "changed", "soak"):
            raise Failure(f"{path}: unknown tier '{tier}'", "use default, ci, full, weekly, changed or soak")
        if settings.get("beside") not in (None, "others", "few"):
            raise Failure(f"{path}: unknown setting 'beside: {settings['beside']}'", "use others or few")
        shared = tier in DEV_TIERS or not (beside or settings.get("cluster") == "own")
        limit, cores_min = int(settings.get("time-limit", LIMIT_CHECK)), CORES_TIMED if settings.get("beside") == "few" else 0
        return cls(path, tier, limit, beside or tier in DEV_TIERS, shared, "qa.full()" in text, cores_min, _packages_of(path, False))

    @property
    def guest(self) -> str | None:
        """test_prerequisites.py ensures that a check with a guest names the emulator."""
        return DEBIAN if packages.VM.keys() <= self.prerequisites.keys() else None


class Tiers:
    """Makes the steps. The default tier and --ci use the dev profile. The other tiers test the optimized programs."""

    def __init__(self, cargo: str, jobs: int | None, keep: bool) -> None:
        self._cargo = cargo
        self._dev = {**build.environment(), "CARGO_TERM_COLOR": "never", build.PROFILE_VARIABLE: "dev"}
        if jobs:
            self._dev["CARGO_BUILD_JOBS"] = str(jobs)
        self._release = {**self._dev, build.PROFILE_VARIABLE: "release"}
        self._tests = RustTests(cargo, self._dev)
        self._simulation = RustTests(cargo, self._dev, ("--profile=simulation", "--package=lusd", f"--test={SIMULATION}"))
        self._dev_cluster = SharedCluster("cluster", WORK / "cluster", 2, "dev", keep)
        self._release_cluster = SharedCluster("release cluster", WORK / "release", 1, "release", keep)
        self.clusters = (self._dev_cluster, self._release_cluster)

    def with_clusters(self, chosen: Sequence[Step]) -> list[Step]:
        """Adds the steps that start and stop the shared clusters."""
        for cluster in self.clusters:
            chosen = cluster.around(chosen)
        return list(chosen)

    def gate(self, ci: bool = False, staged: bool = False) -> list[Step]:
        """No step of this tier asserts on wall-clock time, so all of them can overlap. `ci` adds the lints and the slower tests.

        `staged` fits the steps into the stages of the release test."""
        cluster, cargo = self._dev_cluster, self._cargo
        static = {"mgr module": self._command(*PYTHON, ROOT / "tools" / "mgr" / "test_lus.py")}
        static_in_ci = {
            "tools": self._command(*PYTHON, "-m", "unittest", "discover", "-s", ROOT / "tools" / "lib"),
            "format": self._command(cargo, "fmt", "--all", "--check"),
            "format fuzz": self._command(cargo, "fmt", "--manifest-path", QA / "fuzz" / "Cargo.toml", "--check"),
            "layout": self._layout,
            "bench tools": self._command(*PYTHON, "-m", "unittest", "discover", "-s", QA / "bench"),
            "qa conformance verdicts": self._command(QA / "tests" / "test_conformance.py"),
            "qa suites expand": self._command(QA / "tests" / "test_suites.py"),
            "qa thrash verdicts": self._command(QA / "tests" / "test_thrash.py"),
            "python": self._command(*PYTHON, ROOT / "tools" / "lib" / "lint.py"),
        }
        everything = ("--locked", *build.ALL_FEATURES)
        # These steps only compute. At a low priority they use the time during which the tests wait.
        limit = LIMIT_BACKGROUND if staged else LIMIT_CARGO
        lints = {
            "clippy": self._command("nice", cargo, "clippy", *everything, "--all-targets", "--", "-D", "warnings", limit=limit),
            "docs": self._command("nice", cargo, "doc", *everything, "--no-deps", env={**self._dev, "RUSTDOCFLAGS": "-D warnings"}, limit=limit),
            "tests doc": self._command("nice", cargo, "test", *everything, "--doc", "--no-fail-fast", limit=limit, judge=steps.by_test_results),
            "deny": lambda context: deny.policy(context, cargo, self._dev),
            "deny advisories": lambda context: deny.advisories(context, cargo, self._dev),
        }
        skips = [] if ci else [f"--skip={name}" for name in SLOW_TESTS]
        tests = {
            "tests": self._rust(lambda program: not program.needs_cluster and program.name not in (DATA_PATH, SIMULATION, HOSTILE), "--test-threads=4", *skips),
            # The tests of the data path mostly wait for their virtual clocks.
            "tests data path": self._rust(lambda program: program.name == DATA_PATH, "--test-threads=6", *skips),
        }
        seeds = None if ci else FEW_SEEDS
        simulate = self._rust(lambda program: program.name == SIMULATION, f"--skip={EXHAUSTIVE}", *skips, env=seeds, limit=limit)
        # It uses the CPU time that other steps leave.
        simulation = Step("tests simulation", simulate, beside=True, after=("tests",), needs=(BUILD,), background=staged)

        def cluster_tests(name: str, of_lus: bool) -> Step:
            def is_wanted(program: Program) -> bool:
                return program.needs_cluster and (pathlib.Path(program.folder) == LUS) == of_lus

            def run(context: Context) -> Outcome:
                return self._tests.run(context, is_wanted, ["--test-threads=4"], cluster.exports(), LIMIT_TESTS)

            return Step(name, run, cluster=cluster, beside=True, needs=(BUILD,))

        def checks(tier: str) -> list[Step]:
            return [self._check(check, cluster, self._dev, (BUILD,)) for check in Check.all() if check.tier == tier]

        harness = self._qa_run(HARNESS, "smoke", "--no-install", "--filter", HARNESS_JOB, env=self._dev)
        return [
            Step(BUILD, lambda context: self._tests.build(context, LIMIT_CARGO), beside=True, stage=Stage.BUILDS if staged else Stage.CHECKS),
            *_in_order(static | static_in_ci if ci else static),
            cluster_tests("cluster tests", of_lus=False),
            *checks("default"),
            *([cluster_tests("cluster tests of lus", of_lus=True), *checks("ci")] if ci else []),
            *(dataclasses.replace(step, cores_min=CORES_BUSY, reduced=not ci) for step in (*_in_order(tests, needs=(BUILD,)), simulation)),
            *(dataclasses.replace(step, background=staged) for step in _in_order(lints if ci else {}, after=(BUILD,))),
            *([Step(HARNESS, harness, beside=True, needs=(BUILD,))] if ci else []),
        ]

    def full(self, on_change: bool = False) -> list[Step]:
        """The steps that --full adds to --ci. `on_change` adds the steps of --weekly and --soak that --changed and --only can select."""
        checks = self._release_checks("full", "changed") if on_change else self._release_checks("full")
        jobs = [self._job(f"suite {name}", name.split()[0], job) for name, job in FULL_JOBS.items()]
        simulations = {f"whole simulation {part}": self._simulate(filters) for part, filters in SIMULATION_PARTS.items()}
        micro = self._command(QA / "bench" / "micro", limit=LIMIT_BACKGROUND, judge=_with_last_line)
        # The instrumented build takes far longer than the run. A target fails if one input takes too long, so the step runs alone.
        fuzz = Step("fuzz", self._command(QA / "fuzz" / "run", "--seconds", "5", limit=LIMIT_BACKGROUND))

        def attach_cycles(context: Context) -> Outcome:
            outcome = self._tests.run(context, lambda program: program.name == "lus_map", ["many_attach_cycles"], {"LUS_ATTACH_CYCLES": "100000"}, LIMIT_SUITE)
            return outcome if outcome.failed or outcome.passed == 1 else Outcome(failed=1, reason="the test does not exist")

        def timing(context: Context) -> Outcome:
            environment = {**self._release_cluster.exports(), "LUS_TEST_TIMING": "1"}
            outcome = self._tests.run(context, lambda program: program.name in ("cluster", "gateway"), ["--exact", *TIMING_TESTS], environment, LIMIT_TESTS)
            return outcome if outcome.failed or outcome.passed == len(TIMING_TESTS) else Outcome(failed=1, reason="a test in TIMING_TESTS does not exist")

        return [
            *self._builds(),
            Step("microbench", micro, beside=True, needs=(BUILD_MICRO,), background=True),
            # The lints get the spare CPU time first, because a check waits for them.
            *(dataclasses.replace(step, background=True) for step in _in_order(simulations, after=("deny",), needs=(BUILD_SIMULATION,))),
            Step("attach cycles", attach_cycles, needs=(BUILD,), beside=True, cores_min=CORES_BUSY),
            *jobs,
            *(self._suite(f"suite {name}", name) for name in FULL_SUITES),
            *(self._tests_of_tools() if on_change else []),
            *(check for check in checks if check.beside),
            Step("hostile peers", self._rust(lambda program: program.name == HOSTILE), needs=(BUILD,)),
            Step("timing", timing, cluster=self._release_cluster, needs=(BUILD_RELEASE, BUILD)),
            *sorted((check for check in checks if not check.beside), key=lambda check: check.cluster is None),
            *([fuzz] if on_change else []),
        ]

    def weekly(self) -> list[Step]:
        """The steps that --weekly adds to --full. Its jobs run one at a time."""
        jobs = [self._job(f"weekly {suite}", suite, job._replace(beside=False)) for suite, job in WEEKLY_JOBS.items()]
        checks = [Check.read(QA / "checks" / name) for name in MANY_CORES_CHECKS]
        repeated = [self._check(check, self._release_cluster, self._release | MANY_CORES, (BUILD_RELEASE,), "32 cores") for check in checks]
        return [self._build_guest("forky", after=(BUILD_TOOLS, *map(_image_step, _images()))), *self._tests_of_tools(), *jobs, *repeated]

    def soak(self) -> list[Step]:
        """The long runs, one at a time."""
        needs, long_form = (BUILD_RELEASE,), {**self._release, "QA_FULL": "1"}
        checks = [
            self._check(dataclasses.replace(check, limit=LIMIT_SOAK_JOB, beside=False), self._release_cluster, long_form, needs, "soak")
            for check in Check.all()
            if check.has_long_form or check.tier in ("changed", "soak")
        ]
        commands = {
            "fuzz": (QA / "fuzz" / "run", "--seconds", "900"),
            "churn": (QA / "bench" / "many", "--churn", "3600", "--churn-pause", "3"),
            "growth": (QA / "bench" / "soak",),
            "demo on a bare Debian": (QA / "fresh", "tools/vstart demo"),
            **{f"client {name}": (QA / "clients" / "prove", name) for name in ("qemu", "fio-verify", "durability", "multipath", "stale")},
        }
        # Its last line has the seed.
        simulations = self._command(QA / "simulate", "--all", "--seeds", "10000", env=self._release, limit=LIMIT_SOAK, judge=_with_last_line)
        suites = sorted(path.name for path in SUITES.iterdir() if path.is_dir() and not path.name.startswith("."))
        return [
            self._build_release(),
            *sorted(checks, key=lambda check: check.cluster is None),
            *(self._suite(f"soak suite {name}", name, soak=True) for name in suites),
            *(self._suite(f"soak suite {name} {fragment}", name, *_fragment(name, fragment), soak=True) for name, fragment in SOAK_FRAGMENTS.items()),
            Step("soak simulations", simulations),
            *(Step(f"soak {name}", self._command(*words, env=self._release, limit=LIMIT_SOAK), needs=needs) for name, words in commands.items()),
        ]

    def _command(self, *words: object, env: Mapping[str, str] | None = None, limit: int = LIMIT_SCRIPT, judge: Judge = steps.by_status) -> Run:
        return lambda context: steps.run_command(context, words, env or self._dev, limit, judge)

    def _rust(self, wanted: Callable[[Program], bool], *arguments: str, env: Mapping[str, str] | None = None, limit: int = LIMIT_TESTS) -> Run:
        return lambda context: self._tests.run(context, wanted, arguments, env or {}, limit)

    def _simulate(self, filters: Sequence[str]) -> Run:
        return lambda context: self._simulation.run(context, lambda program: program.name == SIMULATION, filters, MANY_SEEDS, LIMIT_BACKGROUND)

    def _build_release(self) -> Step:
        words = ("nice", self._cargo, "build", "--locked", *build.arguments("release"), "--bin=lus-load")
        return Step(BUILD_RELEASE, self._command(*words, limit=LIMIT_BACKGROUND), beside=True, stage=Stage.BUILDS)

    def _builds(self) -> list[Step]:
        """The later optimized builds reuse crates of the first. Guest images share a lock and apt's lists, so they take turns."""
        releases = {BUILD_LAST_RELEASE: LAST_RELEASE_COMMIT, BUILD_EARLIER_RELEASE: EARLIER_RELEASE_COMMIT}
        released = {name: self._command("nice", QA / "lib" / "build-released", commit, limit=LIMIT_BACKGROUND) for name, commit in releases.items()}
        micro = self._command("nice", QA / "bench" / "micro", "--build-only", limit=LIMIT_CARGO)
        images = _images()
        return [
            self._build_release(),
            *(Step(name, run, beside=True, after=(BUILD_RELEASE,), stage=Stage.BUILDS) for name, run in released.items()),
            Step(BUILD_MICRO, micro, beside=True, after=(BUILD_RELEASE,), stage=Stage.BUILDS),
            Step(BUILD_SIMULATION, lambda context: self._simulation.build(context, LIMIT_BACKGROUND), beside=True, stage=Stage.BUILDS),
            Step("build cargo-deny", lambda context: deny.install(context, self._cargo, self._dev), beside=True, stage=Stage.BUILDS),
            Step(BUILD_TOOLS, self._command(QA / "lib" / "build-tools", limit=LIMIT_SUITE), beside=True, stage=Stage.BUILDS),
            *(self._build_guest(guest, after=(BUILD_TOOLS, *map(_image_step, images[:index]))) for index, guest in enumerate(images)),
        ]

    def _build_guest(self, guest: str, after: tuple[str, ...]) -> Step:
        run = self._command(QA / "vm", "build", *(() if guest == DEBIAN else ("--kernel", guest)), limit=LIMIT_SUITE)
        return Step(_image_step(guest), run, beside=True, after=after, stage=Stage.BUILDS)

    def _tests_of_tools(self) -> list[Step]:
        """Tests of qa/run and tools/vstart, not of the product."""
        runner = self._command(QA / "tests" / "test_runner.py", env=self._release, limit=LIMIT_SUITE)
        return [Step("qa runner", runner, beside=True, needs=(BUILD_RELEASE,)), *self._release_checks("weekly")]

    def _release_checks(self, *tiers: str) -> list[Step]:
        # Until a check is measured, its time limit stands for its length. Checks with equal shares fit together best.
        checks = sorted((check for check in Check.all() if check.tier in tiers), key=lambda check: (check.cores_min, -check.limit))
        made = [_with_guest(self._check(check, self._release_cluster, self._release, (BUILD_RELEASE,)), check.guest) for check in checks]
        releases = (BUILD_LAST_RELEASE, BUILD_EARLIER_RELEASE)
        made = [dataclasses.replace(step, needs=(*step.needs, *releases)) if step.name == "qa upgrade" else step for step in made]
        # This check asks cargo for an example of the dev build, and the lints hold the lock of that folder.
        return [dataclasses.replace(step, needs=(*step.needs, BUILD), after=("tests doc",)) if step.name == "qa placement" else step for step in made]

    def _job(self, name: str, suite: str, job: Job) -> Step:
        step = self._suite(name, suite, "--filter", job.filter, *_fragment(suite, job.fragment))
        needs = (*step.needs, BUILD_LAST_RELEASE) if suite == "upgrade" else step.needs
        return _with_guest(dataclasses.replace(step, beside=job.beside, needs=needs), job.guest)

    def _suite(self, name: str, suite: str, *words: object, soak: bool = False) -> Step:
        needs = (BUILD_RELEASE,) if soak else (BUILD_RELEASE, BUILD_TOOLS)
        return Step(name, self._qa_run(name, suite, *words, env=self._release, soak=soak), beside=not soak, needs=needs)

    def _qa_run(self, name: str, suite: str, *words: object, env: Mapping[str, str], soak: bool = False) -> Run:
        limit, job_limit = (LIMIT_SOAK, LIMIT_SOAK_JOB) if soak else (LIMIT_SUITE, LIMIT_SUITE - 100)
        # In qa/run's own folder, the following steps would displace the logs of a failed job.
        archive = WORK / "jobs" / name.removeprefix("suite ").replace(" ", "-")
        words = (QA / "run", f"lus/{suite}", "--no-build", "--timeout", job_limit, "--archive", archive, *words)

        def run(context: Context) -> Outcome:
            shutil.rmtree(archive, ignore_errors=True)
            outcome: Outcome = steps.run_command(context, words, env, limit, steps.by_last_line)
            if outcome.failed and archive.exists():
                shutil.rmtree(archive.with_suffix(".failed"), ignore_errors=True)
                subprocess.run(["cp", "--archive", "--link", archive, archive.with_suffix(".failed")], check=False)
            return outcome

        return run

    def _check(self, check: Check, shared: SharedCluster, environment: Mapping[str, str], needs: tuple[str, ...], prefix: str = "qa") -> Step:
        name, cluster = f"{prefix} {check.path.name}", shared if check.uses_shared_cluster else None

        def judge(status: int, log: pathlib.Path) -> Outcome:
            # tools/check installs everything that these tiers need, so their checks have no reason to skip.
            if status == SKIPPED_STATUS and check.tier not in DEV_TIERS:
                return Outcome(skipped=1, reason=" ".join(ui.tail(log, 1)) or "no reason given")
            outcome: Outcome = steps.by_status(status, log)
            if outcome.passed:
                outcome.reason = "; ".join(re.findall(rf"(?m)^\[[ \d.]+\] ({LATE}.*)", log.read_text(errors="replace")))
            return outcome

        def run(context: Context) -> Outcome:
            measured = step_times.load().get(name)
            limit = max(check.limit, round(SLOWDOWN_MAX * measured.seconds) if measured else 0)
            outcome = steps.run_command(context, [check.path], {**environment, **(cluster.exports() if cluster else {})}, limit, judge)
            stopped = cluster.stopped() if cluster else []
            return Outcome(failed=1, reason=f"it left {' '.join(stopped)} not running") if stopped and outcome.passed else outcome

        return Step(name, run, cluster=cluster, beside=check.beside, needs=needs, cores_min=check.cores_min)

    def _layout(self, context: Context) -> Outcome:
        begun = time.thread_time()
        words = [self._cargo, "metadata", "--format-version=1", "--no-deps"]
        done = subprocess.run(words, cwd=ROOT, env=self._dev, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        problems = layout.problems(ROOT, json.loads(done.stdout)) if done.returncode == 0 else [done.stderr]
        context.log.write_text("".join(f"{problem}\n" for problem in problems))
        context.add_cpu(time.thread_time() - begun)
        return Outcome(failed=1) if problems else Outcome(passed=1)


def prerequisites(chosen: Sequence[Step]) -> list[dict[str, str]]:
    """The Debian packages that the checks and suites among these steps would otherwise install while other steps run."""
    names = {step.name for step in chosen}
    boot = [runpy.run_path(str(QA / "lib" / "san_boot" / "__init__.py"))["PACKAGES"]] if "suite boot" in names else []
    return [*(check.prerequisites for check in Check.all() if f"qa {check.path.name}" in names), *boot]


def _images() -> list[str]:
    """The guests of --full that need an image."""
    return sorted({job.guest for job in FULL_JOBS.values() if job.guest} - {FIRMWARE})


def _image_step(guest: str) -> str:
    return f"build guest {guest}"


def _with_guest(step: Step, guest: str | None) -> Step:
    if guest is None:
        return step
    return dataclasses.replace(step, stage=Stage.GUESTS, needs=step.needs if guest == FIRMWARE else (*step.needs, _image_step(guest)))


def _in_order(runs: Mapping[str, Run], after: tuple[str, ...] = (), needs: tuple[str, ...] = ()) -> list[Step]:
    """Steps that run one after the other, beside other steps."""
    names = list(runs)
    return [Step(name, runs[name], beside=True, after=(*after, *names[:index]), needs=needs) for index, name in enumerate(names)]


def _fragment(suite: str, name: str | None) -> tuple[object, ...]:
    return ("--override", SUITES / suite / f"{name}.yaml.disable") if name else ()


def _with_last_line(status: int, log: pathlib.Path) -> Outcome:
    return dataclasses.replace(steps.by_status(status, log), reason=" ".join(ui.tail(log, 1)))
