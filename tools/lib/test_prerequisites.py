"""Tests that a check installs or names its packages before it starts."""

import contextlib
import io
import re
import sys
import unittest
import unittest.mock

import packages
import tiers
from ui import Failure

sys.path.append(str(tiers.QA / "lib"))
import prerequisites  # noqa: E402
import qa  # noqa: E402

# A library of qa/lib, and a package that every check which imports it needs.
LIBRARIES = {"clean_system": "mmdebstrap", "cephadm_lab": "debhelper", "guest": "qemu-system-x86", "prometheus": "prometheus", "pypi": "python3-venv"}
LIBRARIES |= {"rest": "openssl", "admin_model.__main__": "openssl", "tgt": "tgt"}


class Prerequisites(unittest.TestCase):
    def test_a_check_that_cannot_install_names_all_missing_packages_and_does_not_start(self):
        with (
            unittest.mock.patch.object(sys, "argv", [str(prerequisites.CHECKS / "cephadm")]),
            unittest.mock.patch.object(packages, "_proved", lambda proof: proof not in ("dh", "help2man", "rpmbuild")),
            unittest.mock.patch.object(packages, "_install", side_effect=Failure("no sudo")),
            contextlib.redirect_stderr(io.StringIO()),
            self.assertRaisesRegex(SystemExit, ": debhelper help2man rpm$"),
        ):
            qa.run_check(lambda: self.fail("the check started"))

    def test_each_check_asks_for_the_packages_of_its_libraries(self):
        for check in tiers.Check.all():
            source = check.path.read_text()
            self.assertTrue(re.search(r"qa\.run_check|vstart-common\.sh|prerequisites\.py", source), check.path.name)
            if "clean_system.pack" in source:
                self.assertIn("debhelper", prerequisites.of(check.path, False), check.path.name)
            for library, package in LIBRARIES.items():
                if re.search(rf"(?m)^(from|import) .*\b{library}\b", source):
                    self.assertIn(package, prerequisites.of(check.path, False), check.path.name)

    def test_no_entry_is_stale(self):
        self.assertLessEqual({*prerequisites.EXTRA, *prerequisites.EXTRA_IN_LONG_FORM}, {check.path.name for check in tiers.Check.all()})
