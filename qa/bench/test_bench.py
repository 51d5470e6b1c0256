#!/usr/bin/python3 -B
"""Tests of the bench's own arithmetic and parts, without a cluster: `qa/bench/test_bench.py`."""

import contextlib
import importlib.machinery
import importlib.util
import io
import json
import os
import pathlib
import socket
import struct
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
import unittest
import unittest.mock

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "lib"))
sys.path.insert(0, str(HERE.parents[1] / "tools" / "lib"))
import qa  # noqa: E402
from bench import figures, idle, interval, load, measurement, native, perf, plot, probe, report, rows, sides, spdk  # noqa: E402
from bench.rows import Row  # noqa: E402


def program():
    """qa/bench/run as a module."""
    loader = importlib.machinery.SourceFileLoader("bench_run", str(HERE / "run"))
    module = importlib.util.module_from_spec(importlib.util.spec_from_loader("bench_run", loader))
    loader.exec_module(module)
    return module


def measured(iops=1000.0, cpu=10.0, **more):
    """Figures of one measurement."""
    return {**dict.fromkeys(figures.METRICS, 1.0), "iops": iops, "cpu_us": cpu, "osd_cpu_us": None, "threads": {"lusd": 1}, "thread_costs": {}, "write_p99_us": None, "large_mb_per_s": None, **more}


class Rows(unittest.TestCase):
    """Names are exact, and the table is what was agreed on."""

    def test_the_table(self):
        names = [row.name for row in rows.ROWS]
        wanted = [f"{b}-4k-{op}-qd{d}" for b in ("null", "ram", "rbd") for op in ("randread", "randwrite") for d in (1, 32)]
        wanted += [f"{b}-256k-{op}-qd8" for b in ("null", "ram", "rbd") for op in ("read", "write")] + ["null-4k-randread-qd16-s4", "rbd-4k-randrw-qd32"]
        wanted += ["rbd-4k-randrw-qd32-r1000", "rbd-4k-randrw-qd32-p50", "rbd-4k-randrw-qd32-p80", "rbd-clone-4k-randread-qd32", "rbd-ec-4k-randread-qd32", "rbd-ec-256k-read-qd8"]
        wanted += ["rbd-ec-opt-4k-randread-qd32", "rbd-4k-randrw-qd16", "rbd-4k-randwrite-qd1-busy", *(f"rbd-{kib}k-write-qd128" for kib in (512, 1024, 4096))]
        wanted += ["rbd-64k-write-qd8", "rbd-4k-write-qd32", "rbd-256k-write-qd8-i100", "rbd-ec-256k-write-qd8", "rbd-ec-64k-write-qd8", "rbd-ec-4k-write-qd32"]
        wanted += ["rbd-8k-read-qd32", "rbd-64k-read-qd8", "rbd-64k-read-qd32"]
        self.assertEqual(sorted(names), sorted(wanted))
        self.assertEqual(len(names), 41)

    def test_only_small_random_rows_have_small_objects(self):
        names = ("rbd-4k-randwrite-qd32", "rbd-4k-write-qd32", "rbd-ec-64k-write-qd8", "rbd-256k-randread-qd8")
        self.assertEqual([Row.parse(name).object_size >> 10 for name in names], [128, 4096, 4096, 4096])

    def test_every_name_comes_back(self):
        for row in rows.ROWS:
            self.assertEqual(Row.parse(row.name), row)

    def test_what_is_no_row(self):
        bad = ["", "null", "null-4k-randread", "disk-4k-randread-qd1", "null-4k-trim-qd1", "null-4k-randread-qd0", "null-4k-randread-qd129", "null-3k-randread-qd1"]
        bad += ["null-4k-randread-qd1-s1", "null-4k-randread-qd1-s0", "null-4k-randread-qd01", "null-4k-randread-qd1-s65", "null-4m-read-qd1", "null-8192k-read-qd1", "null-4k-read-qd1-busy", "x null-4k-randread-qd1"]
        for name in bad:
            with self.assertRaises(rows.BadRow, msg=name):
                Row.parse(name)

    def test_globs_keep_the_tables_order_and_name_each_row_once(self):
        chosen = rows.choose(["rbd-*-read-qd8", "null-4k-randread-qd32", "rbd-256k-*8"])
        self.assertEqual([row.name for row in chosen], ["null-4k-randread-qd32", "rbd-256k-read-qd8", "rbd-256k-write-qd8", "rbd-64k-read-qd8", "rbd-ec-256k-read-qd8"])
        self.assertEqual(rows.choose([]), list(rows.ROWS))

    def test_a_row_of_ones_own(self):
        self.assertEqual([row.name for row in rows.choose(["rbd-8k-randread-qd64-s2"])], ["rbd-8k-randread-qd64-s2"])

    def test_what_fits_nothing_is_an_error(self):
        for pattern in ("rbd-7*", "rbd", "null-4k-randread-qd1000"):
            with self.assertRaises(rows.BadRow, msg=pattern):
                rows.choose([pattern])

    def test_fio_words(self):
        words = Row.parse("null-256k-write-qd8-s4").fio_words()
        for word in ("--rw=write", "--bs=256k", "--iodepth=8", "--numjobs=4", f"--size={256 << 20}", "--norandommap", "--group_reporting"):
            self.assertIn(word, words)

    def test_a_mixed_row_has_70_percent_reads_with_both_loads(self):
        row = Row.parse("rbd-4k-randrw-qd32")
        for words in (row.fio_words(), load._lus_load_words(row)):
            self.assertEqual(words[:2], ["--rw=randrw", "--rwmixread=70"])


class Figures(unittest.TestCase):
    """The median of the rounds' ratios, not the ratio of the medians; no round is left out."""

    def test_ratio_is_the_median_of_the_rounds(self):
        # The machine is four times as fast in the second round: only ratios within a round mean something.
        a, b = ([measured(iops) for iops in values] for values in ((100, 800, 150), (200, 800, 100)))
        pair = figures.ratios({"a": a, "b": b})["a/b"]
        self.assertEqual(pair["ratio"], {"median": 1.0, "rounds": [0.5, 1.0, 1.5], "interval": [0.5, 1.5], "confidence": 0.75, "level": True})

    def test_intervals_are_those_of_the_sign_test(self):
        for count, wanted in ((1, (1, 1, 0)), (5, (1, 5, 0.9375)), (7, (1, 7, 0.9844)), (8, (2, 7, 0.9297)), (11, (3, 9, 0.9346)), (13, (4, 10, 0.9077)), (15, (4, 12, 0.9648))):
            low, high, confidence = interval.of_median(range(count, 0, -1))
            self.assertEqual((low, high, round(confidence, 4)), wanted)

    def test_one_low_round_makes_a_ratio_level_only_among_few(self):
        self.assertEqual([figures.ratio([0.9, *[1.2] * more])["level"] for more in (6, 7)], [True, False])

    def test_precision_needs_five_rounds_and_only_the_ratios_of_lusd(self):
        def precise(**iops):
            return figures.is_precise({name: [measured(value) for value in values] for name, values in iops.items()}, 10)

        self.assertFalse(precise(lusd=[100] * 4, tgt=[100] * 4))
        self.assertFalse(precise(lusd=[100] * 4 + [111], tgt=[100] * 5))
        wide = {"tgt": [100] * 4 + [108], "librbd": [100] * 4 + [93]}
        self.assertEqual((precise(lusd=[100] * 5, **wide), precise(**wide)), (True, False))

    def test_a_goal_with_a_delay_is_judged_only_at_that_delay(self):
        results = {"rbd-256k-write-qd8": {"pairs": figures.ratios({"lusd": [measured(120)], "tgt": [measured(100)]})}}
        for delay_ms, wanted in ((None, {"1.15 at +0 ms": True}), (4.0, {"1.35 at +4 ms": False}), (1.0, {})):
            judged = figures.judge(results, delay_ms=delay_ms)
            self.assertEqual({item["goal"].partition(">= ")[2]: item["met"] for item in judged if " at " in item["goal"] and item["value"]}, wanted)

    def test_the_last_release_is_judged_in_either_order_of_the_sides(self):
        both = [("lusd+old", [measured(100)]), ("lusd", [measured(80)])]
        for by_side in (dict(both), dict(reversed(both))):
            judged = [item for item in figures.judge({"r": {"pairs": figures.ratios(by_side)}}) if item["value"]]
            self.assertEqual(judged, [{"goal": "ratio r lusd/lusd+old >= 0.95", "value": 0.8, "met": False}])

    def test_cpu_is_compared_by_operation(self):
        pair = figures.ratios({"a": [measured(cpu=2.0)], "b": [measured(cpu=8.0)]})["a/b"]
        self.assertEqual(pair["cpu"]["median"], 0.25)

    def test_every_pair_in_the_sides_order(self):
        self.assertEqual(list(figures.ratios({"lusd": [measured()], "tgt": [measured()], "librbd": [measured()]})), ["lusd/tgt", "lusd/librbd", "tgt/librbd"])

    def test_a_round_that_lacks_is_an_error(self):
        with self.assertRaises(ValueError):
            figures.ratios({"a": [measured()] * 3, "b": [measured()] * 2})
        with self.assertRaises(ValueError):
            figures.ratios({"a": [], "b": []})

    def test_summary(self):
        summary = figures.summary([measured(iops) for iops in (5, 1, 3, 9, 7)])
        self.assertEqual(summary["iops"], {"min": 1, "median": 5, "max": 9})
        self.assertIsNone(summary["osd_cpu_us"])

    def test_each_round_begins_with_another_side(self):
        self.assertEqual([figures.order(["a", "b", "c"], number) for number in range(4)], [list("abc"), list("bca"), list("cab"), list("abc")])

    def test_p99_is_compared(self):
        self.assertEqual(figures.ratios({"a": [measured(p99_us=3.0)], "b": [measured(p99_us=4.0)]})["a/b"]["p99"]["median"], 0.75)

    def test_write_p99_is_compared_separately(self):
        pair = figures.ratios({"a": [measured(write_p99_us=6.0)], "b": [measured(write_p99_us=4.0)]})["a/b"]
        self.assertEqual((pair["p99"]["median"], pair["write-p99"]["median"]), (1.0, 1.5))

    def test_different_variants_are_not_paired(self):
        self.assertEqual(list(figures.ratios({name: [measured()] for name in ("a+x", "b+x", "a+y", "a")})), ["a+x/b+x", "a+x/a", "b+x/a", "a+y/a"])

    def test_the_idle_goal_takes_the_worst_backend_of_lusd(self):
        judged = lambda idle_: [figures.judge({}, idle_)[-1][key] for key in ("value", "met")]  # noqa: E731
        self.assertEqual(judged({"null": {"lusd": 0.5, "spdk": 100.0}, "rbd": {"lusd": 1.9}}), [1.9, True])
        self.assertEqual(judged({"null": {"lusd": 0.5}, "rbd": {"lusd": 2.0}}), [2.0, False])
        self.assertEqual(judged({"null": {"spdk": 100.0}}), [None, None])

    def judged(self, cpu, ratio):
        both = {"ratio": {"median": ratio, "rounds": [ratio]}, "cpu": {"median": cpu, "rounds": [cpu]}}
        return {item["goal"]: item["met"] for item in figures.judge({"null-4k-randread-qd32": {"pairs": {"lusd/tgt": both}}})}

    def test_goals(self):
        good, bad = self.judged(0.5, 1.0), self.judged(0.51, 0.99)
        self.assertTrue(good["cpu null-4k-randread-qd32 lusd/tgt <= 0.5"] and good["ratio null-4k-randread-qd32 lusd/tgt >= 1.0"])
        self.assertEqual([met for met in bad.values() if met is not None], [False, False])
        self.assertEqual(list(good.values()).count(None), len(good) - 2)

    def test_goals_name_rows_of_the_table(self):
        for goal in figures.GOALS:
            self.assertIn(Row.parse(goal.row), rows.ROWS)

    def test_every_goal_is_judged_in_a_full_run(self):
        results = {row.name: {"pairs": figures.ratios({name: [measured(write_p99_us=1.0) | {"large_mb_per_s": 1.0}] for name in sides.of_row(row, sides.SIDES)})} for row in rows.ROWS}
        left = [{item["goal"] for item in figures.judge(results, {"rbd": {"lusd": 1.0}}, delay_ms=delay_ms) if item["met"] is None} for delay_ms in (None, 4)]
        self.assertEqual(left[0] & left[1], set())


class Report(unittest.TestCase):
    """What is printed and stored."""

    def setUp(self):
        both = {"lusd": [measured(200), measured(300), measured(100)], "tgt": [measured(100, 40.0), measured(100, 20.0), measured(100, 20.0)]}
        self.rows = {"null-4k-randread-qd32": report.row_result(both, [["lusd", "tgt"], ["tgt", "lusd"], ["lusd", "tgt"]])}

    def test_lines(self):
        wanted = {"ratio": "2.00 [1.00..3.00] 75% [1.00..3.00] level", "cpu": "0.50 [0.25..0.50] 75% [0.25..0.50]", "p99": "1.00 [1.00..1.00] 75% [1.00..1.00] level"}
        self.assertEqual(report.ratio_lines(self.rows).splitlines(), [f"{word} null-4k-randread-qd32 lusd/tgt {text}" for word, text in wanted.items()])

    def test_the_comparison_has_the_ratios_of_the_sides_that_ran(self):
        by_side = {"lusd": [measured(300, 20.0, p99_us=500.0, native_percent=99.5)], "lusd-librbd": [measured(200, 50.0, p99_us=1000.0)], "librbd": [measured(250)]}
        lines = report.comparison({"r": report.row_result(by_side, [list(by_side)])}).splitlines()
        self.assertEqual(lines[0].split(), "row lusd IOPS CPU us p99 us native % CPU/lusd-librbd IOPS/lusd-librbd IOPS/librbd p99/lusd-librbd".split())
        self.assertEqual(lines[1].split(), ["r", "300", "20.0", "500", "99.5", "0.40", "1.50", "1.20", "0.50"])
        self.assertIn("level 2.00", report.comparison(self.rows))
        self.assertEqual(report.comparison({"r": report.row_result({"tgt": [measured()]}, [["tgt"]])}), "")

    def test_goal_lines(self):
        lines = report.goal_lines(figures.judge(self.rows)).splitlines()
        self.assertEqual(lines[0], "target cpu null-4k-randread-qd32 lusd/tgt <= 0.5: 0.50 met")
        self.assertIn("target ratio rbd-256k-read-qd8 lusd/librbd >= 0.95: not measured", lines)

    def test_the_table_has_least_median_and_most(self):
        self.assertIn("200 [100..300]", report.table(self.rows))

    def test_noise(self):
        self.assertIn("2 % of one core in the median (a quiet machine)", report.noise_line(self.rows))
        loud = {"x": report.row_result({"lusd": [measured(other_percent=90.0)]}, [["lusd"]])}
        self.assertIn("91 % of one core in the median (too much", report.noise_line(loud))

    def test_results_hold_every_round(self):
        with tempfile.TemporaryDirectory() as folder:
            path = pathlib.Path(folder) / "results.json"
            report.write(path, {"commit": "x"}, self.rows, complete=True)
            stored = json.loads(path.read_text())
        self.assertEqual((stored["schema"], stored["complete"], stored["commit"]), (report.SCHEMA, True, "x"))
        self.assertEqual([r["iops"] for r in stored["rows"]["null-4k-randread-qd32"]["sides"]["lusd"]["rounds"]], [200, 300, 100])

    @unittest.skipUnless(list(pathlib.Path("/usr/lib/python3/dist-packages").glob("pygal")), "python3-pygal is not installed")
    def test_the_charts(self):
        with tempfile.TemporaryDirectory() as folder:
            paths = plot.draw(pathlib.Path(folder), self.rows)
            self.assertEqual([path.name for path in paths], ["iops.svg", "cpu.svg"])
            text = paths[0].read_text()
        self.assertIn("null-4k-randread-qd32", text)
        self.assertIn("level 2.00", text)
        self.assertNotIn("<script xlink", text)


class CommandLine(unittest.TestCase):
    """What is wrong is said before anything is started."""

    def setUp(self):
        self.program = program()

    def refused(self, *words):
        with contextlib.redirect_stderr(io.StringIO()) as said, self.assertRaises(SystemExit) as end:
            self.program.parse(words)
        self.assertEqual(end.exception.code, 2)
        return said.getvalue()

    def test_standard_and_quick(self):
        for words, wanted in (((), (5, 5)), (("--quick",), (3, 3)), (("--quick", "--rounds", "7"), (7, 3)), (("--runtime", "1"), (5, 1))):
            options = self.program.parse(words)
            self.assertEqual((options.rounds, options.runtime), wanted)
        self.assertEqual(options.sides, ["lusd", "lusd-librbd", "tgt", "tgt-best", "librbd"])

    def test_rounds_are_added_until_the_precision_or_the_maximum(self):
        def rounds(*words):
            iops = iter([150, *[100] * 99])
            with unittest.mock.patch.object(self.program, "measure", lambda row, side, *_, **__: measured(next(iops) if side.name == "lusd" else 100)):
                with contextlib.redirect_stdout(io.StringIO()):
                    made = [sides.Side("lusd"), sides.Side("tgt")]
                    return len(self.program.rounds_of(rows.ROWS[0], made, None, lambda *_: [], self.program.parse(words), report.Progress(10))["order"])

        self.assertEqual([rounds(), rounds("--precision", "10"), rounds("--precision", "10", "--max-rounds", "6"), rounds("--precision", "60")], [5, 8, 6, 5])
        self.assertIn("needs --precision", self.refused("--max-rounds", "9"))

    def test_the_sides_that_perf_records(self):
        for words, wanted in (((), []), (("--perf",), ["lusd", "tgt"]), (("--perf", "lusd"), ["lusd"])):
            self.assertEqual(self.program.parse(["--sides", "lusd,tgt", *words]).perf, wanted)

    def test_refusals(self):
        self.assertIn("fits no row", self.refused("--only", "x*"))
        self.assertIn("below 1", self.refused("--rounds", "0"))
        self.assertIn("none of", self.refused("--sides", "lusd,scst"))
        self.assertIn("twice", self.refused("--sides", "lusd,lusd"))
        self.assertIn("needs --spdk", self.refused("--sides", "lusd,spdk"))
        self.assertIn("need --load lus-load", self.refused("--sides", "lusd-nvme,lusd"))
        self.assertIn("with nvmf_tgt", self.refused("--sides", "spdk-nvme", "--load", "lus-load"))
        self.assertIn("there is no", self.refused("--spdk", "/nowhere"))
        self.assertIn("has null", self.refused("--sides", "librbd"))
        self.assertIn("has null", self.refused("--sides", "lusd-librbd"))
        self.assertIn("--perf: tgt is none", self.refused("--sides", "lusd", "--perf", "tgt"))
        self.assertIn("--osds takes a cluster of its own", self.refused("--osds", "3", "--cluster", "given"))

    def test_variants_become_sides(self):
        options = self.program.parse("--sides tgt+y,lusd --variant x a=1 --variant y osd.b=2".split())
        self.assertEqual(options.sides, ["lusd+x", "tgt+y", "lusd"])
        self.assertIn("not defined", self.refused("--sides", "lusd+x"))
        self.assertIn("changes nothing for tgt", self.refused("--sides", "tgt+x", "--variant", "x", "a=1"))
        self.assertIn("KEY=VALUE", self.refused("--variant", "x", "a"))
        self.assertIn("a name must", self.refused("--variant", "a=1"))
        self.assertIn("cluster of its own", self.refused("--variant", "x", "--cluster", "given"))

    def test_erasure_coded_rows_need_three_own_osds(self):
        for words in (("--osds", "2"), ("--cluster", "given")):
            self.assertEqual(self.program.parse(words).rows[-1].backend, "rbd-clone")
            self.assertIn("at least 3 OSDs", self.refused(*words, "--only", "rbd-ec-*", "null-*"))

    def test_bulk_rows_take_variants_but_no_rivals(self):
        options = self.program.parse("--bulk fill --variant old program=/old".split())
        self.assertEqual((options.bulk, options.sides, options.delay), (["fill"], ["lusd+old", "lusd"], 10))
        self.assertIn("only the side lusd", self.refused("--bulk", "--sides", "lusd,tgt"))
        self.assertIn("--offload does not apply", self.refused("--bulk", "--offload"))

    def test_who_needs_a_cluster(self):
        needs = lambda *words: self.program.needs_cluster(self.program.parse(words))  # noqa: E731
        self.assertTrue(needs("--only", "null-*"))
        self.assertFalse(needs("--only", "null-*", "--sides", "tgt,tgt-2"))
        self.assertTrue(needs("--only", "rbd-*", "--sides", "tgt,tgt-2"))


class Rivals(unittest.TestCase):
    """tgt is configured for each row."""

    def test_tgt_restarts_only_for_other_settings(self):
        tgt, started = unittest.mock.Mock(flags=[]), []
        tgt.start = lambda: started.append(tgt.flags)
        side = sides.TgtSide("tgt", tgt, 1, lambda row: row.writes)
        with unittest.mock.patch.object(qa, "run"), unittest.mock.patch.object(qa, "client"):
            for name in ("randread-qd1", "randread-qd32", "read-qd32", "write-qd32", "read-qd16-s4", "read-qd8"):
                side.configure(Row.parse(f"rbd-4k-{name}"))
        self.assertEqual(started, [["--nr_iothreads=32"], ["--nr_iothreads=32"], ["--nr_iothreads=64"], []])

    def test_the_best_scheduler_merges_only_small_sequential_writes(self):
        names = ("rbd-4k-write-qd32", "rbd-4k-randwrite-qd32", "rbd-64k-write-qd8")
        self.assertEqual([sides.best_scheduler(Row.parse(name)).get("rbd_io_scheduler") for name in names], [None, "none", "none"])

    def test_sides_of_the_special_rows(self):
        names = ["lusd", "lusd-nvme", "tgt-best", "librbd"]
        self.assertEqual(sides.of_row(Row.parse("rbd-256k-write-qd8-i100"), names), ["lusd", "tgt-best"])
        self.assertEqual(sides.of_row(Row.parse("rbd-256k-read-qd8"), names), ["lusd", "lusd-nvme", "librbd"])


class FakeLoad:
    """A load that reports what a test says, and has that many connections open in its middle."""

    def __init__(self, portal, sessions=1, job=None):
        self.portal, self.sessions, self.prepared = portal, sessions, 0
        self.job = {"read": {"total_ios": 1000, "iops": 500.0, "bw_bytes": 2048000, "runtime": 2000, "lat_ns": latency(2e6)}, **(job or {})}

    def prepare(self, row, side):
        self.prepared += 1

    def run(self, row, side, runtime, watch):
        with contextlib.ExitStack() as stack:
            for _ in range(self.sessions):
                stack.enter_context(socket.create_connection(self.portal))
            watch(os.getpid())
        return load.Outcome(self.job, 0.004)


def latency(mean_ns):
    """fio's latency section."""
    return {"mean": mean_ns, "percentile": {"50.000000": 1_500_000, "99.000000": 9_000_000}}


class Measurement(unittest.TestCase):
    """A measurement is what the row says, or it is refused."""

    def setUp(self):
        listener = socket.create_server(("127.0.0.1", 0), backlog=64)
        self.addCleanup(listener.close)
        self.address = listener.getsockname()
        self.side = sides.Side("tgt", os.getpid(), f"iscsi://127.0.0.1:{self.address[1]}/iqn.x/1")

    def measure(self, row, load_):
        return measurement.measure(Row.parse(row), self.side, load_, 1, [])

    def test_figures(self):
        result = self.measure("null-4k-randread-qd1", FakeLoad(self.address))
        self.assertEqual((result["iops"], result["p50_us"], result["p99_us"], result["connections"]), (500.0, 1500.0, 9000.0, 1))
        self.assertAlmostEqual(result["fio_cpu_us"], 4.0)
        self.assertGreater(result["cpu_us"], 0)
        self.assertAlmostEqual(result["cpu_us"] * result["iops_per_core"], 1e6, places=3)
        self.assertEqual(set(figures.METRICS) - set(result), set())

    def test_a_mixed_row_counts_reads_and_writes(self):
        # Neither direction alone has half of the depth in flight.
        reads = {"total_ios": 700, "iops": 350.0, "bw_bytes": 7e6, "runtime": 2000, "lat_ns": latency(40e6)}
        writes = {"total_ios": 300, "iops": 150.0, "bw_bytes": 3e6, "runtime": 2000, "lat_ns": {"mean": 100e6, "percentile": {"99.000000": 200e6}}}
        result = self.measure("null-4k-randrw-qd32", FakeLoad(self.address, 1, {"read": reads, "write": writes}))
        self.assertEqual([result[key] for key in ("ios", "iops", "mb_per_s", "depth_mean", "p99_us", "write_p99_us")], [1000, 500.0, 10.0, 29.0, 9000.0, 200_000.0])
        self.assertAlmostEqual(result["fio_cpu_us"], 4.0)

    def test_polling_outside_of_the_loads_runtime_is_not_counted(self):
        self.side.polls = True
        snapshots = [{"wall": wall, "busy": 0, "steal": 0, "target": cpu, "osds": 0} for wall, cpu in ((0, 0), (3, 4))]
        with unittest.mock.patch.object(measurement, "_snapshot", side_effect=snapshots), unittest.mock.patch.object(probe, "cpu_rate", return_value=1.0):
            self.assertEqual(self.measure("null-4k-randread-qd1", FakeLoad(self.address))["cpu_us"], 3000.0)

    def test_sessions_are_counted_at_the_target(self):
        deep = {"read": {"total_ios": 1000, "iops": 500.0, "bw_bytes": 1, "runtime": 2000, "lat_ns": latency(16 * 4 * 2e6)}}
        self.assertEqual(self.measure("null-4k-randread-qd16-s4", FakeLoad(self.address, 4, deep))["connections"], 4)
        for sessions in (3, 5):
            with self.assertRaisesRegex(qa.Failed, f"{sessions} connections .*not 4"):
                self.measure("null-4k-randread-qd16-s4", FakeLoad(self.address, sessions, deep))

    def test_a_load_that_connects_late_is_awaited(self):
        with unittest.mock.patch.object(probe, "connections", side_effect=[0, 0, 0, 1]):
            self.assertEqual(self.measure("null-4k-randread-qd1", FakeLoad(self.address))["connections"], 1)

    def test_a_depth_that_was_not_reached_is_refused(self):
        with self.assertRaisesRegex(qa.Failed, "1.0 requests in flight in the mean, not 32"):
            self.measure("null-4k-randread-qd32", FakeLoad(self.address))

    def test_a_fixed_rate_must_be_reached_instead_of_the_depth(self):
        self.assertEqual(self.measure("null-4k-randread-qd32-r500", FakeLoad(self.address))["depth_mean"], 1.0)
        with self.assertRaisesRegex(qa.Failed, "only 500 IOPS"):
            self.measure("null-4k-randread-qd32-r700", FakeLoad(self.address))

    def test_no_request_is_refused(self):
        with self.assertRaisesRegex(qa.Failed, "no request"):
            self.measure("null-4k-randread-qd1", FakeLoad(self.address, 1, {"read": {"total_ios": 0, "iops": 0, "lat_ns": latency(0)}}))

    def test_the_direct_side_has_the_loads_cpu_and_no_connection(self):
        direct = sides.Side("librbd", image="rbd/x")
        result = measurement.measure(Row.parse("rbd-4k-randread-qd1"), direct, FakeLoad(self.address, 0), 1, [os.getpid()])
        self.assertEqual((result["cpu_us"], result["connections"]), (result["fio_cpu_us"], 0))
        self.assertGreater(result["osd_cpu_us"], 0)


class FakeAdminSocket:
    """lusd's admin socket with `lus_native_io` and its counters. The mode None is a build without the option."""

    def __init__(self, path, mode):
        self.mode, self.reads = mode, {"native": 7000, "librbd": {"off": 9000}}
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(str(path))
        self.listener.listen()
        threading.Thread(target=self.serve, daemon=True).start()

    def count(self, native_reads, **librbd):
        self.reads["native"] += native_reads
        for reason, count in librbd.items():
            self.reads["librbd"][reason] = self.reads["librbd"].get(reason, 0) + count

    def serve(self):
        with contextlib.suppress(OSError):
            while True:
                with self.listener.accept()[0] as client:
                    answer = self.answer(json.loads(client.recv(4096).rstrip(b"\0"))).encode()
                    client.sendall(struct.pack(">I", len(answer)) + answer)

    def answer(self, request):
        if request["prefix"] == "config show":
            return json.dumps({"lus_native_io": self.mode} if self.mode else {})
        if self.mode and request["prefix"] == "native status":
            return json.dumps({"mode": self.mode, "reads": self.reads})
        if self.mode and (request["prefix"], request["var"]) == ("config set", "lus_native_io"):
            self.mode = request["val"]
            return json.dumps({"success": ""})
        return "ERROR: (22) Invalid argument\n"

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()


class NativeReads(unittest.TestCase):
    """Each side of lusd sets its mode, and a measurement whose reads took the other path is refused."""

    def setUp(self):
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0), backlog=64))
        self.address = listener.getsockname()
        self.enterContext(unittest.mock.patch.object(probe, "connections", side_effect=[0, 1] * 9))
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.folder / "run").mkdir()
        self.admin = FakeAdminSocket(self.folder / "run" / "ceph-client.lus.a.asok", "reads")
        self.addCleanup(self.admin.close)
        self.warm_up = self.enterContext(unittest.mock.patch.object(qa, "fio", side_effect=self.read_as_configured))

    def read_as_configured(self, *_):
        self.admin.count(512) if self.admin.mode == "reads" else self.admin.count(0, off=512)

    def measure(self, name, native_reads, row="rbd-4k-randread-qd1", **librbd):
        """A measurement on a side, during which the daemon counts these reads."""
        bench, daemon = sides.Bench(None, self.folder), unittest.mock.Mock(pid=os.getpid())
        bench.cluster, daemon.name = unittest.mock.Mock(dir=self.folder), "lus.a"
        fake = FakeLoad(self.address)
        fake.job["write"], run = fake.job["read"], fake.run

        def counted_run(*arguments):
            self.mode_during_run = self.admin.mode
            self.admin.count(native_reads, **librbd)
            return run(*arguments)

        fake.run = counted_run
        with bench._lusd_side(name, Row.parse(row).backend, daemon, f"iscsi://127.0.0.1:{self.address[1]}/iqn.x/0") as side:
            return measurement.measure(Row.parse(row), side, fake, 1, [])

    def test_the_share_is_that_of_the_measurement_alone(self):
        result = self.measure("lusd", 950, timeout=50)
        self.assertEqual([result[key] for key in ("native_percent", "native_reads", "librbd_reads")], [95.0, 950, {"timeout": 50}])

    def test_too_few_native_reads_are_refused_with_the_reasons(self):
        with self.assertRaisesRegex(qa.Failed, r"at least 95 %.*94.9 %.*'timeout': 51"):
            self.measure("lusd", 949, timeout=51)
        with self.assertRaisesRegex(qa.Failed, "0 reads were native"):
            self.measure("lusd", 0)

    def test_the_librbd_side_switches_the_option_off_and_restores_it(self):
        self.assertEqual(self.measure("lusd-librbd", 0, off=1000)["native_percent"], 0)
        self.assertEqual((self.mode_during_run, self.admin.mode), ("off", "reads"))

    def test_one_native_read_on_the_librbd_side_is_refused(self):
        with self.assertRaisesRegex(qa.Failed, "expected none"):
            self.measure("lusd-librbd", 1, off=999)
        self.assertEqual(self.admin.mode, "reads")

    def test_a_clone_may_be_left_to_librbd_but_a_plain_image_may_not(self):
        self.warm_up.side_effect = lambda *_: self.admin.count(0, layout=512)
        with unittest.mock.patch.object(sides, "_WARM_UP_S", 0), contextlib.redirect_stdout(io.StringIO()):
            self.assertEqual(self.measure("lusd", 0, row="rbd-clone-4k-randread-qd1", layout=9)["native_percent"], 0)
            with self.assertRaisesRegex(qa.Failed, "at least 95 %"):
                self.measure("lusd", 0, layout=9)

    def test_a_write_row_has_no_share(self):
        self.assertIsNone(self.measure("lusd", 0, row="rbd-4k-randwrite-qd1")["native_percent"])

    def test_the_warm_up_lasts_until_reads_are_native(self):
        native_reads = iter((0, 400, 512))
        self.warm_up.side_effect = lambda *_: self.admin.count(count := next(native_reads), connecting=512 - count)
        self.assertEqual(self.measure("lusd", 1000)["native_percent"], 100)
        self.assertEqual(self.warm_up.call_count, 3)

    def test_a_build_without_the_option_is_measured_without_a_share(self):
        self.admin.mode = None
        for name in sides.LUSD_MODES:
            with contextlib.redirect_stdout(io.StringIO()) as said:
                self.assertIsNone(self.measure(name, 0)["native_percent"])
            self.assertIn("has no option lus_native_io", said.getvalue())

    def test_errors_of_the_admin_socket_are_failures(self):
        self.admin.mode = None
        with self.assertRaisesRegex(qa.Failed, "refuses `native status`"):
            native.Control(self.folder / "run" / "ceph-client.lus.a.asok").reads()
        with self.assertRaisesRegex(qa.Failed, "no answer"):
            native.Control(self.folder / "absent.asok").mode()


class Idle(unittest.TestCase):
    """The CPU at rest counts only if the session was logged in throughout."""

    def measure(self, script, connections=1):
        client = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())) / "session"
        client.write_text(f"#!/bin/sh\n{script}\n")
        client.chmod(0o755)
        with unittest.mock.patch.object(qa, "client", return_value=client), unittest.mock.patch.object(probe, "connections", return_value=connections):
            with unittest.mock.patch.object(probe, "cpu_rate", return_value=0.25):
                return idle.measure(sides.Side("lusd", os.getpid(), "iscsi://127.0.0.1:1/iqn.x/0"), 1)

    def test_percent_of_a_core(self):
        self.assertEqual(self.measure("echo; exec cat"), 25.0)

    def test_a_missing_session_is_refused(self):
        with self.assertRaisesRegex(qa.Failed, "cannot log in"):
            self.measure("exit 1")
        with self.assertRaisesRegex(qa.Failed, "0 connections"):
            self.measure("echo; exec cat", connections=0)


class Probe(unittest.TestCase):
    """The kernel's figures."""

    def test_cpu_of_a_process_in_fine_steps(self):
        before, end = probe.cpu_seconds(os.getpid()), time.process_time() + 0.02
        while time.process_time() < end:
            pass
        self.assertAlmostEqual(probe.cpu_seconds(os.getpid()) - before, 0.02, delta=0.01)

    def test_a_process_that_is_gone(self):
        child = subprocess.Popen(["true"])
        child.wait()
        for look in (probe.cpu_seconds, probe.threads, lambda pid: probe.connections(pid, "127.0.0.1:1")):
            with self.assertRaisesRegex(qa.Failed, "is gone"):
                look(child.pid)

    def test_busy_time_grows_and_threads_are_counted(self):
        before = probe.machine_seconds()
        sum(range(3_000_000))
        after = probe.machine_seconds()
        self.assertGreater(after[0], before[0] - 1e-9)
        self.assertGreaterEqual(sum(probe.threads(os.getpid()).values()), 1)


FAKE_FIO = """\
#!/usr/bin/python3 -Bs
import json, sys, time
open({record!r}, "a").write(" ".join(sys.argv[1:]) + "\\n")
if {fails}:
    print("iscsi: request failed")
    sys.exit({fails})
if "--time_based" in sys.argv:
    time.sleep(0.8)
job = {{"error": {error}, "read": {{}}}}
print("fio: a remark first")
print(json.dumps({{"jobs": [job]}}))
"""


class Load(unittest.TestCase):
    """fio as a process: its words, its failures, its processor time."""

    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.side = sides.Side("tgt", 1, "iscsi://127.0.0.1:3260/iqn.x:y/1")
        self.row = Row.parse("null-4k-randread-qd1")

    def fio(self, fails=0, error=0):
        path = self.folder / "fio"
        path.write_text(FAKE_FIO.format(record=str(self.folder / "words"), fails=fails, error=error))
        path.chmod(0o755)
        with unittest.mock.patch.object(qa, "fio_binary", lambda: str(path)):
            return load.Fio(self.folder)

    def test_the_same_words_and_what_differs(self):
        fio, seen = self.fio(), []
        for side in (self.side, sides.Side("librbd", image="rbd/x")):
            fio.prepare(self.row, side)
            fio.prepare(self.row, side)
            outcome = fio.run(self.row, side, 1, seen.append)
            self.assertEqual(outcome.job["error"], 0)
            self.assertLess(outcome.cpu_s, 0.5)
        lines = (self.folder / "words").read_text().splitlines()
        self.assertEqual(len(lines), 4)  # one start for each side, one run
        self.assertIn("--number_ios=1", lines[0])
        self.assertIn(r"--ioengine=libiscsi --filename=iscsi\://127.0.0.1\:3260/iqn.x\:y/1 --time_based --runtime=1", lines[1])
        self.assertIn("--ioengine=rbd --clientname=admin --pool=rbd --rbdname=x --time_based --runtime=1", lines[3])
        self.assertEqual(lines[1].partition("--ioengine")[0], lines[3].partition("--ioengine")[0])
        self.assertEqual(len(seen), 2)

    def test_failures_are_failures(self):
        for fio in (self.fio(fails=3), self.fio(error=5)):
            with self.assertRaises(qa.Failed) as failed:
                fio.prepare(self.row, self.side)
            self.assertIn("exited with", str(failed.exception))


FAKE_SPDK = """\
#!/usr/bin/python3 -Bs
import json, os, socket, sys
words = sys.argv[1:]
record = open({record!r}, "a")
record.write(json.dumps([os.environ.get("CEPH_CONF"), *words]) + "\\n")
listener = socket.socket(socket.AF_UNIX)
listener.bind(words[words.index("-r") + 1])
listener.listen()
while True:
    client, _ = listener.accept()
    while True:
        data = client.recv(65536)
        if not data:
            break
        request = json.loads(data)
        record.write(json.dumps(request) + "\\n")
        record.flush()
        answer = {{"jsonrpc": "2.0", "id": request["id"]}}
        if request["method"] == {refuses!r}:
            answer["error"] = {{"code": -32602, "message": "Invalid parameters"}}
        else:
            reactors = {{"tick_rate": 1000, "reactors": [{{"busy": 500 * request["id"], "idle": 9}}]}}
            answer["result"] = {{"iscsi_get_connections": [], "framework_get_reactors": reactors}}.get(request["method"], True)
        text = json.dumps(answer, indent=2).encode()
        client.sendall(text[:7])
        client.sendall(text[7:])
"""


class Spdk(unittest.TestCase):
    """What SPDK would be told, by a program that only writes it down."""

    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def start(self, kind, size, refuses=None, **rbd):
        program_ = self.folder / "iscsi_tgt"
        program_.write_text(textwrap.dedent(FAKE_SPDK).format(record=str(self.folder / "record"), refuses=refuses))
        program_.chmod(0o755)
        target = spdk.Spdk(program_, self.folder, "iqn.2026-11.io.lus.qa:spdk")
        self.addCleanup(target.stop)
        target.start(kind, size, **rbd)
        return target

    def record(self):
        return [json.loads(line) for line in (self.folder / "record").read_text().splitlines()]

    def test_the_requests(self):
        target = self.start("ram", 256 << 20)
        words, *requests = self.record()
        environment = ["--env-context", "--no-huge --legacy-mem", "--iova-mode", "va", "--no-pci"]
        self.assertEqual(words[1:], ["-m", "0x1", *environment, "-s", "1280", "-r", target.socket, "--wait-for-rpc"])
        host, port = target.portal.split(":")
        wanted = [
            ("iscsi_set_options", {"max_queue_depth": 128, "first_burst_length": 65536, "max_r2t_per_connection": 32, "immediate_data_pool_size": 2048}),
            ("framework_start_init", {}),
            ("bdev_malloc_create", {"name": "disk", "num_blocks": 524288, "block_size": 512}),
            ("iscsi_create_portal_group", {"tag": 1, "portals": [{"host": host, "port": port}]}),
            ("iscsi_create_initiator_group", {"tag": 1, "initiators": ["ANY"], "netmasks": ["ANY"]}),
            (
                "iscsi_create_target_node",
                {
                    "name": "iqn.2026-11.io.lus.qa:spdk",
                    "alias_name": "bench",
                    "pg_ig_maps": [{"pg_tag": 1, "ig_tag": 1}],
                    "luns": [{"bdev_name": "disk", "lun_id": 0}],
                    "queue_depth": 128,
                    "disable_chap": True,
                },
            ),
        ]
        self.assertEqual(requests, [{"jsonrpc": "2.0", "id": n, "method": method, **({"params": params} if params else {})} for n, (method, params) in enumerate(wanted, 1)])
        self.assertEqual(target.url, f"iscsi://{target.portal}/iqn.2026-11.io.lus.qa:spdk/0")

    def test_null_takes_no_memory_for_its_disk(self):
        self.start("null", sides.NULL_SIZE)
        words, _, _, request, *_ = self.record()
        self.assertEqual(request["method"], "bdev_null_create")
        self.assertEqual(request["params"], {"name": "disk", "num_blocks": sides.NULL_SIZE // 512, "block_size": 512})
        self.assertEqual(words[words.index("-s") + 1], "1024")

    def test_rbd_takes_the_image_and_the_configuration_of_the_other_sides(self):
        self.start("rbd", 256 << 20, image="pool/image", conf=self.folder / "ceph.conf")
        words, _, _, request, *_ = self.record()
        self.assertEqual(words[0], str(self.folder / "ceph.conf"))
        self.assertEqual(request["method"], "bdev_rbd_create")
        self.assertEqual(request["params"], {"name": "disk", "pool_name": "pool", "rbd_name": "image", "user_id": "admin", "block_size": 512})

    def test_the_reactors_busy_share(self):
        side = sides.SpdkSide("spdk", self.start("null", 1 << 30))
        self.assertEqual(side.figures(rows.ROWS[0], 0.1, 2.0), {"busy_percent": 20.0})

    def test_it_stands_still_between_measurements(self):
        target = self.start("null", 1 << 30)
        side = sides.SpdkSide("spdk", target)
        state = lambda: pathlib.Path(f"/proc/{side.pid}/stat").read_text().rpartition(")")[2].split()[0]  # noqa: E731
        side.pause()
        qa.await_true("it stands still", lambda: state() == "T", 5)
        side.resume()
        qa.await_true("it runs", lambda: state() != "T", 5)
        side.pause()
        target.stop()
        self.assertIsNotNone(target.child.returncode)

    def test_a_refusal_is_a_failure(self):
        with self.assertRaisesRegex(qa.Failed, "iscsi_create_target_node.*Invalid parameters"):
            self.start("null", 1 << 30, refuses="iscsi_create_target_node")

    def test_a_program_that_ends_is_a_failure(self):
        with self.assertRaisesRegex(qa.Failed, "ended with 1"):
            target = spdk.Spdk("/bin/false", self.folder, "iqn.x")
            self.addCleanup(target.stop)
            target.start("null", 1 << 30)


class Perf(unittest.TestCase):
    """Stacks are folded from the outermost function to the innermost."""

    def test_fold(self):
        script = "lus-shard-0 1234/1240 \n\t 7f01 read\n\t 7f02 main\n\nlus-shard-0 1234/1240 \n\t 7f01 read\n\t 7f02 main\n\nlusd 1234/1234 \n\t 99\n\n"
        self.assertEqual(dict(perf.fold(script)), {"lus-shard-0;main;read": 2, "lusd;[unknown]": 1})


if __name__ == "__main__":
    unittest.main()
