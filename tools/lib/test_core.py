"""Tests of `tools/check --core`, and of results that count in several tiers."""

import contextlib
import io
import pathlib
import tempfile
import unittest
import unittest.mock

import build
import check
import core_tier
import release_test
import results
import sources
import step_times
import steps
import tiers
from schedule import Stage
from steps import Outcome
from test_check import RecordedRuns, chosen
from test_stages import planned
from ui import Failure

CLUSTER = {"cluster starts", "cluster stops"}


class Plan(unittest.TestCase):
    def test_the_core_has_its_steps_and_only_their_builds(self):
        builds = {"build", "build release", "build last release", "build test tools", "build guest 6.12"}
        self.assertEqual(set(chosen("--core")), core_tier.STEPS | builds | CLUSTER)
        self.assertCountEqual([step.name for step in planned("--core", "--ci", "--plan")], release_test.step_names(only_core=True))

    def test_the_core_is_a_part_of_full_and_shortens_no_step(self):
        self.assertLess(set(chosen("--core")), set(chosen("--full")))
        self.assertEqual([name for name, step in chosen("--core").items() if step.reduced], [])

    def test_the_builds_of_the_core_can_run_alone(self):
        self.assertEqual(set(chosen("--core", "--stage", "builds")), {"build", "build release", "build test tools", "build guest 6.12"})

    def test_ci_can_run_beside_the_core(self):
        self.assertEqual(set(chosen("--core", "--ci")), {*chosen("--core"), *chosen("--ci")})

    def test_no_check_waits_for_the_last_release(self):
        core = chosen("--core")
        self.assertEqual((core["build last release"].stage, core["build last release"].background), (Stage.CHECKS, True))
        self.assertIn("build last release", core["suite upgrade"].needs)


class EarlierRuns(unittest.TestCase):
    def test_a_run_keeps_a_copy_of_the_one_that_it_replaces(self):
        work = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(unittest.mock.patch.multiple(tiers, WORK=work, RUNS=work / "runs"))
        self.enterContext(unittest.mock.patch.multiple(check, packages=unittest.mock.DEFAULT, unpacked=unittest.mock.DEFAULT, fcntl=unittest.mock.DEFAULT))
        self.enterContext(unittest.mock.patch.object(steps, "run_all", lambda chosen, _logs, run, *_, **__: run.record(chosen[-1].name, Outcome(failed=1), 1)))
        with contextlib.redirect_stderr(io.StringIO()):
            for name in ("layout", "mgr module"):
                check._run(check._parser().parse_args(["--only", name]))
        (earlier,) = results.Run.all(work / "runs" / results.EARLIER, "", sources.Sources(work, dict))
        self.assertEqual(list(earlier.results), ["layout"])


class AcrossTiers(RecordedRuns):
    def test_ci_and_the_core_do_not_repeat_each_other(self):
        for first, second in (("--ci", "--core"), ("--core", "--ci"), ("--core", "--full")):
            self.setUp()
            before, _, _ = self.check(first)
            after, status, lines = self.check(second, "--resume")
            self.assertEqual({name for name in set(before) & set(after) if not name.startswith("build")} - CLUSTER, set())
            self.assertLessEqual(set(chosen(second)), {*before, *after})
            self.assertEqual((status, lines[-1]), (0, f"{len(chosen(second))} passed, 0 failed, 0 skipped"))

    def test_a_run_without_resume_takes_no_pass(self):
        self.check("--ci")
        self.assertCountEqual(self.check("--core")[0], chosen("--core"))

    def test_the_shorter_steps_of_the_default_tier_do_not_count(self):
        self.check()
        ran = set(self.check("--core", "--resume")[0])
        self.assertLess({"tests", "tests data path", "tests simulation"}, ran)
        self.assertNotIn("qa kill", ran)

    def test_a_pass_on_other_files_does_not_count(self):
        self.check("--ci")
        self.files["qa/checks/kill"] = "edited"
        ran = self.check("--core", "--resume")[0]
        self.assertEqual(("qa kill" in ran, "tests" in ran), (True, False))
        self.files["lusd/src/main.rs"] = "second"
        self.assertCountEqual(self.check("--ci", "--resume")[0], chosen("--ci"))

    def test_a_pass_with_another_seed_does_not_count(self):
        self.check("--ci")
        self.assertIn("tests", self.check("--weekly", "--resume")[0])

    def test_the_newest_result_decides_and_its_failed_tries_are_listed(self):
        self.check("--core")
        self.check("--only", "qa admission", failing=["qa admission"])
        self.assertEqual(self.check("--core", "--resume", failing=["qa admission"])[1], 1)
        self.check("--only", "qa admission")
        ran, status, lines = self.check("--core", "--resume")
        self.assertEqual((ran, status, sum(line.startswith("retried  qa admission") for line in lines)), ([], 0, 3))

    def test_passes_on_a_cluster_without_a_clean_stop_do_not_count(self):
        for fault in ({"failing": ["cluster stops"]}, {"interrupted": "cluster stops"}):
            self.setUp()
            self.check("--ci", **fault)
            self.assertIn("qa kill", self.check("--core", "--resume")[0])

    def test_the_clean_stop_of_another_run_hides_no_crash(self):
        self.check("--core", failing=["cluster stops"])
        self.check("--only", "qa kill")
        self.assertIn("cluster tests", self.check("--core", "--resume")[0])

    def test_the_core_repeats_a_failed_step_once(self):
        ran, status, _ = self.check("--core", failing_once=["qa outages"])
        self.assertEqual((ran.count("qa outages"), status), (2, 0))


class SaveTimes(RecordedRuns):
    def save(self, tier):
        table = self.folder / "table"
        table.write_text('{"qa api": {"seconds": 9, "cpu_seconds": 1, "commit": "c"}}')
        with contextlib.redirect_stderr(io.StringIO()) as printed:
            check.save_times(tiers.Tiers("cargo", None, False), tier, self.folder, table)
        return {name: times.seconds for name, times in step_times.load(table).items()}, printed.getvalue().strip().partition("have none: ")[2].split(", ")

    def test_the_newest_times_of_all_runs_are_merged(self):
        for seconds, tier, names in ((1, "only", ("qa cli", "qa ansible")), (2, "core", ("qa cli", "tests")), (3, "gate", ("tests",))):
            run = results.Run(self.folder / f"{tier}.json", "c", sources.Sources(build.ROOT, dict), {})
            for name in names:
                run.record(name, Outcome(passed=1), seconds, 1, reduced=tier == "gate")
        rows, missing = self.save(None)
        self.assertEqual(rows, {"qa api": 9, "qa ansible": 1, "qa cli": 2, "tests": 2})
        self.assertEqual({"qa outages", "qa cli", "build"} & set(missing), {"qa outages"})
        self.assertEqual(self.save("core")[0], {"qa api": 9, "qa cli": 2, "tests": 2})
        with self.assertRaisesRegex(Failure, "no run of --full"):
            self.save("full")
