"""Tests of the verdicts and the plans of qa/checks/site-oracle."""

import pathlib
import sys
import unittest

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "qa" / "lib"))
from second_site.oracle import model, plan
from second_site.oracle.model import Change, Verdict


class Verdicts(unittest.TestCase):
    def setUp(self) -> None:
        """A write, a write of two blocks, a rollback and a growth, each 100 s after the other."""
        self.history = model.History((0, 0))
        states = {(1, 0): True, (2, 2): True, (0, 0): False, (0, 0, 0): False}
        self.history.changes += [Change(state, 100 * at, may_tear, 100 * at + 1) for at, (state, may_tear) in enumerate(states.items(), 1)]

    def test_a_copy_may_be_newer_than_its_time_but_not_older(self) -> None:
        verdicts = [self.history.judge((1, 0), named) for named in (50, 150, 200.5, 202, None)]
        self.assertEqual(verdicts, [Verdict.NEWER, Verdict.EQUAL, Verdict.EQUAL, Verdict.OLDER, Verdict.UNDATED])

    def test_only_a_host_command_may_be_half_done(self) -> None:
        self.assertEqual([self.history.judge((2, 0), named) for named in (200.5, 300.5)], [Verdict.EQUAL, Verdict.OLDER])
        self.assertEqual(self.history.judge((0, 2), 300.5), Verdict.UNREAL)

    def test_a_state_can_return(self) -> None:
        self.assertEqual([self.history.judge((0, 0), named) for named in (50, 350, 450)], [Verdict.EQUAL, Verdict.EQUAL, Verdict.OLDER])

    def test_the_size_and_every_byte_count(self) -> None:
        data = model.encode((2, 2))
        self.assertEqual(self.history.judge(model.decode(data), 250), Verdict.EQUAL)
        for wrong in (data[:-1] + b"x", data[: model.BLOCK], data + bytes(model.BLOCK)):
            self.assertEqual(self.history.judge(model.decode(wrong), 250), Verdict.UNREAL)


class Plans(unittest.TestCase):
    def test_every_sample_has_every_action(self) -> None:
        for first in range(50):
            disks = [disk for seed in range(first, first + plan.MIN_SEEDS) for disk in plan.disks(seed)]
            kinds = {action.kind for disk in (*disks, plan.clone("parent", 0)) for action in disk.actions if action.is_required}
            self.assertEqual(kinds, set(plan.Kind) - {plan.Kind.RESYNC})

    def test_every_fault_begins_and_ends_within_the_run(self) -> None:
        for site in map(plan.site, range(200)):
            self.assertTrue(site.slow.start < site.cut.start < site.cut.stop < site.slow.stop < plan.INTERVALS, site)
            self.assertFalse(set(site.restarts) & set(site.cut), site)


if __name__ == "__main__":
    unittest.main()
