"""Tests of what qa/bench/many makes of its rounds, and of the loads that it runs."""

import importlib.machinery
import importlib.util
import json
import pathlib
import runpy
import tempfile
import unittest
import unittest.mock

loader = importlib.machinery.SourceFileLoader("bench_many", str(pathlib.Path(__file__).resolve().parent / "many"))
many = importlib.util.module_from_spec(importlib.util.spec_from_loader(loader.name, loader))
loader.exec_module(many)
crowd, qa = many.crowd, many.qa


def job(reads: float, writes: float = 0.0) -> dict[str, dict[str, object]]:
    """A report of lus-load."""
    latency = {"percentile": {"50.000000": 50_000, "99.000000": 99_000, "99.900000": 999_000}}
    return {"read": {"iops": reads, "lat_ns": latency}, "write": {"iops": writes, "lat_ns": latency}}


class Figures(unittest.TestCase):
    def test_the_median_is_judged(self) -> None:
        found = crowd.summary("many", [{"iops": 0.95, "cpu": 1.0}, {"iops": 0.1, "cpu": 2.0}, {"iops": 0.91, "cpu": 3.0}])
        self.assertEqual((found["iops"]["median"], found["iops"]["min"], found["iops"]["max"], found["iops"]["met"]), (0.91, 0.1, 0.95, True))
        self.assertEqual((found["cpu"]["median"], found["cpu"]["met"]), (2.0, None))
        self.assertFalse(crowd.summary("many", [{"iops": 0.89}])["iops"]["met"])
        memory = crowd.summary("idle", [{"session-kib": 64.0, "cpu-percent": 2.1}])
        self.assertEqual((memory["session-kib"]["met"], memory["cpu-percent"]["met"]), (True, False))

    def test_the_table_names_what_is_missed(self) -> None:
        text = crowd.table({"many": crowd.summary("many", [{"iops": 0.5, "few-iops": 123456.7}])}).splitlines()
        self.assertEqual(text[1].split(), ["many", "iops", "0.50", "0.50", "0.50", ">=", "0.9", "MISSED"])
        self.assertEqual(text[2].split(), ["many", "few-iops", "123,457", "123,457", "123,457"])

    def test_every_wish_is_of_a_part(self) -> None:
        large_site = runpy.run_path(str(pathlib.Path(__file__).with_name("large-site")))
        self.assertLessEqual({name.split()[0] for name in crowd.WANTED}, {*many.PARTS, *large_site["PARTS"]})

    def test_memory_that_grows_is_seen(self) -> None:
        self.assertEqual(crowd.flatness([1, 100, 100, 100, 100, 100, 100, 100]), 1)
        self.assertGreater(crowd.flatness(range(100, 200)), many.FLAT_MAX)
        with self.assertRaises(qa.Failed):
            crowd.flatness([1, 2, 3])


class Loads(unittest.TestCase):
    """A program in the place of lus-load."""

    def hosts(self, folder: str, script: str) -> "crowd.Crowd":
        binary = pathlib.Path(folder) / "fake"
        binary.write_text(f"#!/bin/sh\n{script}\n")
        binary.chmod(0o755)
        return crowd.Crowd(binary, 1, "iscsi://h:1/iqn/0")

    def run_loads(self, script: str) -> "crowd.Result":
        # lusd uses 1 s of processor time in a second, its hosts half as much, and the machine 2 s.
        clock = iter(range(100))
        times = {"cpu_seconds": lambda pid: next(ticks) if pid == 1 else 0.0, "machine_seconds": lambda: (2.0 * next(clock), 0.0)}
        ticks = iter(range(100))
        sessions = iter([0, 3])
        with tempfile.TemporaryDirectory() as folder, unittest.mock.patch.multiple(crowd.probe, connections=lambda *_: next(sessions), **times):
            return self.hosts(folder, script).run(0.2, {"a": (1, ["--x"]), "b": (2, [])})

    def test_loads_at_the_same_time(self) -> None:
        found = self.run_loads(f"sleep 0.3; echo '{json.dumps({'jobs': [job(700, 300)]})}'")
        self.assertEqual((found.iops("a"), found.iops("b")), (1000, 1000))
        self.assertEqual(found.latency_us("a", "write"), {"p50": 50, "p99": 99, "p99.9": 999})
        # One second in 0.1 s or more, for 2,000 operations a second.
        self.assertTrue(0 < found.cpu_us <= 5000, found.cpu_us)

    def test_a_load_that_fails_fails_the_run(self) -> None:
        with self.assertRaisesRegex(qa.Failed, "it broke"):
            self.run_loads("sleep 0.3; echo it broke >&2; exit 1")


if __name__ == "__main__":
    unittest.main()
