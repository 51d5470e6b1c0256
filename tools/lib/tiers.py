"""The steps of tools/check, in tiers: the default, `--ci`, `--full` and `--weekly`, each of which contains the one before, and `--soak`."""

import dataclasses
import json
import os
import pathlib
import re
import subprocess
from collections.abc import Callable, Mapping

import build
import deny
import layout
import steps
import ui
from build import ROOT
from check_cluster import SharedCluster
from rust_tests import Program, RustTests
from steps import Context, Outcome, Step
from ui import Failure

WORK = ROOT / "target" / "check"
QA = ROOT / "qa"
SUITES = QA / "suites" / "lus"
LUS = ROOT / "tools" / "lus"
PYTHON = ("/usr/bin/python3", "-B")

BUILD, BUILD_RELEASE, BUILD_LAST_RELEASE = "build", "build release", "build last release"
# The version from which --full upgrades.
LAST_RELEASE, LAST_RELEASE_COMMIT = "0.7", "0f1fef5"

# Suites that --full runs completely.
FULL_SUITES = ("smoke", "clients", "auth", "durability")
# Single jobs that --full runs, under names that begin with their suite: a text in the job's description, and a fragment that shortens the job.
FULL_JOBS = {
    "admin-model": ("admin-model", None),
    "nvme": ("workload/basic", None),
    "nvme procedures": ("workload/procedures", None),
    "nvme copy": ("workload/copy", None),
    "nvme tls": ("workload/tls", None),
    "platforms": ("workload/os-brick", None),
    "platforms libvirt": ("workload/libvirt", None),
    "platforms watchdogs": ("workload/watchdogs", None),
    "multipath": ("fault/restart", "short"),
    "kernel": ("workload/boot", None),
    "conformance": ("block/512 one-copy roles store/ram", None),
    "thrash": ("thrash", "short"),
    "boot": ("kind/ipxe", None),
    "stale-write": ("kind/portal-move-brief", None),
    "failover": ("daemons/3 fault/kill", None),
    "cluster-hosts": ("workload/queued-writes", None),
}
# --weekly adds one job of each suite that --full leaves out, and of some others: a text in the job's description.
WEEKLY_JOBS = {
    "reservations": "workload",
    "restart": "one-copy order roles} fio what/lusd",
    "rbd-features": "workload/clone",
    "cluster-hosts": "workload/agents",
    "calm": "what/osd-stop",
    "nvme": "workload/forky",
}
# --soak runs every suite as it is, and these suites once more with a fragment that makes them harder.
SOAK_FRAGMENTS = {"admin-model": "long", "thrash": "long", "calm": "overload", "failover": "long", "durability": "long", "stale-write": "long"}
# Rust test programs that have a step of their own. `hostile` measures time.
DATA_PATH, SIMULATION, HOSTILE = "data_path", "simulation", "hostile"
# The default tier runs the first of the seeds that --ci runs.
FEW_SEEDS = {"LUS_SIM_SEEDS": "10"}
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
# Also for optimized builds. At their low priority they get little CPU time while suites run.
LIMIT_BACKGROUND = 3 * 3600
LIMIT_SOAK_JOB = 5400
LIMIT_SOAK = 12 * 3600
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

    @classmethod
    def all(cls) -> list["Check"]:
        """Files that are not executable are helpers of the checks."""
        return [cls.read(path) for path in sorted((QA / "checks").iterdir()) if path.is_file() and os.access(path, os.X_OK)]

    @classmethod
    def read(cls, path: pathlib.Path) -> "Check":
        text = path.read_text(errors="replace")
        settings = dict(re.findall(r"^# (tier|time-limit|beside|cluster): (\S+)$", text, re.MULTILINE))
        tier, beside = settings.get("tier", "full"), settings.get("beside") == "others"
        if tier not in (*DEV_TIERS, "full", "changed", "soak"):
            raise Failure(f"{path}: unknown tier '{tier}'", "use default, ci, full, changed or soak")
        shared = tier in DEV_TIERS or not (beside or settings.get("cluster") == "own")
        return cls(path, tier, int(settings.get("time-limit", LIMIT_CHECK)), beside or tier in DEV_TIERS, shared, "qa.full()" in text)


class Tiers:
    """Makes the steps. The default tier and --ci use the dev profile. The other tiers test the optimized programs."""

    def __init__(self, cargo: str, jobs: int | None, keep: bool) -> None:
        self._cargo = cargo
        self._dev = {**build.environment(), "CARGO_TERM_COLOR": "never", build.PROFILE_VARIABLE: "dev"}
        if jobs:
            self._dev["CARGO_BUILD_JOBS"] = str(jobs)
        self._release = {**self._dev, build.PROFILE_VARIABLE: "release"}
        self._tests = RustTests(cargo, self._dev)
        self._dev_cluster = SharedCluster("cluster", WORK / "cluster", 2, "dev", keep)
        self._release_cluster = SharedCluster("release cluster", WORK / "release", 1, "release", keep)
        self.clusters = (self._dev_cluster, self._release_cluster)

    def gate(self, ci: bool = False) -> list[Step]:
        """No step of this tier asserts on wall-clock time, so all of them can overlap. `ci` adds the lints and the slower tests."""
        cluster, cargo = self._dev_cluster, self._cargo
        static = {
            "tools": self._command(*PYTHON, "-m", "unittest", "discover", "-s", ROOT / "tools" / "lib"),
            "mgr module": self._command(*PYTHON, ROOT / "tools" / "mgr" / "test_lus.py"),
        }
        static_in_ci = {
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
        lints = {
            "clippy": self._command("nice", cargo, "clippy", *everything, "--all-targets", "--", "-D", "warnings", limit=LIMIT_CARGO),
            "docs": self._command("nice", cargo, "doc", *everything, "--no-deps", env={**self._dev, "RUSTDOCFLAGS": "-D warnings"}, limit=LIMIT_CARGO),
            "tests doc": self._command("nice", cargo, "test", *everything, "--doc", "--no-fail-fast", limit=LIMIT_CARGO, judge=steps.by_test_results),
            "deny": lambda context: deny.policy(context, cargo, self._dev),
            "deny advisories": lambda context: deny.advisories(context, cargo, self._dev),
        }
        tests = {
            "tests": self._rust(lambda program: not program.needs_cluster and program.name not in (DATA_PATH, SIMULATION, HOSTILE), "--test-threads=4"),
            # The tests of the data path mostly wait for their virtual clocks.
            "tests data path": self._rust(lambda program: program.name == DATA_PATH, "--test-threads=6"),
            # The exhaustive tests, of every step and every rule, take minutes and are part of --full.
            "tests simulation": self._rust(lambda program: program.name == SIMULATION, "--skip", "every_", env=None if ci else FEW_SEEDS),
        }

        def cluster_tests(name: str, of_lus: bool) -> Step:
            def is_wanted(program: Program) -> bool:
                return program.needs_cluster and (pathlib.Path(program.folder) == LUS) == of_lus

            def run(context: Context) -> Outcome:
                return self._tests.run(context, is_wanted, ["--test-threads=4"], cluster.exports(), LIMIT_TESTS)

            return Step(name, run, cluster=cluster, beside=True, needs=(BUILD,))

        def checks(tier: str) -> list[Step]:
            return [self._check(check, cluster, self._dev, (BUILD,)) for check in Check.all() if check.tier == tier]

        return [
            Step(BUILD, lambda context: self._tests.build(context, LIMIT_CARGO), beside=True),
            *_in_order(static | static_in_ci if ci else static),
            cluster_tests("cluster tests", of_lus=False),
            *checks("default"),
            *([cluster_tests("cluster tests of lus", of_lus=True), *checks("ci")] if ci else []),
            *_in_order(tests, needs=(BUILD,)),
            *_in_order(lints if ci else {}, after=(BUILD,)),
        ]

    def full(self, on_change: bool = False) -> list[Step]:
        """The steps that --full adds to --ci. Steps that measure time come last and run alone.

        `on_change` adds the steps of --soak that --changed and --only can select."""
        needs = (BUILD_RELEASE,)
        wanted = [check for check in Check.all() if check.tier == "full" or (on_change and check.tier == "changed")]
        # A check's time limit stands for its length.
        checks = [self._check(check, self._release_cluster, self._release, needs) for check in sorted(wanted, key=lambda check: -check.limit)]
        simulation = self._rust(lambda program: program.name == SIMULATION, env={"LUS_SIM_SEEDS": "200", "LUS_SIM_ISCSI_SEEDS": "2000"}, limit=LIMIT_BACKGROUND)
        computing = {"microbench": self._command(QA / "bench" / "micro", limit=LIMIT_BACKGROUND, judge=_with_last_line)}
        if on_change:
            # The instrumented build takes far longer than the run.
            computing["fuzz"] = self._command(QA / "fuzz" / "run", "--seconds", "5", limit=LIMIT_BACKGROUND)
        # Checks that run alone would otherwise build it while nothing else runs.
        load = self._command("nice", self._cargo, "build", "--locked", "--release", "-p", "lus-load", limit=LIMIT_BACKGROUND)
        last_release = self._command("nice", QA / "lib" / "build-released", LAST_RELEASE_COMMIT, limit=LIMIT_BACKGROUND)
        upgrade = self._suite("suite upgrade", "upgrade", "--filter", f"from/{LAST_RELEASE}", *_fragment("upgrade", "short"))
        jobs = [self._suite(f"suite {name}", name.split()[0], "--filter", job, *_fragment(name, fragment)) for name, (job, fragment) in FULL_JOBS.items()]

        def attach_cycles(context: Context) -> Outcome:
            outcome = self._tests.run(context, lambda program: program.name == "lus_map", ["many_attach_cycles"], {"LUS_ATTACH_CYCLES": "100000"}, LIMIT_SUITE)
            return outcome if outcome.failed or outcome.passed == 1 else Outcome(failed=1, reason="the test does not exist")

        def timing(context: Context) -> Outcome:
            environment = {**self._release_cluster.exports(), "LUS_TEST_TIMING": "1"}
            outcome = self._tests.run(context, lambda program: program.name in ("cluster", "gateway"), ["--exact", *TIMING_TESTS], environment, LIMIT_TESTS)
            return outcome if outcome.failed or outcome.passed == len(TIMING_TESTS) else Outcome(failed=1, reason="a test in TIMING_TESTS does not exist")

        return [
            self._build_release(),
            Step("whole simulation", simulation, needs=(BUILD,), background=True),
            Step("attach cycles", attach_cycles, needs=(BUILD,), beside=True),
            # A fuzz target fails if one input takes too long, so it cannot run at the lowest priority.
            *(Step(name, run, beside=True, after=needs, background=name != "fuzz") for name, run in computing.items()),
            # The long steps start first, so that none is left to wait for at the end.
            *(dataclasses.replace(job, cpu_bound=True) for job in jobs),
            Step(BUILD_LAST_RELEASE, last_release, beside=True, after=needs),
            dataclasses.replace(upgrade, needs=(*needs, BUILD_LAST_RELEASE)),
            Step("build lus-load", load, beside=True, after=needs),
            Step("qa runner", self._command(QA / "tests" / "test_runner.py", env=self._release, limit=LIMIT_SUITE), beside=True, needs=needs),
            *(self._suite(f"suite {name}", name) for name in FULL_SUITES),
            *(check for check in checks if check.beside),
            Step("hostile peers", self._rust(lambda program: program.name == HOSTILE), needs=(BUILD,)),
            Step("timing", timing, cluster=self._release_cluster, needs=(BUILD_RELEASE, BUILD)),
            *sorted((check for check in checks if not check.beside), key=lambda check: check.cluster is None),
        ]

    def weekly(self) -> list[Step]:
        """The steps that --weekly adds to --full, one at a time."""
        return [dataclasses.replace(self._suite(f"weekly {suite}", suite, "--filter", job), beside=False) for suite, job in WEEKLY_JOBS.items()]

    def soak(self) -> list[Step]:
        """The long runs, one at a time."""
        needs, long_form = (BUILD_RELEASE,), {**self._release, "QA_FULL": "1"}
        checks = [
            self._check(dataclasses.replace(check, limit=LIMIT_SOAK_JOB, beside=False), self._release_cluster, long_form, needs, "soak")
            for check in Check.all()
            if check.has_long_form or check.tier in ("changed", "soak")
        ]
        commands = {
            "simulation": (QA / "simulate", "--seeds", "10000"),
            "iscsi simulation": (QA / "simulate", "--iscsi", "--seeds", "50000"),
            "fuzz": (QA / "fuzz" / "run", "--seconds", "900"),
            "churn": (QA / "bench" / "many", "--churn", "3600", "--churn-pause", "3"),
            "demo on a bare Debian": (QA / "fresh", "tools/vstart demo"),
            **{f"client {name}": (QA / "clients" / "prove", name) for name in ("qemu", "fio-verify", "durability", "multipath", "stale")},
        }
        suites = sorted(path.name for path in SUITES.iterdir() if path.is_dir() and not path.name.startswith("."))
        return [
            self._build_release(),
            *sorted(checks, key=lambda check: check.cluster is None),
            *(self._suite(f"soak suite {name}", name, soak=True) for name in suites),
            *(self._suite(f"soak suite {name} {fragment}", name, *_fragment(name, fragment), soak=True) for name, fragment in SOAK_FRAGMENTS.items()),
            *(Step(f"soak {name}", self._command(*words, env=self._release, limit=LIMIT_SOAK), needs=needs) for name, words in commands.items()),
        ]

    def _command(self, *words: object, env: Mapping[str, str] | None = None, limit: int = LIMIT_SCRIPT, judge: Judge = steps.by_status) -> Run:
        return lambda context: steps.run_command(context, words, env or self._dev, limit, judge)

    def _rust(self, wanted: Callable[[Program], bool], *arguments: str, env: Mapping[str, str] | None = None, limit: int = LIMIT_TESTS) -> Run:
        return lambda context: self._tests.run(context, wanted, arguments, env or {}, limit)

    def _build_release(self) -> Step:
        words = ("nice", self._cargo, "build", "--locked", *build.arguments("release"))
        return Step(BUILD_RELEASE, self._command(*words, limit=LIMIT_BACKGROUND), beside=True, after=(BUILD,))

    def _suite(self, name: str, suite: str, *words: object, soak: bool = False) -> Step:
        limit, job_limit = (LIMIT_SOAK, LIMIT_SOAK_JOB) if soak else (LIMIT_SUITE, LIMIT_SUITE - 100)
        words = (QA / "run", f"lus/{suite}", "--no-build", "--timeout", job_limit, *words)
        return Step(name, self._command(*words, env=self._release, limit=limit, judge=steps.by_last_line), beside=not soak, needs=(BUILD_RELEASE,))

    def _check(self, check: Check, shared: SharedCluster, environment: Mapping[str, str], needs: tuple[str, ...], prefix: str = "qa") -> Step:
        cluster = shared if check.uses_shared_cluster else None

        def judge(status: int, log: pathlib.Path) -> Outcome:
            # tools/check installs everything that these tiers need, so their checks have no reason to skip.
            if status == SKIPPED_STATUS and check.tier not in DEV_TIERS:
                return Outcome(skipped=1, reason=" ".join(ui.tail(log, 1)) or "no reason given")
            return steps.by_status(status, log)

        def run(context: Context) -> Outcome:
            outcome = steps.run_command(context, [check.path], {**environment, **(cluster.exports() if cluster else {})}, check.limit, judge)
            stopped = cluster.stopped() if cluster else []
            return Outcome(failed=1, reason=f"it left {' '.join(stopped)} not running") if stopped and outcome.passed else outcome

        return Step(f"{prefix} {check.path.name}", run, cluster=cluster, beside=check.beside, needs=needs)

    def _layout(self, context: Context) -> Outcome:
        words = [self._cargo, "metadata", "--format-version=1", "--no-deps"]
        done = subprocess.run(words, cwd=ROOT, env=self._dev, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        problems = layout.problems(ROOT, json.loads(done.stdout)) if done.returncode == 0 else [done.stderr]
        context.log.write_text("".join(f"{problem}\n" for problem in problems))
        return Outcome(failed=1) if problems else Outcome(passed=1)


def _in_order(runs: Mapping[str, Run], after: tuple[str, ...] = (), needs: tuple[str, ...] = ()) -> list[Step]:
    """Steps that run one after the other, beside other steps."""
    names = list(runs)
    return [Step(name, runs[name], beside=True, after=(*after, *names[:index]), needs=needs) for index, name in enumerate(names)]


def _fragment(suite: str, name: str | None) -> tuple[object, ...]:
    return ("--override", SUITES / suite / f"{name}.yaml.disable") if name else ()


def _with_last_line(status: int, log: pathlib.Path) -> Outcome:
    return dataclasses.replace(steps.by_status(status, log), reason=" ".join(ui.tail(log, 1)))
