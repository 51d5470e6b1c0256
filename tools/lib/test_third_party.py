"""Tests of the licence notices in the packages."""

import pathlib
import re
import tempfile
import unittest

import build
import third_party
from ui import Failure


class Notices(unittest.TestCase):
    def crate(self, name, licence, files):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        for path, text in files.items():
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_text(text)
        return third_party.Crate(name, "1.0.0", licence, (), folder)

    def test_each_linked_crate_of_this_checkout_has_a_notice(self):
        crates = third_party.linked(build.ROOT)
        listed = set(re.findall(r"(?m)^(\S+) \S+ \(.*\)$", third_party.notices(crates)))
        names = {crate.name for crate in crates if crate.folder}
        self.assertLess({"tokio", "ring", "clap", "netlink-sys"}, names)
        self.assertFalse({"proptest", "prost-build", "serde_derive", "lusd"} & names)
        self.assertLessEqual(names, listed)

    def test_all_texts_of_a_crate_appear_and_a_shared_one_only_once(self):
        first = self.crate("first", "MIT", {"LICENSE-MIT": "Copyright Ann", "vendor/NOTICE.txt": "Copyright Bob", "src/license_check.rs": "fn check"})
        text = third_party.notices([first, self.crate("second", "MIT", {"COPYING": "Copyright Ann"})])
        self.assertEqual([text.count(part) for part in ("Copyright Ann", "Copyright Bob", "fn check", "second 1.0.0 (MIT)")], [1, 1, 0, 1])

    def test_a_crate_without_a_text_must_offer_the_apache_license(self):
        self.assertIn("bare 1.0.0", third_party.notices([self.crate("bare", "MIT OR Apache-2.0", {})]))
        for licence in ("MIT", "Apache-2.0 AND ISC", ""):
            with self.assertRaisesRegex(Failure, "bare 1.0.0 lacks the text"):
                third_party.notices([self.crate("bare", licence, {})])
