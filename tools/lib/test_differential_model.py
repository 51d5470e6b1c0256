"""The model of qa/checks/differential allows every order of overlapping changes, and nothing else."""

import contextlib
import pathlib
import sys
import unittest

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "qa" / "lib"))
from differential.model import Mismatch, Model  # noqa: E402


class ModelTest(unittest.TestCase):
    def setUp(self):
        self.model = Model(2, b"oooo")

    def allowed(self, begun=None, ended=None):
        found = []
        for data in ("oooo", "aaaa", "bbbb", "aabb", "aaoo", "aaab"):
            with contextlib.suppress(Mismatch):
                self.model.verify("a read", 0, data.encode(), begun or self.model.now(), ended or self.model.now())
                found.append(data)
        return found

    def write(self, data, has_succeeded=True):
        self.model.end(self.model.begin("write", 0, data), has_succeeded)

    def test_overlapping_writes_win_block_by_block_until_they_are_settled(self):
        first = self.model.begin("write", 0, b"aaaa")
        self.write(b"bbbb")
        self.model.end(first, True)
        self.assertEqual(self.allowed(), ["aaaa", "bbbb", "aabb"])
        self.model.settle(0, b"aabb")
        self.assertEqual(self.allowed(), ["aabb"])

    def test_a_refused_write_leaves_old_or_new_blocks_and_cannot_land_later(self):
        self.write(b"aaaa", has_succeeded=False)
        self.assertEqual(self.allowed(), ["oooo", "aaaa", "aaoo"])
        self.write(b"bbbb")
        self.assertEqual(self.allowed(), ["bbbb"])

    def test_a_snapshot_may_have_concurrent_writes_but_no_later_ones(self):
        begun = self.model.now()
        self.write(b"aa")
        ended = self.model.now()
        self.write(b"bbbb")
        self.assertEqual(self.allowed(begun, ended), ["oooo", "aaoo"])
