"""Every health code has a test on a real cluster (qa/lib/health_checks/health_inventory.py)."""

import os
import pathlib
import re
import runpy
import subprocess
import sys
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
CAUSES = runpy.run_path(str(ROOT / "qa" / "lib" / "health_checks" / "health_inventory.py"))["CAUSES"]


class HealthInventory(unittest.TestCase):
    def test_the_inventory_has_exactly_the_codes_of_the_table(self):
        table = (ROOT / "lus-map" / "src" / "health" / "code.rs").read_text()
        codes = set(re.findall(r'^\s*\w+ "(LUS_[A-Z_]+)" ', table, re.MULTILINE))
        self.assertEqual(codes, {cause.code for cause in CAUSES}, "each code needs a row in qa/lib/health_checks/health_inventory.py")

    def test_a_check_fails_unless_health_has_shown_its_codes(self):
        def status(output):
            script = "import prerequisites, qa, sys; prerequisites.ensure = print; sys.argv = ['qa/checks/keys']\n"
            script += f"qa.run_check(lambda: qa.run(['echo', 'health', {output!r}]))"
            environment = {**os.environ, "PYTHONPATH": "qa/lib"}
            return subprocess.run([sys.executable, "-Bc", script], cwd=ROOT, env=environment, capture_output=True).returncode

        outputs = ('{"LUS_DAEMON_KEY": {}}', "[WRN] LUS_DAEMON_KEY: refused", "HEALTH_OK", "[WRN] LUS_FLAG_SET: see LUS_DAEMON_KEY: refused")
        self.assertEqual(list(map(status, outputs)), [0, 0, 1, 1])

    def test_each_row_names_a_test_that_exists_and_mentions_the_code(self):
        for cause in CAUSES:
            with self.subTest(code=cause.code, cause=cause.cause):
                text = (ROOT / cause.path).read_text()
                self.assertTrue(re.search(rf"\b(def|fn) {cause.function}\(", text), f"{cause.path} has no function {cause.function}")
                self.assertTrue(re.search(rf"\b{cause.code}\b", text), f"{cause.path} does not mention the code")
