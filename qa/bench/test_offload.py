"""The choice of offload rows, and the verdicts on their figures."""

import pathlib
import sys
import unittest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
from bench import offload  # noqa: E402


class OffloadTest(unittest.TestCase):
    def test_all_rows_and_sides_are_the_default_and_unknown_names_are_refused(self) -> None:
        self.assertEqual(offload.choose([], None), (list(offload.ROWS), list(offload.SIDES)))
        self.assertEqual(offload.choose(["copy"], "tgt,lusd"), (["copy"], ["tgt", "lusd"]))
        for rows, sides in ((["rbd-4k-randread-qd1"], None), ([], "spdk")):
            self.assertRaises(ValueError, offload.choose, rows, sides)

    def test_goals_are_judged_by_the_median_and_only_for_lusd(self) -> None:
        results: offload.Results = {
            "zeroes": {"lusd": [{"sent/written": value} for value in (1.0, 0.01, 0.02)], "tgt": [{"sent/written": 1.0}]},
            "copy": {"lusd": [{"offloaded_ms": 200, "offloaded/host": 1.4}], "lusd-nvme": [{"offloaded_ms": 300}]},
        }
        self.assertEqual([(item["value"], item["met"]) for item in offload.judge(results)], [(0.02, True), (1.4, False), (1.5, False)])
