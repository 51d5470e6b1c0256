"""The files and the navigation of the manual's site. These tests do not need MkDocs."""

import pathlib
import runpy
import tempfile
import unittest

import site_pages
from build import ROOT
from ui import Failure

README = "# LUS\n\n## Manual\n\n| task | pages |\n|---|---|\n| plan | [a](doc/in/a.md), [more](doc/in/) |\n"


class SiteTest(unittest.TestCase):
    def setUp(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root, self.output = folder / "root", folder / "output"
        self.write({"README.md": README, "doc/in/a.md": "# A\n"})

    def write(self, files):
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def test_the_manual_has_a_place_for_each_page(self):
        self.assertIn("doc/hosts/linux.md", str(site_pages.navigation(ROOT)))

    def test_a_new_page_joins_its_folder(self):
        self.write({"doc/in/new.md": ""})
        self.assertEqual(site_pages.navigation(self.root)[1:], [{"Plan": ["doc/in/a.md", {"More": ["doc/in/new.md"]}]}])

    def test_a_page_without_a_place_is_refused(self):
        self.write({"doc/new.md": ""})
        with self.assertRaisesRegex(Failure, "not in the navigation: doc/new.md"):
            site_pages.navigation(self.root)

    def test_only_linked_files_are_copied(self):
        self.write({"doc/in/a.md": "[units](../../units)", "units/a.service": "unit", "unlinked": ""})
        site_pages.stage(self.root, self.output)
        self.assertEqual((self.output / "doc/in/a.md").read_text(), "[units](../../units/README.md)")
        self.assertEqual((self.output / "units/a.service").read_text(), "unit")
        self.assertFalse((self.output / "unlinked").exists())

    def test_pages_and_listings_have_titles(self):
        self.write({"doc/in/new.md": "<!-- generated -->\n\n# Health\n"})
        site_pages.stage(self.root, self.output)
        self.assertEqual((self.output / "doc/in/new.md").read_text(), "# Health\n")
        self.assertEqual((self.output / "doc/in/README.md").read_text(), "# In\n\n* [A](a.md)\n* [Health](new.md)\n")

    def test_inline_code_breaks_only_at_spaces(self):
        hook = runpy.run_path(str(ROOT / "tools/mkdocs/hooks.py"))["on_post_page"]
        span = '<span style="white-space:nowrap">{}</span>'.format
        self.assertEqual(hook("<code>lus --dry-run</code>"), f"<code>{span('lus')} {span('--dry-run')}</code>")
        for unchanged in ("<pre><code>lus status</code></pre>", f"<code>{'a' * 51}</code>"):
            self.assertEqual(hook(unchanged), unchanged)

    def test_a_missing_page_is_refused(self):
        self.write({"doc/in/a.md": "[b](b.md)"})
        with self.assertRaisesRegex(Failure, "doc/in/a.md: broken link to b.md"):
            site_pages.stage(self.root, self.output)

    def test_commands_in_a_list_stay_code(self):
        steps = "1. Run:\n\n       lus status\n2. Wait.\n"
        self.assertEqual(site_pages.for_mkdocs(steps), "\n1. Run:\n\n        lus status\n\n2. Wait.\n")
        self.assertEqual(site_pages.for_mkdocs(f"```\n{steps}```\n"), f"```\n{steps}```\n")
