#!/usr/bin/python3 -B
"""Tests of the benchmark's variants and thread costs, without a cluster."""

import os
import pathlib
import sys
import threading
import time
import unittest
from unittest import mock

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
from bench import osds, sides, threads, variants
from bench.threads import Counters


class Threads(unittest.TestCase):
    def test_costs_are_differences_per_io_grouped_by_name(self):
        before = {1: Counters("shard", 5000, 1000, 7), 2: Counters("idle", 9, 9, 9), 3: Counters("ended", 1, 1, 1)}
        after = {1: Counters("shard", 65_000, 21_000, 12), 2: before[2], 4: Counters("shard", 20_000, 10_000, 10)}
        self.assertEqual(threads.per_io(before, after, 10), {"shard": {"cpu_us": 8, "busiest_us": 6, "wait_us": 3, "switches": 1.5}})

    def test_table_starts_with_the_thread_that_saturates_first(self):
        def cost(total, busiest):
            return {"cpu_us": total, "busiest_us": busiest, "wait_us": 1, "switches": 2}

        rounds = [{"a": cost(80, 10), "b": cost(us, us)} for us in (90, 20, 25)]
        rounds[0]["once"] = cost(99, 99)
        lines = threads.table({"row": {"sides": {"lusd": {"thread_costs": threads.medians(rounds)}}}}).splitlines()
        self.assertEqual([" ".join(line.split()) for line in lines[2:]], ["b 25.00 25.00 1.00 2.00 40,000", "a 80.00 10.00 1.00 2.00 100,000"])

    def test_snapshot_agrees_with_the_thread_clock(self):
        before = time.thread_time_ns()
        counters = threads.snapshot(os.getpid())[threading.get_native_id()]
        self.assertTrue(before <= counters.cpu_ns <= time.thread_time_ns())


class Variants(unittest.TestCase):
    def select(self, arguments, name):
        """Selects a side. Returns the daemon's new command line, the flags of each OSD restart, and the side's pid."""
        daemon = mock.Mock(argv=["lusd", "-f"], pid=2)
        (side,) = variants.expand([name], [sides.Side("lusd", 1), sides.Side("tgt", 1)])
        with mock.patch.object(osds, "restart") as restart:
            variants.Switch(mock.Mock(daemons=lambda: [daemon]), mock.Mock(), variants.parse(arguments)).select(side, "rbd")
        return daemon.argv if daemon.start.called else None, [call.args[1] for call in restart.call_args_list], side.pid

    def test_daemon_settings_apply_only_to_their_side(self):
        arguments = [["x", "a=1", "program=/new", "wrapper=env B=2"]]
        self.assertEqual(self.select(arguments, "lusd+x"), (["env", "B=2", "/new", "-f", "--a=1"], [], 2))
        self.assertEqual(self.select(arguments, "lusd"), (["lusd", "-f"], [], 2))

    def test_osds_restart_for_every_side(self):
        self.assertEqual(self.select([["x", "osd.a=1"]], "tgt+x"), (None, [["--a=1"]], 1))
        self.assertEqual(self.select([["x", "osd.a=1"]], "tgt"), (None, [[]], 1))

    def test_nothing_restarts_without_variants(self):
        self.assertEqual(self.select([], "lusd"), (None, [], 1))


if __name__ == "__main__":
    unittest.main()
