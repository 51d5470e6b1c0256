"""Tests of how tools/check chooses and orders its steps."""

import contextlib
import dataclasses
import fnmatch
import io
import json
import os
import pathlib
import subprocess
import tempfile
import threading
import tomllib
import unittest
import unittest.mock

import build
import changed
import check
import packages
import results
import schedule
import sources
import steps
import tiers
from rust_tests import Program
from steps import Outcome, Step
from ui import Failure


def chosen(*words):
    plan = tiers.Tiers("cargo", None, False)
    with contextlib.redirect_stderr(io.StringIO()):
        selected = check.choose(plan, check._parser().parse_args(words))
    return {step.name: step for step in check.arrange(plan, selected, 2)}


def release_order(version):
    numbers, _, candidate = version.partition("-rc.")
    return [*map(int, numbers.split("."))], not candidate, int(candidate or 0)


class Tiers(unittest.TestCase):
    def test_every_check_and_suite_is_in_a_tier(self):
        names = {*chosen("--weekly"), *chosen("--soak")}
        for path in (tiers.QA / "checks").iterdir():
            if os.access(path, os.X_OK):
                self.assertTrue({f"qa {path.name}", f"soak {path.name}"} & names, path.name)
            if "qa.full()" in path.read_text():
                self.assertIn(f"soak {path.name}", names)
        for path in tiers.SUITES.glob("[!.]*/"):
            self.assertIn(f"soak suite {path.name}", names)

    def test_full_upgrades_from_the_newest_stored_releases(self):
        versions = {dump.parent.name: json.loads(dump.read_text())["daemons"][0]["version"] for dump in tiers.QA.glob("released/*/dump.json")}
        newest = sorted(versions, key=lambda commit: release_order(versions[commit]))[-2:]
        self.assertEqual(newest, [tiers.EARLIER_RELEASE_COMMIT, tiers.LAST_RELEASE_COMMIT])
        self.assertIn(", ".join(f'"{versions[commit]}": "{commit}"' for commit in newest) + "}", (tiers.QA / "checks" / "upgrade").read_text())
        self.assertLess({tiers.BUILD_LAST_RELEASE, tiers.BUILD_EARLIER_RELEASE}, set(chosen("--full")["qa upgrade"].needs))
        self.assertIn(tiers.LAST_RELEASE_COMMIT, (tiers.SUITES / "upgrade" / "from" / f"{tiers.LAST_RELEASE}.yaml").read_text())
        self.assertIn(tiers.BUILD_LAST_RELEASE, chosen("--full", "--only", "suite upgrade"))

    def test_each_tier_contains_the_smaller_one(self):
        self.assertLess(set(chosen("--quick")), set(chosen()))
        self.assertLess(set(chosen()), set(chosen("--ci")))
        self.assertLess(set(chosen("--ci")), set(chosen("--full")))
        self.assertLess(set(chosen("--full")), set(chosen("--weekly")))
        self.assertEqual(list(chosen("--ci", "--full")), list(chosen("--full")))

    def test_ci_adds_the_lints_and_the_slower_tests(self):
        lints = {"format", "layout", "python", "clippy", "docs", "tests doc", "deny", "deny advisories"}
        self.assertLess({*lints, "cluster tests of lus", "qa admin-model", "qa conformance", "harness"}, set(chosen("--ci")) - set(chosen()))
        self.assertLess({"tests", "tests data path", "tests simulation", "cluster tests", "qa kill", "qa stale-write"}, set(chosen()))
        self.assertIn("exec tools/check --ci ", (build.ROOT / ".ci" / "run").read_text())

    def test_ci_runs_each_rust_test_program_once_and_with_all_seeds(self):
        programs = [
            Program("cluster", "of lus", str(tiers.LUS), True),
            Program("cluster", "of ceph", str(build.ROOT / "lusd" / "ceph"), True),
            *(Program(name, name, str(tiers.LUS), False) for name in ("lus", tiers.DATA_PATH, tiers.SIMULATION)),
        ]

        def runs(*words):
            ran = []

            def run(_tests, _context, wanted, _arguments, environment, _limit):
                ran.extend((program.path, environment.get("LUS_SIM_SEEDS")) for program in programs if wanted(program))

            with unittest.mock.patch.object(tiers.RustTests, "run", run), unittest.mock.patch.object(tiers.SharedCluster, "exports", lambda _: {}):
                for name, step in chosen(*words).items():
                    if "tests" in name and name != "tests doc":
                        step.run(None)
            return ran

        self.assertCountEqual(runs("--ci"), [(program.path, None) for program in programs])
        self.assertCountEqual(runs(), [("of ceph", None), ("lus", None), (tiers.DATA_PATH, None), (tiers.SIMULATION, "10")])

    def test_only_exhaustive_simulations_are_left_to_full(self):
        def runs(test, *words):
            """How often the tier runs a test of the simulation, by the rules of libtest's filters."""
            found = []

            def run(_tests, _context, _wanted, arguments, _environment, _limit):
                filters = " ".join(arguments).replace("--skip ", "--skip=").split()
                skips = [word.removeprefix("--skip=") for word in filters if word.startswith("--skip=")]
                names = [word for word in filters if not word.startswith("--")] or [""]
                found.append(any(name in test for name in names) and not any(skip in test for skip in skips))

            with unittest.mock.patch.object(tiers.RustTests, "run", run):
                for name, step in chosen(*words).items():
                    if "simulation" in name and name != tiers.BUILD_SIMULATION:
                        step.run(None)
            return sum(found)

        for test, counts in {
            "crashes::node_that_crashes_on_every_lu_gets_none_suspended": [0, 1, 2],
            "tests::holds_at_every_portal": [1, 1, 2],
            "iscsi::tests::one": [1, 1, 2],
            "nvme::barriers::one": [1, 1, 2],
            "iscsi::tests::exhaustive::one": [0, 0, 1],
        }.items():
            self.assertEqual([runs(test), runs(test, "--ci"), runs(test, "--full")], counts, test)

    def test_the_whole_simulation_runs_the_program_of_its_optimized_build(self):
        def cargo(words, **_):
            profile = next((word.removeprefix("--profile=") for word in words if word.startswith("--profile=")), "dev")
            artifact = {"reason": "compiler-artifact", "profile": {"test": True}, "target": {"name": tiers.SIMULATION}, "manifest_path": "Cargo.toml"}
            return subprocess.CompletedProcess(words, 0, json.dumps(artifact | {"executable": profile}))

        plan = chosen("--only", "whole simulation nvme")
        log = pathlib.Path(self.enterContext(tempfile.NamedTemporaryFile()).name)
        with unittest.mock.patch.object(steps, "run_command", return_value=Outcome(passed=1)) as run, unittest.mock.patch.object(subprocess, "run", cargo):
            for step in plan.values():
                step.run(steps.Context("step", log))
        profiles = tomllib.loads((build.ROOT / "Cargo.toml").read_text())["profile"]
        self.assertGreater(profiles[run.call_args.args[1][3]].get("opt-level", 0), 0)

    def test_each_slow_test_exists_and_only_the_default_tier_skips_it(self):
        def skipped(*words):
            with unittest.mock.patch.object(tiers.RustTests, "run") as run:
                for name in ("tests", "tests data path"):
                    chosen(*words)[name].run(None)
            return [[word.removeprefix("--skip=") for word in call.args[2] if word.startswith("--skip=")] for call in run.call_args_list]

        self.assertEqual([skipped(), skipped("--ci")], [[list(tiers.SLOW_TESTS)] * 2, [[], []]])
        sources = "".join(path.read_text() for folder in ("lusd/tests", "tools") for path in (tiers.ROOT / folder).rglob("*.rs"))
        self.assertEqual([name for name in tiers.SLOW_TESTS if f"fn {name.rpartition('::')[2]}" not in sources], [])

    def test_the_weekly_run_has_a_job_of_every_suite(self):
        run = {name.split()[1] for name in chosen("--weekly") if name.startswith(("suite ", "weekly "))}
        self.assertEqual(run, {path.name for path in tiers.SUITES.glob("[!.]*/")})

    def test_the_gate_has_one_cluster_and_no_release_build(self):
        ci = chosen("--ci")
        self.assertEqual([name for name in ci if name.endswith("starts")], ["cluster starts"])
        self.assertNotIn(tiers.BUILD_RELEASE, ci)
        self.assertTrue(all(step.cluster for name, step in ci.items() if (tiers.QA / "checks" / name.removeprefix("qa ")).exists()))
        self.assertFalse(any(step.cluster for step in chosen("--quick").values()))

    def test_only_adds_the_build_and_the_cluster(self):
        self.assertEqual(list(chosen("--only", "clippy")), ["clippy"])
        self.assertEqual(list(chosen("--only", "qa kill")), ["build", "cluster starts", "qa kill", "cluster stops"])
        self.assertEqual(list(chosen("--only", "suite clients")), ["build release", "build test tools", "suite clients"])
        with self.assertRaises(Failure):
            chosen("--quick", "--only", "suite clients")

    def test_checks_that_measure_time_run_alone_or_beside_few(self):
        full = chosen("--full")
        for name in ("qa api", "qa partitions", "qa two-daemons"):
            self.assertGreaterEqual(full[name].share, 0.75 / 2, name)
        for name in ("hostile peers", "timing", "qa daemon", "qa floating-portals", "qa images", "qa memory", "qa no-retry", "qa one-pool-hangs", "qa restart"):
            self.assertFalse(full[name].beside, name)
        self.assertFalse(full["suite platforms watchdogs"].beside)

    def test_every_tier_can_be_scheduled(self):
        for words in ((), ("--quick",), ("--ci",), ("--core",), ("--core", "--ci"), ("--full",), ("--weekly",), ("--soak",)):
            plan = list(chosen(*words).values())
            self.assertCountEqual(schedule.run(plan, lambda index: index, lambda: None), range(len(plan)))


class Changed(unittest.TestCase):
    def setUp(self):
        self.added = [step.name for step in tiers.Tiers("cargo", None, False).full(on_change=True)]

    def tree(self, files):
        root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        return root

    def test_paths_select_their_steps(self):
        for path, wanted in {
            "qa/checks/images": {"qa images"},
            "qa/suites/lus/smoke/base.yaml": {"suite smoke"},
            "tools/lus/src/api/call.rs": {"qa api", "qa api-edits"},
            "lusd/scsi/tests/device_server/atomic.rs": set(),
            "qa/lib/test_cu.py": {"suite conformance"},
            "doc/internals/map.md": set(),
            "lus-map/src/map/wire.rs": set(self.added),
            "a/new/folder.rs": set(self.added),
        }.items():
            self.assertEqual(changed.covering([path], self.added), wanted, path)

    def test_a_broad_rule_does_not_hide_the_step_that_was_written_for_a_file(self):
        for path, step in {
            "tools/lus/src/lu/flatten.rs": "qa operations",
            "lusd/control/src/owner/quarantine.rs": "qa quarantine",
            "lusd/block/src/gate.rs": "qa paused-host",
            "lusd/tasks/src/registry/port_epochs.rs": "suite stale-write",
            "lusd/tasks/src/task_set.rs": "whole simulation iscsi",
            "tools/lus/src/access/tls.rs": "suite nvme tls",
            "doc/hosts/lus-nvme-connect": "suite nvme tls",
            "lusd/tcp/src/round.rs": "hostile peers",
            "lusd/nvme-tcp/src/admin.rs": "qa nvme-admin",
        }.items():
            self.assertIn(step, changed.covering([path], self.added), path)

    def test_each_check_and_suite_names_code_of_the_product(self):
        named = {rule.step for rule in changed.rules() if any(glob.startswith(("lus", "tools/")) for glob in rule.globs)}
        # These test the test tools.
        named |= {"qa runner", *fnmatch.filter(self.added, "qa vstart-*")}
        self.assertEqual([step for step in self.added if step.startswith(("qa ", "suite ")) and step not in named], [], "add a line '# covers: GLOB ...'")

    def test_headers_name_the_covered_files(self):
        root = self.tree(
            {
                "qa/checks/new": "# covers: lusd/scsi/* !lusd/scsi/src/spc/*\n# covers: */spc/vpd.rs lusd/scsi/tests/one.rs lus-map/*\n",
                "qa/suites/lus/new/covers.txt": "new: doc/a.md\n\nnew job: doc/b.md\n",
            }
        )
        for path, wanted in {
            "qa/checks/new": ["qa new"],
            "lusd/scsi/src/table.rs": ["qa new"],
            "lusd/scsi/src/spc/inquiry.rs": [],
            "lusd/scsi/src/spc/vpd.rs": ["qa new"],
            "lusd/scsi/tests/one.rs": ["qa new"],
            "lusd/scsi/tests/two.rs": [],
            "lusd/scsi/README.md": [],
            "doc/a.md": ["suite new"],
            "doc/b.md": ["suite new job"],
        }.items():
            self.assertEqual([step for step in changed.patterns_of(path, root) if "new" in step], wanted, path)
        self.assertEqual(changed.patterns_of("lus-map/src/lib.rs", root), changed.EVERYTHING, "a header must not narrow the selection")

    def test_a_malformed_line_of_a_suite_is_refused(self):
        for line in ("doc/a.md", "other: doc/a.md"):
            with self.assertRaisesRegex(Failure, "covers.txt"):
                changed.rules(self.tree({"qa/suites/lus/new/covers.txt": line}))

    def test_a_check_of_the_tier_changed_runs_in_soak_and_for_its_files(self):
        self.assertNotIn("qa ansible", chosen("--full"))
        self.assertIn("soak ansible", chosen("--soak"))
        with unittest.mock.patch.object(changed, "paths_since", lambda *_: ["tools/ansible/site.yml"]):
            self.assertIn("qa ansible", chosen("--changed"))

    def test_no_rule_is_stale(self):
        files = subprocess.check_output(["git", "ls-files", "--cached", "--others", "--exclude-standard"], cwd=build.ROOT, text=True).splitlines()
        for glob in {*changed.TESTS_AND_NOTES, *changed.CONTAINED, *(glob for rule in changed.rules() for glob in rule.globs)}:
            self.assertTrue(fnmatch.filter(files, glob.removeprefix("!")), f"no file matches {glob}")
        jobs = [f"suite {line.partition(':')[0]}" for path in tiers.SUITES.glob("*/covers.txt") for line in path.read_text().splitlines() if line]
        for pattern in {*jobs, *(step for step, _, _ in changed.OTHER_STEPS)}:
            self.assertTrue(fnmatch.filter(self.added, pattern), f"no step matches {pattern}")

    def test_committed_renamed_modified_and_new_files_count(self):
        root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

        def git(*words):
            subprocess.run(["git", "-c", "user.name=t", "-c", "user.email=t@example.com", *words], cwd=root, check=True, capture_output=True)

        git("init", "--initial-branch=main")
        for name in ("same", "old name", "modified"):
            (root / name).write_text(name)
        git("add", ".")
        git("commit", "--message=base")
        git("switch", "--create", "work")
        git("mv", "old name", "new name")
        git("commit", "--message=rename")
        (root / "modified").write_text("more")
        (root / "untracked").touch()
        self.assertEqual(changed.paths_since(root, changed.default_revision(root)), ["modified", "new name", "old name", "untracked"])
        self.assertEqual(changed.paths_since(root, "HEAD"), ["modified", "untracked"])
        with self.assertRaisesRegex(Failure, "nosuch"):
            changed.paths_since(root, "nosuch")


class Schedule(unittest.TestCase):
    def test_a_step_that_runs_alone_is_a_barrier(self):
        plan = [Step("a", None, beside=True), Step("alone", None), Step("b", None, beside=True)]
        self.assertIsNone(schedule.next_step(plan, {0}, set()))
        self.assertEqual(schedule.next_step(plan, set(), {0}), 1)
        self.assertIsNone(schedule.next_step(plan, {1}, {0}))

    def test_a_background_step_takes_no_share_and_holds_back_no_step(self):
        plan = [Step("a", None, beside=True), Step("computes", None, background=True, after=("a",)), Step("b", None, beside=True), Step("alone", None)]
        plan = [dataclasses.replace(step, share=1) for step in plan]
        self.assertIsNone(schedule.next_step(plan, {0}, set()))
        self.assertEqual(schedule.next_step(plan, {2}, {0}), 1)
        self.assertEqual(schedule.next_step(plan, {1}, {0}), 2)
        self.assertEqual(schedule.next_step(plan, {1}, {0, 2}), 3)

    def test_a_small_step_uses_the_room_that_a_large_one_cannot(self):
        plan = [Step(str(share), None, beside=True, share=share) for share in (0.5, 0.8, 0.2)]
        self.assertEqual(schedule.next_step(plan, {0}, set()), 2)
        self.assertIsNone(schedule.next_step(plan, {0, 2}, set()))
        self.assertEqual(schedule.next_step(plan, set(), {0}), 1)

    def test_a_skip_is_allowed_only_for_the_named_step(self):
        skips = Step("a", lambda _: Outcome(skipped=1))
        self.assertEqual(self.run_all([skips], {"a"})[0], 0)
        self.assertEqual(self.run_all([skips], {"ab"})[0], 1)
        self.assertEqual(self.run_all([skips, Step("b", None, needs=("a",))], {"a"})[0], 1)
        self.assertEqual(self.run_all([Step("ignored test", lambda _: Outcome(passed=5, skipped=1))])[1][-1], "5 passed, 1 failed, 0 skipped")

    def test_a_background_step_has_the_lowest_priority(self):
        step = Step("a", lambda context: steps.run_command(context, ["sh", "-c", '[ "$(nice)" = 19 ]'], os.environ, 600), background=True)
        self.assertEqual(self.run_all([step])[0], 0)

    def test_a_waiting_step_is_overtaken(self):
        plan = [Step("a", None, beside=True), Step("b", None, beside=True, after=("a",)), Step("c", None, beside=True, after=("not in this run",))]
        self.assertEqual(schedule.next_step(plan, {0}, set()), 2)
        self.assertEqual(schedule.next_step(plan, {2}, {0}), 1)

    def run_all(self, plan, allowed_skips=()):
        logs = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            return steps.run_all(plan, logs, None, allowed_skips), printed.getvalue().splitlines()

    def test_after_a_failed_build_its_users_are_listed_as_skipped_and_the_run_fails(self):
        status, lines = self.run_all([Step("build", lambda _: Outcome(failed=1)), Step("tests", lambda _: self.fail("ran"), needs=("build",))])
        self.assertEqual((status, lines[-1]), (1, "0 passed, 1 failed, 1 skipped"))
        self.assertEqual(lines[-3], "skipped  tests: the step 'build' did not pass")

    def test_the_ten_slowest_steps_are_listed(self):
        with unittest.mock.patch.object(steps.Context, "elapsed", lambda context: int(context.log.stem)):
            _, lines = self.run_all([Step(str(seconds), lambda _: Outcome(passed=1)) for seconds in range(1, 13)])
        self.assertEqual([line.split()[-1] for line in lines[-12:-2]], [str(seconds) for seconds in range(12, 2, -1)])
        self.assertTrue(lines[-13].startswith("slowest steps"))


class RecordedRuns(unittest.TestCase):
    """The real plans, with steps that only report an outcome."""

    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.files = dict.fromkeys(("lusd/src/main.rs", "qa/checks/cli"), "first")

    def check(self, *words, commit="c1", failing=(), failing_once=(), interrupted=None):
        """Returns the steps that ran, the exit status and the printed lines."""
        plan, ran = tiers.Tiers("cargo", None, False), []
        self.seeds, self.last_tries = set(), {}

        def run_step(step, context):
            if step.name == interrupted:
                raise KeyboardInterrupt
            fails = step.name in failing or (step.name in failing_once and step.name not in ran)
            ran.append(step.name)
            self.seeds.add(context.environment["QA_SEED"])
            self.last_tries[step.name] = step
            return Outcome(failed=1) if fails else Outcome(passed=1)

        with (
            contextlib.redirect_stderr(io.StringIO()),
            contextlib.redirect_stdout(io.StringIO()) as printed,
            unittest.mock.patch.object(results, "commit_of", lambda _: commit),
            unittest.mock.patch.object(sources, "files_of", lambda _: self.files),
            unittest.mock.patch.object(steps, "_run", run_step),
            unittest.mock.patch.object(steps, "_over", threading.Event()),
        ):
            run, left = check.start_or_resume(plan, check._parser().parse_args(words), self.folder)
            left = check.arrange(plan, left, 2)
            # One step at a time makes the point of an interruption exact.
            left = [dataclasses.replace(step, background=False, share=1) for step in left]
            run.begin(left)
            status = None
            with contextlib.suppress(KeyboardInterrupt):
                status = steps.run_all(left, self.folder / "log", run, repeat=run.path.stem in check.REPEATING)
        return ran, status, printed.getvalue().splitlines()


class Resume(RecordedRuns):
    def test_a_failed_step_is_repeated_with_its_build_and_each_result_names_its_commit(self):
        everything, status, _ = self.check("--full", failing=["qa kill"])
        self.assertEqual(status, 1)
        ran, status, lines = self.check("--resume", commit="c2")
        self.assertEqual(ran, ["build", "cluster starts", "qa kill", "cluster stops"])
        self.assertEqual((status, lines[-1]), (0, f"{len(set(everything))} passed, 0 failed, 0 skipped"))
        commits = {line.split(" s  ")[1]: line.split()[0] for line in lines if line.startswith(("c1 ", "c2 "))}
        self.assertEqual(commits, {name: "c2" if name in ran else "c1" for name in everything})
        self.assertEqual(self.check("--resume")[:2], ([], 0))

    def test_an_interrupted_run_repeats_only_its_builds(self):
        first, _, _ = self.check("--full", interrupted="qa cli")
        second, _, _ = self.check("--resume")
        self.assertEqual({name.split()[0] for name in set(first) & set(second)}, {"build"})
        self.assertEqual({*first, *second}, set(chosen("--full")))

    def test_stages_that_run_apart_add_up_and_have_their_own_status(self):
        self.assertEqual(self.check("--full", "--stage=checks", failing=["qa cli"])[1], 1)
        self.check("--full", "--stage=guests", interrupted="suite boot")
        ran, status, _ = self.check("--resume")
        self.assertEqual(("suite boot" in ran, "qa cli" in ran, status), (True, False, 0))
        self.assertEqual(self.check("--full", "--resume")[:2], (["build release", "build cargo-deny", "qa cli"], 0))

    def test_a_pass_lasts_until_the_product_or_the_files_of_its_step_change(self):
        everything, _, _ = self.check("--full")
        self.assertEqual(self.check("--resume", commit="c2")[0], [])
        self.files["qa/checks/cli"] = "repaired"
        ran, _, _ = self.check("--resume", commit="c3")
        self.assertLess({"qa cli", "python"}, set(ran))
        self.assertFalse({"qa api", "qa kill", "tests", "clippy", "suite nvme", "whole simulation iscsi"} & set(ran))
        self.files["lusd/src/main.rs"] = "second"
        self.assertCountEqual(self.check("--resume", commit="c4")[0], everything)

    def test_only_the_product_changes_the_seed_of_full(self):
        def seed():
            self.check("--full", "--stage=builds")
            (used,) = self.seeds
            return used

        first = seed()
        self.files["qa/checks/cli"] = "repaired"
        self.assertEqual(seed(), first)
        self.files["lusd/src/main.rs"] = "second"
        self.assertNotEqual(seed(), first)

    def test_weekly_and_soak_draw_a_seed_for_each_run_and_resume_with_it(self):
        for words in (("--weekly", "--stage=builds"), ("--soak",)):
            self.check(*words, failing=["build release"])
            first = self.seeds
            self.check("--resume")
            self.assertEqual(self.seeds, first)
            self.check(*words)
            self.assertNotEqual(self.seeds, first)

    def test_full_repeats_a_failed_step_once_and_alone_before_the_next_stage(self):
        ran, status, lines = self.check("--full", failing_once=["qa kill", "qa cli"])
        end = next(index for index, name in enumerate(ran) if self.last_tries[name].stage == schedule.Stage.GUESTS)
        self.assertEqual([name for name in ran[end - 4 : end] if name != "qa cli"], ["cluster starts", "qa kill", "cluster stops"])
        self.assertEqual((status, len(self.seeds), len(ran) - len(set(ran)), self.last_tries["qa cli"].beside), (0, 1, 4, False))
        self.assertCountEqual([line.split(":")[0] for line in lines if line.startswith("retried")], ["retried  qa cli", "retried  qa kill"])
        ran, status, _ = self.check("--full", failing=["qa cli"])
        self.assertEqual((ran.count("qa cli"), status), (2, 1))

    def test_steps_that_a_failure_has_skipped_run_after_its_second_try(self):
        ran, status, _ = self.check("--full", failing_once=["build", "cluster starts"])
        self.assertEqual((ran.count("qa kill"), status), (1, 0))

    def test_neither_ci_nor_a_cluster_with_a_crash_gets_a_second_try(self):
        self.assertEqual(self.check("--ci", failing_once=["qa kill"])[1], 1)
        ran, status, _ = self.check("--full", failing_once=["qa kill", "cluster stops"])
        self.assertEqual((len(ran), status), (len(set(ran)), 1))

    def test_a_cluster_that_was_not_stopped_is_used_again(self):
        self.check(interrupted="cluster stops")
        self.assertIn("cluster stops", self.check("--resume")[0])

    def test_a_failure_is_remembered_until_the_product_changes(self):
        self.check("--quick", failing=["tests"])
        for word, source, is_listed in (("--resume", "first", True), ("--quick", "first", True), ("--quick", "second", False)):
            self.files["lusd/src/main.rs"] = source
            self.assertEqual(any(line.startswith("retried  tests: ") for line in self.check(word, commit="c2")[2]), is_listed)
        self.assertTrue((self.folder / "log" / "tests.failed.log").exists())

    def test_results_after_a_change_of_their_files_are_valid_for_no_version(self):
        run = results.Run(self.folder / "full.json", "c1", sources.Sources(build.ROOT, lambda: self.files), {})
        for name, version in (("python", "first"), ("qa cli", "edited"), ("qa api", "first"), ("layout", "first")):
            self.files["qa/checks/cli"] = version
            run.record(name, Outcome(passed=1), 1)
        self.assertEqual([result.commit for result in run.results.values()], ["c1", *["c1-dirty"] * 3])
        for version, valid in (("first", ["python", "qa api"]), ("edited", ["qa api"])):
            self.files["qa/checks/cli"] = version
            last = results.Run.last(self.folder, "full", "c2", sources.Sources(build.ROOT, lambda: self.files))
            self.assertEqual([name for name in last.results if not last.outdated(name)], valid)

    def test_steps_that_a_failed_build_skipped_are_repeated(self):
        self.check(failing=["build"])
        self.assertIn("tests data path", self.check("--resume")[0])

    def test_a_crash_on_a_shared_cluster_repeats_its_steps(self):
        self.check(failing=["cluster stops"])
        self.assertIn("qa kill", self.check("--resume")[0])

    def test_another_run_does_not_replace_the_results_of_a_tier(self):
        self.check("--full", failing=["clippy"])
        self.check("--full", "--only", "layout")
        self.assertEqual(self.check("--full", "--resume", "--again", "python")[0], ["python", "clippy"])

    def test_a_new_run_forgets_earlier_results(self):
        everything, _, _ = self.check("--quick")
        self.check("--quick", interrupted="build")
        self.assertEqual(self.check("--resume")[0], everything)

    def test_a_missing_or_damaged_record_is_an_error(self):
        with self.assertRaisesRegex(Failure, "no run"):
            self.check("--resume")
        (self.folder / "full.json").write_text('{"selection"')
        with self.assertRaisesRegex(Failure, "damaged"):
            self.check("--resume")


class OwnFiles(unittest.TestCase):
    def test_the_product_has_no_tests_and_no_pages(self):
        for path in ("Cargo.lock", "lusd/src/main.rs", "lusd/ceph/sys/src/watchers.cc", "lus-map/proto/lus_map.proto", "tools/mgr/lus/module.py"):
            self.assertTrue(sources.is_product(path), path)
        for path in ("lusd/tests/options.rs", "lus-map/src/access/tests.rs", "lusd/rbd/README.md", "qa/load/src/main.rs"):
            self.assertFalse(sources.is_product(path), path)

    def test_a_step_owns_what_it_runs_reads_and_imports(self):
        for path, owner, other in (
            ("qa/checks/kill", "qa kill", "qa cli"),
            ("qa/lib/platforms/watchdogs.py", "suite platforms watchdogs", "suite nvme"),
            ("qa/lib/admin_model/access_actions.py", "suite admin-model", "qa packages"),
            ("qa/lib/initiator.py", "qa native-reads", "tests"),
            ("qa/lib/thrash.py", "suite thrash", "qa cli"),
            ("qa/lib/vm/image.py", "suite kernel", "clippy"),
            ("qa/suites/lus/nvme/workload/tls.yaml", "suite nvme tls", "suite smoke"),
            ("qa/tasks/lusd.py", "harness", "qa kill"),
            ("doc/options.md", "tests", "suite thrash"),
            ("tools/debian/control", "qa packages", "qa cli"),
            ("lusd/tests/simulation/crashes.rs", "whole simulation nvme", "qa cli"),
            ("lus-map/src/access/tests.rs", "tests", "qa cli"),
            ("tools/lib/cluster.py", "qa cli", "whole simulation nvme"),
            ("tools/lib/tiers.py", "tools", "qa cli"),
        ):
            self.assertEqual([sources.owns(build.ROOT, step, path) for step in (owner, other)], [True, False], path)

    def test_a_command_gets_the_seed_and_tests_use_it(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        context = steps.Context("step", folder / "log", environment={steps.SEED_VARIABLE: "4711"})
        words = [*tiers.PYTHON, "-c", "import qa; assert qa.seed() == 4711"]
        self.assertTrue(steps.run_command(context, words, {"PYTHONPATH": str(tiers.QA / "lib")}, 600).passed)
        drawing = subprocess.run(["git", "grep", "-lE", r"SystemRandom|\brandom\.(getrandbits|randrange)\(", "qa"], cwd=build.ROOT, capture_output=True)
        paths = drawing.stdout.decode().split()
        self.assertIn("qa/lib/qa.py", paths)
        self.assertEqual([path for path in paths if steps.SEED_VARIABLE not in (build.ROOT / path).read_text()], [], "take the seed from qa.seed()")


class RustPrograms(unittest.TestCase):
    def run_programs(self, *scripts):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        os.mkfifo(folder / "meeting")
        tests = tiers.RustTests("cargo", os.environ)
        for index, script in enumerate(scripts):
            (folder / str(index)).write_text(f"#!/bin/sh\n{script}\n")
            (folder / str(index)).chmod(0o755)
            tests._programs.append(Program("name", str(folder / str(index)), str(folder), False))
        return tests.run(steps.Context("step", folder / "log"), lambda _: True, [], {}, 120)

    def test_two_run_at_once_and_their_output_does_not_mix(self):
        start, end = "printf 'test result: ok. 2 passed;'", "echo ' 0 failed; 0 ignored'"
        self.assertEqual(self.run_programs(f"{start}; echo >meeting; {end}", f"{start}; read _ <meeting; {end}", f"{start}; {end}"), Outcome(passed=6))

    def test_a_program_that_dies_fails_the_step(self):
        self.assertEqual(self.run_programs("exit 1", "echo 'test result: ok. 2 passed; 0 failed; 0 ignored'").failed, 1)


class Download(unittest.TestCase):
    """A stand-in for apt-get fails until its lists are updated."""

    def download(self, script):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "apt-get").write_text(f"#!/bin/sh\n{script}\n")
        (folder / "apt-get").chmod(0o755)
        with (
            unittest.mock.patch.dict(os.environ, PATH=f"{folder}:{os.environ['PATH']}"),
            unittest.mock.patch.object(packages, "update_lists", (folder / "updated").touch),
        ):
            return packages.download("thing", folder)

    def test_stale_lists_are_refreshed(self):
        self.assertEqual(self.download("[ -e updated ] && touch thing_2_all.deb").name, "thing_2_all.deb")

    def test_a_download_that_fails_again_is_an_error(self):
        with self.assertRaisesRegex(Failure, "404"):
            self.download("echo 404 >&2; exit 100")
