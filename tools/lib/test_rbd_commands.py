"""The rows of qa/checks/rbd-commands agree with the manual, and its model and its list of subcommands can fail."""

import math
import pathlib
import re
import sys
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "qa" / "lib"))
from rbd_commands import subcommands  # noqa: E402
from rbd_commands.model import ZEROES, Model, pattern  # noqa: E402
from rbd_commands.row import Kind  # noqa: E402
from rbd_commands.rows import ROWS  # noqa: E402

HELP = """\
Positional arguments:
  <command>
    config global list (... ls)       List global-level configuration overrides.
    mirror pool peer bootstrap create Create a peer bootstrap token to import
                                      in a remote cluster
    snap create (snap add)            Create a snapshot.
    snap shuffle (... mix)
                                      A new subcommand.

Optional arguments:
    ignored
"""
WITH_ROW = {subcommand for row in ROWS for subcommand in row.subcommands}


class Manual(unittest.TestCase):
    def test_the_table_has_the_rows_of_kind_3(self):
        section = (ROOT / "doc/disks.md").read_text().partition("### What not to do with `rbd`")[2].partition("\n#")[0]
        table = [[cell.strip() for cell in line.strip("|").split("|")] for line in section.splitlines() if line.startswith("|")][2:]
        traps = {trap for row in ROWS for trap in row.traps}
        self.assertEqual(len(table), len(traps))
        for trap in traps:
            with self.subTest(trap.phrase):
                ((commands, _harm, instead, releases),) = (cells for cells in table if trap.phrase in cells[0])
                named = {code.partition(" --")[0] for code in re.findall(r"`([^`]+)`", commands) if not code.startswith("lus ")}
                self.assertEqual(named, {subcommand for row in ROWS if trap in row.traps for subcommand in row.subcommands} - subcommands.UNCHANGING)
                self.assertEqual((releases, bool(instead)), (trap.releases, True))

    def test_each_command_that_works_has_a_safe_row(self):
        lines = [line for line in (ROOT / "doc/disks.md").read_text().splitlines() if line.endswith("| works |")]
        safe = {subcommand for row in ROWS if row.kind is Kind.SAFE and not row.is_refused for subcommand in row.subcommands}
        self.assertEqual({code.partition(" ...")[0] for code in re.findall(r"`([^`]+)`", "".join(lines))} - safe, set())
        self.assertEqual({re.sub(r"`[^`]+`,? ", "", line) for line in lines}, {"| | works |"})


class Subcommands(unittest.TestCase):
    def test_a_new_subcommand_needs_a_row(self):
        offered = subcommands.parse_help(HELP)
        self.assertEqual(offered, {"config global list", "mirror pool peer bootstrap create", "snap create", "snap shuffle"})
        self.assertEqual(subcommands.unclassified(offered, WITH_ROW), ["snap shuffle"])

    def test_rows_have_distinct_names(self):
        self.assertEqual(len({row.name for row in ROWS}), len(ROWS))


class Versions(unittest.TestCase):
    def test_a_snapshot_has_an_acknowledged_write_and_no_later_one(self):
        model, first, second = Model(ZEROES), pattern("first"), pattern("second")
        model.begin(0, first, 1)[0].ended = 2
        model.begin(0, second, 5)

        def allowed(since, until):
            return [data for data in (ZEROES, first, second) if not model.mismatch(0, data, since, until)]

        self.assertEqual(allowed(-math.inf, 0), [ZEROES])
        self.assertEqual(allowed(1.5, 3), [ZEROES, first])
        self.assertEqual(allowed(3, 4), [first])
        self.assertEqual(allowed(6, 7), [first, second])
