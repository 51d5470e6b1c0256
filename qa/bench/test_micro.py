#!/usr/bin/python3 -B
"""Tests of what qa/bench/micro does with counts, without counting: `qa/bench/test_micro.py`."""

import contextlib
import importlib.machinery
import importlib.util
import io
import json
import pathlib
import tempfile
import types
import unittest
import unittest.mock

HERE = pathlib.Path(__file__).resolve().parent


def program():
    """qa/bench/micro as a module."""
    loader = importlib.machinery.SourceFileLoader("micro", str(HERE / "micro"))
    module = importlib.util.module_from_spec(importlib.util.spec_from_loader("micro", loader))
    loader.exec_module(module)
    return module


micro = program()


def line(program, function, bench, events):
    """A line of output of a program of benches."""
    total = {"metrics": {"Ir": {"values": {"new": events}}}}
    return json.dumps({
        "module_path": f"{program}::group::{function}", "function_name": function, "id": bench, "profiles": [{"data": {"total": total}}]
    })


class Counts(unittest.TestCase):
    def test_parse_takes_each_bench_and_no_other_line(self):
        output = "\n".join(["a warning", line("pdu", "build_x64", "plain", 640), line("pdu", "crc32c", "of_4k", 7)])
        self.assertEqual(micro.parse(output), {"pdu::build_x64.plain": 640, "pdu::crc32c.of_4k": 7})

    def test_one_share_of_many(self):
        rows = micro.compare({}, {"pdu::build_x64.plain": 640, "pdu::crc32c.of_4k": 7})
        self.assertEqual([row["each"] for row in rows], [10, 7])

    def test_the_last_line_names_the_greatest_and_the_least_change(self):
        rows = micro.compare({"a": 100, "b": 1000, "c": 10, "gone": 1}, {"a": 105, "b": 900, "c": 10, "new": 1})
        self.assertEqual(micro.summary(rows), "micro: worst +5.0 % (a), best -10.0 % (b)")
        self.assertEqual({row["bench"] for row in rows if None in (row["baseline"], row["now"])}, {"gone", "new"})


class Runs(unittest.TestCase):
    """Whole runs on counts that are given."""

    def run_micro(self, baseline, counts, *, save=False, only=None, format="text", made_with="valgrind-1"):
        """The exit status (a Failure's text where there is one), what was printed, and the baseline afterwards."""
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
            path = pathlib.Path(folder) / "micro.json"
            if baseline is not None:
                path.write_text(json.dumps({"schema": 1, "made_with": {"valgrind": made_with}, "instructions": baseline}))
            fakes = {
                "ROOT": pathlib.Path(folder), "BASELINE": path, "PROGRAMS": ("p",), "_count": lambda _: counts, "_tools": lambda _: {"valgrind": "valgrind-2"},
                "_install_runner": lambda _: None, "_build": lambda _: None, "progress": lambda *_: None,
            }
            for name, fake in fakes.items():
                stack.enter_context(unittest.mock.patch.object(micro, name, fake))
            stack.enter_context(unittest.mock.patch.object(micro.build, "require_cargo", lambda: "cargo"))
            stack.enter_context(unittest.mock.patch.object(micro.packages, "ensure", lambda *_: None))
            printed = io.StringIO()
            stack.enter_context(contextlib.redirect_stdout(printed))
            try:
                status = micro._run(types.SimpleNamespace(save=save, only=only, format=format, build_only=False))
            except micro.Failure as failure:
                status = failure.what
            after = json.loads(path.read_text())["instructions"] if path.exists() else None
        return status, printed.getvalue(), after

    def test_a_small_change_is_reported(self):
        status, printed, _ = self.run_micro({"a": 100}, {"a": 104})
        self.assertEqual((status, printed.splitlines()[-1]), (0, "micro: worst +4.0 % (a), best +4.0 % (a)"))
        self.assertIn("note: valgrind is valgrind-2, the baseline was made with valgrind-1", printed)

    def test_any_count_over_the_limit_fails(self):
        before = {"command::read.one": 1000, "command::write.one": 1000, "pdu::parse.plain": 1000}
        now = {"command::read.one": 1050, "command::write.one": 1051, "pdu::parse.plain": 2000}
        status, _, _ = self.run_micro(before, now, made_with="valgrind-2")
        self.assertIn("over 5 % more instructions than in the baseline: command::write.one +5.1 %, pdu::parse.plain +100.0 % (", status)
        self.assertEqual(self.run_micro(before, {**now, "command::write.one": 1, "pdu::parse.plain": 1}, made_with="valgrind-2")[0], 0)
        self.assertEqual(self.run_micro(before, now, made_with="valgrind-2", save=True)[::2], (0, now))
        self.assertEqual(self.run_micro(before, now, made_with="valgrind-2", only=["read"])[0], 0)
        status, printed, _ = self.run_micro(before, now, made_with="valgrind-1")
        self.assertIn("the baseline was made with another valgrind", status)
        self.assertIn("the baseline was made with valgrind-1", printed)

    def test_new_and_gone_benches_fail_until_they_are_saved(self):
        status, _, after = self.run_micro({"a": 1, "old": 1}, {"a": 1, "fresh": 1})
        self.assertEqual((status, after), ("not as in the baseline: fresh is new, old is gone", {"a": 1, "old": 1}))
        status, _, after = self.run_micro({"a": 1, "old": 1}, {"a": 2, "fresh": 1}, save=True)
        self.assertEqual((status, after), (0, {"a": 2, "fresh": 1}))

    def test_without_a_baseline_everything_is_new(self):
        self.assertEqual(self.run_micro(None, {"a": 1})[0], "not as in the baseline: a is new")
        self.assertEqual(self.run_micro(None, {"a": 1}, save=True)[2], {"a": 1})

    def test_a_part_is_compared_and_saved_alone(self):
        self.assertEqual(self.run_micro({"a": 1, "b": 1}, {"a": 1}, only=["a"])[0], 0)
        before, now = {"a": 1, "b": 1}, {"a": 2, "b": 2}
        self.assertEqual(self.run_micro(before, now, only=["a"], save=True, made_with="valgrind-2")[2], {"a": 2, "b": 1})
        self.assertEqual(self.run_micro(before, now, only=["a"], save=True)[::2], ("the other counts are of other tools", before))
        self.assertEqual(self.run_micro({"a": 1}, {"a": 1}, only=["z"])[0], "no bench has z in its name")

    def test_json_has_every_row(self):
        _, printed, _ = self.run_micro({"a": 100}, {"a": 101}, format="json")
        self.assertEqual(json.loads(printed)["benches"], [{"bench": "a", "baseline": 100, "now": 101, "each": 101.0, "change_percent": 1.0}])


if __name__ == "__main__":
    unittest.main()
