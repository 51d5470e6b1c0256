"""The source still has the names and defaults of each release. qa/checks/interfaces compares metric labels and derived defaults."""

import pathlib
import runpy
import types
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
interfaces = types.SimpleNamespace(**runpy.run_path(str(ROOT / "qa" / "lib" / "stable_names.py")))


class InterfacesTest(unittest.TestCase):
    def test_released_names_and_defaults_stay(self):
        released = {line for line in interfaces.released() if not line.startswith((interfaces.METRIC, interfaces.DERIVED))}
        self.assertEqual({line.split()[0] for line in released}, {"spec-key", "route", "health", "event", "alert", "default"})
        self.assertEqual(released - interfaces.of_source(ROOT), set(), "doc/upgrade.md promises that these stay")
