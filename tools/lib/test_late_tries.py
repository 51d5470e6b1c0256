"""Tests that a check repeats a try which was only late."""

import contextlib
import io
import sys
import unittest

import tiers

sys.path.append(str(tiers.QA / "lib"))
import qa  # noqa: E402


def measure(times):
    """Takes one of `times` for each try, and returns the one that counted."""

    def action():
        seconds = times.pop(0)
        qa.require(seconds is not None, "wrong data")
        qa.require_in_time("the pause", seconds, 5)
        return seconds

    with contextlib.redirect_stdout(io.StringIO()):
        return qa.repeat_if_late(action)


class LateTries(unittest.TestCase):
    def test_the_first_timely_try_counts(self):
        self.assertEqual(measure([9, 6, 5, 1]), 5)

    def test_three_late_tries_fail(self):
        with self.assertRaisesRegex(qa.Failed, "the pause took 7.0 s"):
            measure([9, 6, 7, 1])

    def test_another_failure_is_not_repeated(self):
        with self.assertRaisesRegex(qa.Failed, "wrong data"):
            measure([9, None, 1])

    def test_a_missed_limit_fails_at_once_if_nothing_repeats_it(self):
        measure([1])
        with self.assertRaisesRegex(qa.Failed, "the limit is 5 s"):
            qa.require_in_time("the pause", 6, 5)
