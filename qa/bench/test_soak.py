"""Tests of the verdicts and the report of qa/bench/soak."""

import pathlib
import random
import runpy
import tempfile
import unittest

# The program puts its modules on the path.
runpy.run_path(str(pathlib.Path(__file__).resolve().parent / "soak"))
from growth import meter, report, verdicts  # noqa: E402
from growth.verdicts import Figure, Sample  # noqa: E402

MIB = 1 << 20
COUNT, STEP_S = 400, 18
HEAP = Figure("x", is_bytes=True, noise=MIB)


def events(at):
    return {"visit": at, "round": at // 4, "crash": at // 10, "failover to the survivor": at // 10}


def judge(figure, value_at, count=COUNT):
    return verdicts.judge(figure, [Sample(at * STEP_S, events(at), {"x": value_at(at)}, {}) for at in range(count)])


class Trends(unittest.TestCase):
    def test_noise_spikes_and_a_warm_up_level_off(self):
        rng = random.Random(1)
        shapes = {
            "noise": lambda at: rng.randrange(20 * MIB, 24 * MIB),
            "spikes at the end": lambda at: 90 * MIB if at > 300 and at % 5 == 0 else 20 * MIB,
            "a cache that is full by the middle": lambda at: min(at, 200) * MIB,
            "a fall": lambda at: (COUNT - at) * MIB,
        }
        for name, shape in shapes.items():
            with self.subTest(name):
                verdict = judge(HEAP, shape)
                self.assertTrue(verdict.text.startswith("levels off") and not verdict.is_leak, verdict)

    def test_a_leak_gets_its_rates_and_a_year(self):
        verdict = judge(HEAP, lambda at: 20 * MIB + at * 10_240)
        self.assertEqual(verdict.text, "grows by 10.0 KiB for each visit or 40.0 KiB for each round or 2.0 MiB an hour: 16.7 GiB in a year of this load")
        self.assertTrue(verdict.is_leak)

    def test_a_leak_is_found_below_greater_noise_after_a_warm_up_and_if_it_begins_late(self):
        rng = random.Random(1)
        shapes = {
            "noise": lambda at: at * 10_240 + rng.randrange(4 * MIB),
            "warm-up": lambda at: at * 10_240 + min(at, 50) * MIB,
            "late": lambda at: max(at - 300, 0) * MIB,
        }
        for name, shape in shapes.items():
            with self.subTest(name):
                self.assertTrue(judge(HEAP, shape).is_leak)

    def test_a_steady_rise_within_the_noise_is_reported_but_does_not_fail(self):
        verdict = judge(HEAP, lambda at: 20 * MIB + at * 1024)
        self.assertTrue(verdict.text.startswith("still rises, within the noise, by 1.0 KiB for each visit") and not verdict.is_leak, verdict)

    def test_noise_can_be_a_share_of_the_value(self):
        figure = Figure("x", noise_share=0.1)
        self.assertFalse(judge(figure, lambda at: 10_000 + at).is_leak)
        self.assertTrue(judge(figure, lambda at: 1000 + at).is_leak)

    def test_few_samples_give_no_verdict(self):
        self.assertEqual(judge(HEAP, lambda at: at * MIB, count=7), verdicts.Verdict("no verdict from 7 samples"))


class GrowthByDesign(unittest.TestCase):
    def test_a_bounded_figure_may_grow_only_up_to_its_limit(self):
        figure = Figure("x", event="visit", limit=1000)
        self.assertEqual(judge(figure, lambda at: 2 * at), verdicts.Verdict("grows by 2 for each visit, up to 1,000"))
        self.assertEqual(judge(figure, lambda at: min(10 * at, 1000)).text, "levels off (+0 since the second quarter)")
        self.assertTrue(judge(figure, lambda at: min(10 * at, 1001)).is_leak)

    def test_growth_with_an_event_is_projected_to_a_year_and_has_a_maximum(self):
        figure = Figure("x", event="crash", rate_max=3)
        self.assertEqual(judge(figure, lambda at: 7 + at // 10 * 2), verdicts.Verdict("grows by 2 for each crash: 104 in a year with 52"))
        self.assertTrue(judge(figure, lambda at: at // 10 * 4).is_leak)

    def test_growth_without_its_event_is_a_leak(self):
        figure = Figure("x", event="snapshot", rate_max=3)
        self.assertEqual(judge(figure, lambda at: at), verdicts.Verdict("+399 without any snapshot", is_leak=True))
        self.assertEqual(judge(figure, lambda at: 5), verdicts.Verdict("does not grow"))


def run(values=lambda at: {}, up_from=lambda at: 1, count=COUNT, events_at=events):
    """The report of a run in which every figure is 0, except for `values`."""
    names = [*(f"lus.{id_} {figure.name}" for id_ in "ab" for figure in report.OF_DAEMON), *(figure.name for figure in report.OF_CLUSTER)]
    samples = [Sample(at * STEP_S, events_at(at), dict.fromkeys(names, 0) | values(at), {"a": up_from(at), "b": at}) for at in range(count)]
    return report.Report({}, samples, [])


class Reports(unittest.TestCase):
    def test_only_the_survivor_and_the_cluster_fail_a_run(self):
        self.assertEqual(run(lambda at: {"lus.b heap": at * MIB}).failures(), [])
        for name in ("lus.a heap", "lus.a descriptors", ".lus objects", "blocklist, lasting entries"):
            (failure,) = run(lambda at, name=name: {name: at * MIB}).failures()
            self.assertTrue(failure.startswith(f"{name} grows by"), failure)

    def test_growth_in_a_short_run_is_shown_but_fails_nothing(self):
        short = run(lambda at: {"lus.a heap": at * MIB}, count=20)
        self.assertEqual(short.failures(), [])
        self.assertIn("grows by 1.0 MiB for each visit", short.text())

    def test_a_restart_of_the_survivor_fails_the_run_and_hides_no_leak(self):
        restarted, leak = run(lambda at: {"lus.a heap": at % 250 * MIB}, up_from=lambda at: at // 250).failures()
        self.assertEqual(restarted, "lus.a has restarted, so its figures cover only the time from 0 to 4482 s")
        self.assertIn("lus.a heap grows by 1.0 MiB for each visit", leak)

    def test_the_survivor_must_take_part_in_failovers(self):
        self.assertEqual(run(events_at=lambda at: {"round": at}).failures(), ["no disk has failed over to lus.a"])
        self.assertEqual(run(events_at=lambda at: {"visit": at}).failures(), [])

    def test_a_killed_run_has_a_report(self):
        with tempfile.TemporaryDirectory() as folder:
            journal = report.Journal(pathlib.Path(folder) / "samples")
            journal.append("settings", {"seed": 7})
            self.assertEqual(journal.report().text(), "seed 7\nproblem: there is no sample\n")
            samples = run(count=3).samples
            for sample in samples:
                journal.append("sample", sample)
            journal.append("problem", "a visit failed")
            journal.path.write_text(journal.path.read_text() + '{"sample": {"sec')
            found = journal.report()
        self.assertEqual((found.samples, found.failures()), (samples, ["a visit failed"]))
        self.assertIn("no verdict from 3 samples", found.text())


class Epochs(unittest.TestCase):
    def test_each_epoch_has_one_cause(self):
        before = {"blocklist": {"x": "2037"}, "pools": [{"snap_seq": 3}], "new_removed_snaps": [], "new_purged_snaps": []}
        for change, cause in (
            ({"blocklist": {}}, meter.BLOCKLIST),
            ({"blocklist": {"x": "2037", "y": "2037"}, "pools": [{"snap_seq": 4}]}, meter.BLOCKLIST),
            ({"pools": [{"snap_seq": 4}]}, meter.SNAPSHOTS),
            ({"new_purged_snaps": [{"pool": 1}]}, meter.SNAPSHOTS),
            ({}, meter.OTHER),
        ):
            self.assertEqual(meter.cause_of_epoch(before, before | change), cause)
