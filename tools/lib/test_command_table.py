"""Each command of `lus` that changes something has a row in the table of qa/checks/confirmations, or a stated reason."""

import pathlib
import sys
import unittest
from unittest import mock

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "qa" / "lib"))
import command_table


class CoverageTest(unittest.TestCase):
    def test_every_changing_command_has_a_row_or_a_reason(self) -> None:
        self.assertEqual(command_table.uncovered(), set(), "add a row to qa/lib/command_table.py, or a reason to its EXEMPT")

    def test_command_without_a_row_is_found(self) -> None:
        with mock.patch.object(command_table, "ROWS", [row for row in command_table.ROWS if not row.line.startswith("host rm ")]):
            self.assertEqual(command_table.uncovered(), {"host rm"})
