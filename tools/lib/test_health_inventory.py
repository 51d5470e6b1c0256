"""Every health code has a test on a real cluster (qa/lib/health_checks/health_inventory.py)."""

import pathlib
import re
import runpy
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
CAUSES = runpy.run_path(str(ROOT / "qa" / "lib" / "health_checks" / "health_inventory.py"))["CAUSES"]


class HealthInventory(unittest.TestCase):
    def test_the_inventory_has_exactly_the_codes_of_the_table(self):
        table = (ROOT / "lus-map" / "src" / "health" / "code.rs").read_text()
        codes = set(re.findall(r'^\s*\w+ "(LUS_[A-Z_]+)" ', table, re.MULTILINE))
        self.assertEqual(codes, {cause.code for cause in CAUSES}, "each code needs a row in qa/lib/health_checks/health_inventory.py")

    def test_each_row_names_a_test_that_exists_and_mentions_the_code(self):
        for cause in CAUSES:
            with self.subTest(code=cause.code, cause=cause.cause):
                text = (ROOT / cause.path).read_text()
                self.assertTrue(re.search(rf"\b(def|fn) {cause.function}\(", text), f"{cause.path} has no function {cause.function}")
                self.assertTrue(re.search(rf"\b{cause.code}\b", text), f"{cause.path} does not mention the code")
