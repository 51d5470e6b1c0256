"""The documentation has no broken link, keeps its lines and cells short, and agrees with the checks and with the exit codes of `lus`."""

import collections
import errno
import pathlib
import re
import tempfile
import textwrap
import unittest

import benchmark_chart
import check_table
import demo
import links
import prose

ROOT = pathlib.Path(__file__).resolve().parents[2]
# The parts of the manual that stand next to their code.
CODE_PAGES = (*ROOT.glob("lus*/**/README.md"), *ROOT.glob("tools/**/README.md"), ROOT / "qa/bench/README.md")


class LinksTest(unittest.TestCase):
    maxDiff = None

    def test_no_link_is_broken(self):
        self.assertEqual(links.problems(ROOT), [])

    def test_quoted_source_paths_exist(self):
        # Placeholders have capital letters. The changelog may name files that are gone.
        pages = {*ROOT.glob("*.md"), *ROOT.glob("doc/**/*.md"), *CODE_PAGES, ROOT / "qa/README.md"} - {ROOT / "CHANGELOG.md"}
        pattern = re.compile(r"`((?:lusd|lus-map|qa|tools)/[a-z\d_./@-]+)[` ]")
        quoted = {(page.name, path) for page in pages for path in pattern.findall(page.read_text())}
        self.assertGreater(len(quoted), 100)
        self.assertEqual({(page, path) for page, path in quoted if not (ROOT / path).exists()}, set())

    def test_cited_tests_exist(self):
        # A citation is `file::item`, `folder::file` or `name::*`. lusd/tests/conformance checks the generated ones.
        sources = {path: path.read_text() for path in ROOT.glob("lusd/**/*.rs")}

        def exists(file, item):
            texts = [text for path, text in sources.items() if path.stem == file]
            stems = [path.stem for path in sources if path.parent.name == file]
            if item == "*":
                return bool(texts or stems)
            return item in stems or any(kind in text for text in texts for kind in (f"fn {item}(", f"static {item}:", f"mod {item};"))

        pages = ("lusd/scsi/README.md", "lusd/tests/data_path/initiators/README.md", "doc/internals/conformance.md")
        cited = {name for page in pages for name in re.findall(r"`(?:\w+::)*(\w+)::(\w+|\*)`", (ROOT / page).read_text())}
        self.assertGreater(len(cited), 30)
        self.assertFalse(exists("esxi", "no_such_test"))
        self.assertEqual({name for name in cited if not exists(*name)}, set())

    def test_an_index_links_to_each_user_page(self):
        indexes = (ROOT / "README.md", ROOT / "doc/hosts/README.md")
        linked = {path.resolve() for source, path, _ in links.references(ROOT) if source in indexes}
        self.assertEqual({*ROOT.glob("doc/*.md"), *ROOT.glob("doc/hosts/*.md")} - linked, set())

    def test_missing_pages_and_headings_are_reported(self):
        with tempfile.TemporaryDirectory() as folder:
            root = pathlib.Path(folder)
            (root / "doc").mkdir()
            (root / "doc/a.md").write_text(
                "# `ceph -s`\n## I/O\n## I/O\n```\n# comment\n```\n"
                "[good](#ceph--s) [good](a.md#io-1) [good](https://example.com) `[code](x)` [bad](#comment) [`bad`](../b.md)\n"
            )
            (root / "main.rs").write_text("see doc/a.md, doc/c.md, the section 'I/O' in doc/a.md and the section 'Old \\\n    name' in doc/a.md")
            expected = [
                "doc/a.md: doc/a.md has no heading #comment",
                "doc/a.md: there is no b.md",
                "main.rs: doc/a.md has no heading #old-name",
                "main.rs: there is no doc/c.md",
            ]
            self.assertEqual(links.problems(root), expected)


class ProseTest(unittest.TestCase):
    # Lower these numbers when you can. Never raise them.
    LONG_LINES_MAX = 0
    LONG_CELLS_MAX = 1

    def count(self, find):
        pages = (ROOT / "README.md", *ROOT.glob("doc/**/*.md"), *CODE_PAGES)
        return collections.Counter(str(page.relative_to(ROOT)) for page in pages for _ in find(page.read_text()))

    def test_long_lines_do_not_increase(self):
        found = self.count(prose.long_lines)
        self.assertLessEqual(found.total(), self.LONG_LINES_MAX, f"run python3 tools/lib/prose.py PAGE: {dict(found)}")

    def test_long_cells_do_not_increase(self):
        found = self.count(prose.long_cells)
        self.assertLessEqual(found.total(), self.LONG_CELLS_MAX, f"move text out of cells of over {prose.CELL_WORDS_MAX} words: {dict(found)}")

    def test_a_list_item_is_wrapped_outside_its_code_spans(self):
        start = "1. " + "a" * 110
        page = f"{start} `lus lu ls` b\n"
        self.assertEqual(prose.long_lines(page), [page.rstrip()])
        self.assertEqual(prose.wrapped(page), f"{start}\n   `lus lu ls` b\n")

    def test_wrapping_starts_no_list(self):
        start = "a" * 117
        self.assertEqual(prose.wrapped(f"{start} by 16. It\n"), f"{start}\nby 16. It\n")

    def test_code_tables_and_generated_text_are_not_wrapped(self):
        long = "word " * 31
        blocks = ("* a\n\n# b\n\n    {}\n", "1. a\n\n       {}\n", "```\n{}\n```\n", "| {} |\n", "a\n\n<!-- b -->\n{}\n<!-- c -->\n")
        for page in (block.format(long) for block in blocks):
            self.assertEqual((prose.wrapped(page), prose.long_lines(page)), (page, []))
        self.assertEqual(prose.long_cells(f"| a | {long}|\n"), [f" {long}"])


class VersionsTest(unittest.TestCase):
    def test_only_one_page_for_users_names_a_version_before_the_first_release(self):
        version = re.compile(r"(?:LUS|`?lusd?`?|version|before|since|from|than|of|be)[ :]0\.(?:[1-9]|10)(?:\.0)?\b(?!\.\d| ?(?:[mµ]?s\b|%|to \d|times|cores))")
        pages = (ROOT / "README.md", ROOT / "CHANGELOG.md", *ROOT.glob("doc/*.md"), *ROOT.glob("doc/hosts/*.md"))
        self.assertEqual({page.name for page in pages if version.search(page.read_text())}, {"earlier-builds.md"})


class ReadmeTest(unittest.TestCase):
    maxDiff = None

    def test_status_is_what_lus_prints(self):
        # Unit tests of lus compare these strings with the command's output.
        source = (ROOT / "tools/lus/src/status.rs").read_text() + (ROOT / "tools/lus/src/status/io.rs").read_text()
        literal = re.search(r'"(  cluster:[^"]*HEALTH_OK[^"]*)"', source)[1] + re.search(r'"(\\n  io:[^"{]*)"', source)[1]
        printed = re.sub(r"\\\n\s*", "", literal).replace("\\n", "\n")
        shown = (ROOT / "README.md").read_text().partition("$ lus status\n")[2].partition("```")[0]
        # The page's cluster has another ID, another leader and other figures.
        values = re.compile(r"[\da-f-]{36}|(?<=leader )\w+|[\d.]+(?: [KMG]iB)?")
        self.assertEqual(values.sub("N", shown), values.sub("N", printed))

    def test_output_is_what_the_demo_prints(self):
        shown = (ROOT / "README.md").read_text().partition("$ tools/vstart demo\n")[2].partition("```")[0]
        steps = re.findall(r"(?m)^demo +(?!lus )(\S.*)", shown)
        self.assertTrue(steps)
        source = pathlib.Path(demo.__file__).read_text()
        self.assertEqual([step for step in steps if f'"{step}"' not in source], [])
        self.assertIn(f"target {demo.TARGET}    LUN 0    image {demo.LU}, {demo.LU_SIZE}, ext4", shown)


class IscsidSettingsTest(unittest.TestCase):
    def settings(self, page):
        return re.findall(r"(?m)^ *((?:node|discovery)\.[\w.\[\]]+ *=.*)", page.read_text())

    def test_no_setting_ends_in_a_comment(self):
        # open-iscsi takes the rest of the line as the value.
        pages = (*ROOT.glob("doc/**/*.md"), ROOT / "doc/hosts/iscsid-lus.conf")
        self.assertEqual([line for page in pages for line in self.settings(page) if "#" in line], [])

    def test_the_linux_guide_has_the_chap_settings_that_a_guest_tests(self):
        # qa/checks/manual logs a guest in with the lines of the production guide.
        tested = self.settings(ROOT / "doc/production.md")
        self.assertTrue(tested)
        self.assertEqual(self.settings(ROOT / "doc/hosts/linux.md")[: len(tested)], tested)


class CheckTableTest(unittest.TestCase):
    def test_table_is_current(self):
        page = check_table.README.read_text()
        self.assertTrue(page == check_table.updated(page), "qa/README.md is out of date; run: python3 tools/lib/check_table.py")

    def test_summary_is_the_first_paragraph(self):
        self.assertEqual(check_table.summary('#!/usr/bin/python3\n"""One\na|b.\n\nUsage."""\n'), "One a\\|b.")
        self.assertEqual(check_table.summary("#!/bin/sh\n# One\n# two.\n# tier: default\n"), "One two.")
        self.assertEqual(check_table.summary("#!/bin/sh\n# One.\n# covers: a/* b/*\n"), "One.")


class NvmeTableTest(unittest.TestCase):
    def test_each_row_has_the_codes_of_its_module(self):
        page = (ROOT / "doc/internals/conformance.md").read_text().partition("\n## NVMe\n")[2]
        for row, file, module in (
            ("Fabrics commands", "command", "fabrics"),
            ("admin commands", "command", "admin"),
            ("I/O commands", "command", "io"),
            ("reservation commands", "reservation", None),
            ("log pages", "log", "id"),
            ("features", "feature", None),
        ):
            source = (ROOT / f"lusd/nvme/src/{file}.rs").read_text()
            if module:
                source = textwrap.dedent(source.partition(f"mod {module} {{")[2].partition("}")[0])
            # The constants from RESCAP on are not opcodes.
            source = source.partition("const RESCAP")[0]
            codes = {code.upper() for code in re.findall(r"(?m)^(?:pub\S* )?const \w+: u8 = 0x(\w+);", source)}
            self.assertEqual(set(re.findall(r"\((\w\w)h", "".join(re.findall(rf"(?m)^\| {row} .*", page)))), codes, row)


class ChartTest(unittest.TestCase):
    def test_chart_is_current(self):
        drawn = benchmark_chart.draw(benchmark_chart.PAGE.read_text())
        self.assertTrue(drawn == benchmark_chart.CHART.read_text(), "run: python3 tools/lib/benchmark_chart.py")

    def test_a_bar_is_the_worse_median_without_its_range(self):
        self.assertEqual([benchmark_chart.ratio(cell) for cell in ("0.97 [0.91..1.05]", "1.38, 1.44")], [0.97, 1.44])

    def test_a_ratio_is_level_if_its_last_range_includes_1(self):
        cells = ("0.97 [0.91..1.05]", "1.01 [1.00..1.11]", "level 1.02", "1.19 [1.18..1.20]", "1.15 [0.98..1.30] 93% [1.08..1.21]", "0.96")
        self.assertEqual([benchmark_chart.is_level(cell) for cell in cells], [True, True, True, False, False, False])


class ExitCodesTest(unittest.TestCase):
    def test_each_errno_that_lus_chooses_has_a_row(self):
        sources = "".join(path.read_text().split("#[cfg(test)]\nmod tests {")[0] for path in (ROOT / "tools/lus/src").rglob("*.rs"))
        chosen = set(re.findall(r"(?:(?:Failure|Self)::new\(|=>)\s*(?:\w+::)?Errno::(E[A-Z0-9]+)", sources))
        self.assertGreater(len(chosen), 10)
        documented = {int(code) for code in re.findall(r"(?m)^\| (\d+) \| E\w+ \|", (ROOT / "doc/cli.md").read_text())}
        self.assertEqual({name for name in chosen if getattr(errno, name) not in documented}, set(), "add a row in tools/lus/src/docs/reference.rs")
