"""Tests of the release test's stages: CPU time, admission, and the scripts that prepare or feed it."""

import contextlib
import io
import os
import pathlib
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
import unittest.mock

import admission
import check
import release_test
import results
import schedule
import sources
import step_times
import steps
import tiers
from schedule import Stage
from step_times import Times
from steps import Outcome, Step
from ui import Failure

BURN = f"{sys.executable} -ISc 'import time\nwhile time.process_time() < 0.4: pass'"


def planned(*words, measured=None):
    plan, options = tiers.Tiers("cargo", None, False), check._parser().parse_args(["--cores=2", *words])
    with unittest.mock.patch.object(admission, "real_cores", lambda: 2):
        check.validate(options)
    with unittest.mock.patch.object(step_times, "load", lambda: measured or {}):
        return check.arrange(plan, check.choose(plan, options), options.cores)


def moments(plan, draw):
    """Ends the running steps in a random order. Yields the running steps, and the names of those that have ended."""
    running, ended = set(), set()
    while len(ended) < len(plan):
        while (index := schedule.next_step(plan, running, ended)) is not None:
            running.add(index)
        yield [plan[index] for index in running], {plan[index].name for index in ended}
        ended.add(draw.choice(sorted(running)))
        running -= ended


class InFolder(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))


class CpuTime(InFolder):
    def shell(self, script, limit=120):
        context = steps.Context("step", self.folder / "log")
        return steps.run_command(context, ["sh", "-c", f"cd {self.folder}; mkfifo done; {script}"], os.environ, limit), context.cpu_seconds

    def test_a_detached_daemon_counts_after_it_has_ended(self):
        _, seconds = self.shell(f"(setsid {BURN} & echo $! >pid); while [ -e /proc/$(cat pid) ]; do sleep 0.2; done")
        self.assertGreater(seconds, 0.35)

    def test_a_daemon_that_outlives_the_step_counts_and_keeps_running(self):
        _, seconds = self.shell(f'(setsid sh -c "{BURN}; echo >done; exec sleep 600" & echo $! >pid); cat done')
        os.kill(int((self.folder / "pid").read_text()), signal.SIGKILL)
        self.assertGreater(seconds, 0.35)

    def test_waiting_and_other_processes_do_not_count(self):
        with subprocess.Popen(["sh", "-c", f"{BURN}; {BURN}; touch {self.folder}/burnt"]):
            self.assertLess(self.shell("until [ -e burnt ]; do sleep 0.5; done")[1], 0.6)

    def test_a_signal_is_a_failure_and_none_is_ignored(self):
        for name in ("TERM", "PIPE", "KILL"):
            self.assertEqual(self.shell(f"kill -{name} $$")[0].reason, f"exited with {128 + signal.Signals['SIG' + name]}")

    def test_a_step_ends_only_after_its_cleanup(self):
        self.shell("trap 'sleep 0.5; touch cleaned' TERM; kill -TERM 0")
        self.assertTrue((self.folder / "cleaned").exists())

    def test_a_missing_program_is_a_failure(self):
        self.assertTrue(steps.run_command(steps.Context("step", self.folder / "log"), [self.folder / "missing"], os.environ, 120).failed)


class Termination(InFolder):
    def test_a_second_sigterm_does_not_cut_the_cleanup_short(self):
        shell = "trap 'kill $0; sleep 1; touch $1; exit' TERM; kill $0; while sleep 0.1; do :; done"
        script = f"""import check, os, pathlib, steps
words = ["sh", "-c", {shell!r}, os.getpid(), "{self.folder}/cleaned"]
step = steps.Step("step", lambda context: steps.run_command(context, words, os.environ, 120))
check._run = lambda _: steps.run_all([step], pathlib.Path("{self.folder}"))
check.main()"""
        done = subprocess.run([sys.executable, "-Bc", script], cwd=pathlib.Path(__file__).parent, capture_output=True)
        self.assertEqual((done.returncode, (self.folder / "cleaned").exists()), (128 + signal.SIGTERM, True))


class Admission(InFolder):
    def test_the_rules_hold_for_any_measurements_and_any_order_of_ends(self):
        names = [step.name for step in planned("--weekly")]
        for seed in range(8):
            draw = random.Random(seed)
            measured = {name: Times(draw.uniform(50, 300), draw.uniform(0, 150), "c") for name in names if draw.random() < seed / 7}
            for running, ended in moments(planned("--weekly", measured=measured), draw):
                (stage,) = {step.stage for step in running}
                self.assertLessEqual({name for step in running for name in (*step.needs, *step.after)}, ended)
                self.assertEqual({step.name.startswith("build") for step in running}, {stage == Stage.BUILDS})
                active = [step for step in running if not step.background]
                if len(active) > 1 and stage != Stage.BUILDS:
                    cores, count = (2, 6) if stage == Stage.CHECKS else (2, 2)
                    self.assertTrue(all(step.beside for step in active))
                    self.assertLessEqual(sum(measured[step.name].cores if step.name in measured else 0.5 for step in active), cores + 1e-3)
                    self.assertLessEqual(len(active), count)

    def test_measurements_decide_how_many_steps_start(self):
        for stage, cpu_seconds, cores, count in (
            (Stage.CHECKS, None, 2, 4),
            (Stage.CHECKS, 1, 2, 6),
            (Stage.CHECKS, 70, 2, 2),
            (Stage.CHECKS, 400, 2, 1),
            (Stage.CHECKS, 1, 64, admission.STEPS_MAX),
            (Stage.GUESTS, None, 2, 2),
            (Stage.GUESTS, 120, 2, 1),
            (Stage.GUESTS, 1, 1, 1),
        ):
            plan = [Step(name, None, beside=True, stage=stage) for name in "abcdefghij"]
            measured = {step.name: Times(100, cpu_seconds, "c") for step in plan if cpu_seconds}
            running, _ = next(moments(admission.arrange(plan, measured, cores), random.Random(0)))
            self.assertEqual(len(running), count, (stage, cpu_seconds, cores))

    def test_a_cpu_quota_lowers_the_number_of_cores(self):
        for quota, cores in (("max 100000", 8), ("250000 100000", 2), ("50000 100000", 1), ("1600000 100000", 8)):
            (self.folder / "cpu.max").write_text(quota)
            with unittest.mock.patch.object(os, "sched_getaffinity", lambda _: range(8)):
                self.assertEqual(admission.real_cores(self.folder / "cpu.max"), cores)

    def test_long_steps_start_first(self):
        plan = admission.arrange([Step(name, None, beside=True) for name in ("short", "long")], {"short": Times(9, 1, "c"), "long": Times(99, 1, "c")}, 2)
        self.assertEqual([step.name for step in plan], ["long", "short"])

    def test_the_three_stages_make_up_the_release_test(self):
        stages = [{step.name for step in planned("--stage", name)} for name in ("builds", "checks", "guests")]
        self.assertCountEqual(set.union(*stages), release_test.step_names())
        self.assertCountEqual([step.name for step in planned("--full")], release_test.step_names())
        self.assertLess(stages[1] & stages[2], stages[0])
        self.assertLess({"suite upgrade", "qa import-tgt", "qa refused-write", "build guest trixie"}, stages[2] - stages[1])

    def test_the_small_tiers_overlap_their_build_with_other_steps(self):
        for words in ((), ("--ci",)):
            self.assertEqual({(step.stage, step.share, step.background) for step in planned(*words)}, {(Stage.CHECKS, schedule.DEFAULT_SHARE, False)})

    def test_contradicting_options_are_refused(self):
        for words in (("--soak", "--stage=guests"), ("--only=x", "--save-times"), ("--again=x",), ("--cores=0",), ("--cores=3",)):
            with self.assertRaises(Failure):
                planned(*words)

    def test_a_check_may_take_three_times_as_long_as_measured(self):
        def limit(seconds):
            measured = {"qa operations": Times(seconds, 1, "c")} if seconds else {}
            (step,) = (step for step in planned("--full") if step.name == "qa operations")
            with (
                unittest.mock.patch.object(step_times, "load", return_value=measured),
                unittest.mock.patch.object(steps, "run_command", return_value=Outcome(passed=1)) as run_command,
            ):
                step.run(None)
            return run_command.call_args.args[3]

        own = tiers.Check.read(tiers.QA / "checks/operations").limit
        self.assertEqual([limit(None), limit(1), limit(own)], [own, own, 3 * own])

    def test_the_table_takes_only_measurements_of_steps_that_passed(self):
        files = sources.Sources(self.folder, dict)
        table, run = self.folder / "table.json", results.Run(self.folder / "full.json", "c", files, {})
        shutil.copy(step_times.TABLE, table)
        for name in ("fails later", "removed"):
            run.record(name, Outcome(passed=1), 10, 5)
        step_times.save([run], set(run.results), table)
        run.record("fails later", Outcome(failed=1), 1, 1)
        run.record("unmeasured", Outcome(passed=1), 1)
        with contextlib.redirect_stdout(io.StringIO()):
            steps.run_all([Step("burns", lambda context: steps.run_command(context, ["sh", "-c", BURN], os.environ, 120))], self.folder, run)
        self.assertEqual(step_times.save([results.Run.last(self.folder, "full", "", files)], run.results.keys() - {"removed"}, table), 1)
        rows = step_times.load(table)
        self.assertGreater(rows.pop("burns").cpu_seconds, 0.35)
        self.assertEqual(rows, {"fails later": Times(10, 5, "c")})


class Simulate(InFolder):
    """qa/simulate with a stand-in for cargo, which fails in its third run of tests."""

    def test_all_prints_each_random_seed_and_stops_at_a_failure(self):
        seeds = self.folder / "seeds"
        (self.folder / "cargo").write_text(f'#!/bin/sh\ncase "$*" in *--list|*--lib*) exit;; esac\necho $LUS_SIM_SEED >>{seeds}\n[ $(wc -l <{seeds}) != 3 ]\n')
        (self.folder / "cargo").chmod(0o755)
        environment = {**os.environ, "PATH": f"{self.folder}:{os.environ['PATH']}"}
        done = subprocess.run([tiers.QA / "simulate", "--all", "--minutes", "5"], env=environment, capture_output=True, text=True)
        used = seeds.read_text().split()
        self.assertEqual((done.returncode, len(set(used))), (1, 3))
        self.assertEqual(re.findall(r"--from (\d+)", done.stdout), [*used, used[-1]])
        subprocess.run([tiers.QA / "simulate", *done.stdout.split()[-5:]], env=environment, capture_output=True, check=True)
        self.assertEqual(seeds.read_text().split(), [*used, used[-1]])
