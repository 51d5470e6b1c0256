"""Tests tools/release in a small repository, whose tools/site and tools/package are scripts."""

import contextlib
import io
import os
import pathlib
import re
import signal
import tarfile
import tempfile
import time
import unittest
import unittest.mock

import build
import cross
import release
import release_test
import results
import sources
import third_party
from commands import output_of
from steps import Outcome
from ui import Failure

STEPS, CORE = release_test.step_names(), release_test.step_names(only_core=True)
SCRIPT = '#!/bin/sh -e\ncd "$(dirname "$0")/.."\n'
SITE = SCRIPT + 'mkdir -p target/site\necho page >target/site/index.html\necho "$PWD/target/site/index.html"\n'
PACKAGE = SCRIPT + '[ "$1 $2 $4" = "--portable --output --arch" ]\nmkdir "$3"\ntouch "$3/lus-1.2.0-$5.tar.gz" "$3/lus-host_all.deb"\n'


class ChartTest(unittest.TestCase):
    def test_chart_has_no_links_that_a_copy_would_lose(self):
        files = list((pathlib.Path(__file__).resolve().parents[2] / release.CHART).rglob("*"))
        self.assertIn("lus-alerts.yml", [file.name for file in files])
        self.assertEqual([file for file in files if file.is_symlink()], [])


class ReleaseTest(unittest.TestCase):
    def setUp(self):
        self.printed = self.enterContext(contextlib.redirect_stderr(io.StringIO()))
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.output = self.root / "dist/new"
        (self.root / release.CHART).mkdir(parents=True)
        (self.root / release.CHART / "linked").symlink_to("../../site")
        self.enterContext(unittest.mock.patch.multiple(third_party, require_syft=lambda: None, write_sbom=lambda _root, _version, path: path.touch()))
        # The scripts compile nothing, so the result must not depend on the targets that this machine's Rust has.
        self.enterContext(unittest.mock.patch.object(cross, "native", return_value="amd64"))
        self.require_rust = self.enterContext(unittest.mock.patch.object(cross, "require_rust"))
        self.git("init")
        with (self.root / ".git/config").open("a") as config:
            config.write("[user]\nname=Test\nemail=test@example.com\n[commit]\ngpgsign=no\n[tag]\ngpgsign=no\n")
        self.commit({".gitignore": "/target\n", "tools/site": SITE, "tools/package": PACKAGE})
        self.set_version("1.2.0", "## 1.2.0\n\nNews.\n")

    def git(self, *words):
        output_of("git", "-C", self.root, *words)

    def commit(self, files):
        for name, text in files.items():
            (self.root / name).write_text(text)
            (self.root / name).chmod(0o755)
        self.git("add", ".")
        self.git("commit", "--allow-empty", "-m", "Change")
        self.tested = self.passes("full", STEPS)

    def passes(self, tier, names, root=None):
        root = root or self.root
        commit, files = results.commit_of(root), sources.Sources.of(root)
        passed = {name: results.Result(Outcome(passed=1), 1, commit, None, files.product, files.own_files(name), ended=time.time()) for name in names}
        run = results.Run(root / f"target/check/runs/{tier}.json", commit, files, {}, passed)
        run.save()
        return run

    def runs_only(self, name, outcome):
        """Like `tools/check --only`, which replaces the last such run."""
        run = results.Run.new(self.root / "target/check/runs/only.json", results.commit_of(self.root), sources.Sources.of(self.root), {"only": [name]})
        run.keep_copy()
        run.record(name, outcome, 1)

    def fix_product(self, *words, days=0):
        with (self.root / "Cargo.toml").open("a") as file:
            file.write("\n")
        with unittest.mock.patch.dict(os.environ, GIT_COMMITTER_DATE=f"{int(time.time()) + days * 86400} +0000"):
            self.git("commit", "--all", "-m", "Fix", *words)

    def set_version(self, version, sections):
        manifest = f'[workspace.package]\nversion = "{version}"\n'
        chart = f"version: {version}\nappVersion: {version}\n"
        self.commit({"Cargo.toml": manifest, f"{release.CHART}/Chart.yaml": chart, "CHANGELOG.md": f"# Changelog\n\n{sections}"})

    def assert_refused(self, reason):
        with self.assertRaisesRegex(Failure, reason):
            release.make(self.root, self.output, False)
        self.assertEqual(list(self.output.parent.glob("*")), [])

    def test_a_release_has_the_packages_the_manual_and_valid_checksums(self):
        self.git("tag", "-am", "Release", "v1.2.0")
        release.make(self.root, self.output, False)
        verified = output_of("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=self.output)
        names = ["lus-1.2.0-amd64.tar.gz", "lus-1.2.0-arm64.tar.gz", "lus-1.2.0.cdx.json", "lus-1.2.0.tgz", "lus-host_all.deb", "manual-lus-1.2.0.tar.gz"]
        self.assertEqual(verified.splitlines(), [f"{name}: OK" for name in names])
        with tarfile.open(self.output / "lus-1.2.0.tgz") as chart:
            self.assertTrue(chart.getmember("lus/linked").isfile())
        with tarfile.open(self.output / "manual-lus-1.2.0.tar.gz") as manual:
            self.assertIn("manual-lus-1.2.0/index.html", manual.getnames())

    def test_a_release_can_leave_an_architecture_out(self):
        release.make(self.root, self.output, False, architectures=["amd64"])
        # doc/install.md unpacks this pattern in /.
        self.assertEqual([path.name for path in self.output.glob("lus-*.tar.gz")], ["lus-1.2.0-amd64.tar.gz"])

    def test_a_missing_cross_compiler_is_reported_before_any_build(self):
        self.require_rust.side_effect = Failure("Rust lacks the target")
        self.assert_refused("Rust lacks the target")
        self.assertFalse((self.root / "target/site").exists())
        release.make(self.root, self.output, False, architectures=["amd64"])

    def test_a_version_that_the_changelog_lacks_is_refused(self):
        for version, sections in (
            ("1.2.0", ""),
            ("1.2.1", "## 1.2.0\nNews.\n"),
            ("1.2.0", "## 1.2.0-rc.1\nNews.\n"),
            ("1.2.0", "## 1.3.0\nNews.\n## 1.2.0\nNews.\n"),
            ("1.2.0", "## 1.2.0\n\n## 1.1.0\nNews.\n"),
        ):
            self.set_version(version, sections)
            self.assert_refused(f"does not describe version {version}")

    def test_a_chart_of_another_version_is_refused(self):
        self.commit({f"{release.CHART}/Chart.yaml": "version: 1.2.0\nappVersion: 1.1.0\n"})
        self.assert_refused("Chart.yaml does not have version 1.2.0")

    def test_the_chart_and_the_changelog_of_this_checkout_have_its_version(self):
        release._check_changelog((release.build.ROOT / "CHANGELOG.md").read_text(), release.package.cargo_version(release.build.ROOT))
        self.assertTrue(release.package_chart(release.build.ROOT, self.root).exists())

    def test_modified_and_untracked_files_are_refused(self):
        for name in ("new.md", "CHANGELOG.md"):
            (self.root / name).write_text("text")
            self.assert_refused(f"uncommitted changes:\n.*{name}")

    def test_a_version_that_another_commit_has_is_refused(self):
        self.git("tag", "v1.2.0", "HEAD~")
        self.assert_refused("names another commit")

    def test_every_step_must_have_passed(self):
        for outcome, reason in ((Outcome(passed=3, failed=1), "failed"), (Outcome(skipped=1), "skipped"), (Outcome(passed=3, skipped=1), "skipped")):
            self.tested.record("suite boot", outcome, 1)
            self.assert_refused(f"suite boot: {reason}")
        del self.tested.results["suite boot"], self.tested.failures["suite boot"]
        self.tested.save()
        self.assert_refused("suite boot: has not run")
        self.tested.path.unlink()
        self.assert_refused("has not run in this checkout")

    def test_a_pass_counts_while_the_product_and_its_own_files_are_unchanged(self):
        for name, reason in (("CHANGELOG.md", "tests: its files have changed"), ("Cargo.toml", "build: the product's source has changed")):
            with (self.root / name).open("a") as file:
                file.write("\n")
            self.git("commit", "--all", "-m", "Later")
            self.assert_refused(reason)
        self.git("revert", "--no-edit", "HEAD", "HEAD~")
        release.make(self.root, self.output, False)

    def test_a_late_fix_needs_the_core_and_the_other_steps_are_listed(self):
        self.fix_product(days=6)
        self.assert_refused("build: the product's source has changed .* part of the core")
        self.passes("core", CORE)
        self.passes("only", ["microbench"])
        release.make(self.root, self.output, False)
        resting = re.findall(rf"tests +(.*): rests on the ancestor {self.tested.commit}", self.printed.getvalue())
        self.assertCountEqual(resting, set(STEPS) - {*CORE, "microbench"})

    def test_a_late_fix_needs_the_steps_that_cover_its_files(self):
        # The file selects every step for --changed, but only qa/checks/shards names it.
        (self.root / "lusd/src").mkdir(parents=True)
        (self.root / "lusd/src/links.rs").write_text("fix")
        self.git("add", ".")
        self.git("commit", "-m", "Fix")
        self.passes("core", CORE)
        with self.assertRaisesRegex(Failure, "qa shards: covers lusd/src/links.rs, which has changed") as refusal:
            release.make(self.root, self.output, False)
        wanted = re.findall(r"--only '([^']+)'", refusal.exception.todo)
        self.assertEqual(("qa shards" in wanted, "qa rpm" in wanted), (True, False))
        self.passes("only", wanted)
        # A further change that they do not cover needs only the core again.
        self.fix_product()
        self.passes("core", CORE)
        release.make(self.root, self.output, False)

    def test_a_late_change_needs_the_lints_and_the_checks_that_full_leaves_out(self):
        (self.root / "tools/ansible").mkdir()
        (self.root / "tools/ansible/site.yml").write_text("fix")
        self.git("add", ".")
        self.git("commit", "-m", "Fix")
        self.assert_refused("tools: its files have changed")
        self.passes("core", CORE)
        with self.assertRaisesRegex(Failure, "qa ansible: has not run") as refusal:
            release.make(self.root, self.output, False)
        self.assertEqual(re.findall(r"--only '([^']+)'", refusal.exception.todo), ["qa ansible"])
        release.make(self.root, self.root / "target/skipped", False, ["qa ansible"])
        self.passes("only", ["qa ansible"])
        release.make(self.root, self.output, False)

    def test_a_late_change_needs_the_checks_of_the_weekly_run_that_cover_it(self):
        (self.root / "qa/checks").mkdir(parents=True)
        for text in ("first fix", "second fix"):
            (self.root / "qa/checks/vstart-hosts").write_text(text)
            self.git("add", ".")
            self.git("commit", "-m", "Fix")
            self.passes("core", CORE)
            self.assert_refused("qa vstart-hosts: ")
            release.make(self.root, self.root / "target" / text, False, ["qa vstart-hosts"])
            self.assertRegex(self.printed.getvalue().rpartition("qa vstart-hosts: ")[2], "^has not run" if text == "first fix" else "^covers ")
            run = self.passes("only", ["qa vstart-hosts"])
        release.make(self.root, self.root / "target/passed", False)
        run.record("qa vstart-hosts", Outcome(failed=1), 1)
        with self.assertRaisesRegex(Failure, "qa vstart-hosts: failed on"):
            release.make(self.root, self.output, False, ["qa vstart-hosts"])

    def test_a_late_try_is_listed(self):
        self.tested.record("qa images", Outcome(passed=1, reason="late: the pause took 6 s"), 1)
        self.runs_only("qa images", Outcome(passed=1))
        release.make(self.root, self.output, False)
        self.assertIn("qa images: late: the pause took 6 s", self.printed.getvalue())

    def test_full_may_have_run_in_another_work_tree(self):
        other = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())) / "other tree"
        self.git("worktree", "add", "--detach", other)
        self.tested.path.unlink()
        self.fix_product()
        self.passes("core", CORE)
        self.assert_refused("microbench: has not run")
        self.passes("full", STEPS, other)
        release.make(self.root, self.output, False)

    def test_only_a_recent_and_clean_ancestor_counts(self):
        for words, days, reason in ((["--amend"], 0, "is not an ancestor"), ([], 8, "is more than 7 days older"), ([], 0, "had uncommitted changes")):
            if "uncommitted" in reason:
                (self.root / "tools/site").write_text(SITE + "\n")
            self.passes("full", STEPS)
            self.fix_product(*words, days=days)
            self.passes("core", CORE)
            self.assert_refused(f"microbench: .*, which {reason}")

    def test_a_failure_on_the_ancestor_needs_a_later_pass(self):
        self.tested.record("qa cli", Outcome(failed=1), 1)
        self.tested.record("qa api", Outcome(failed=1), 1)
        self.tested.record("qa api", Outcome(passed=1), 1)
        self.fix_product()
        self.passes("core", CORE)
        self.assert_refused("qa cli: failed")
        self.passes("only", ["qa cli"])
        release.make(self.root, self.output, False)
        self.assertIn("qa api: needed another try", self.printed.getvalue())

    def test_the_ancestor_does_not_excuse_a_later_failure(self):
        self.fix_product()
        self.passes("only", []).record("microbench", Outcome(failed=1), 1)
        for _ in range(2):
            self.passes("core", CORE)
            self.assert_refused("microbench: failed")
            self.fix_product()

    def test_a_shorter_step_does_not_stand_for_the_core(self):
        self.fix_product()
        self.passes("core", set(CORE) - {"tests"})
        self.passes("gate", []).record("tests", Outcome(passed=1), 1, reduced=True)
        self.assert_refused("tests: .* part of the core")

    def test_second_tries_and_allowed_skips_are_listed(self):
        self.tested.record("qa cli", Outcome(failed=1, reason="it hung"), 1)
        self.tested.record("qa cli", Outcome(passed=1), 1)
        self.tested.record("qa rpm", Outcome(skipped=1, reason="needs root"), 1)
        release.make(self.root, self.output, False, ["qa rpm"])
        self.assertRegex(self.printed.getvalue(), "qa rpm: skipped: needs root\n.*qa cli: needed another try.*it hung")

    def test_a_later_run_erases_no_pass_and_no_failure(self):
        self.runs_only("qa cli", Outcome(failed=1))
        self.runs_only("qa rpm", Outcome(failed=1))
        self.fix_product()
        self.runs_only("qa rpm", Outcome(passed=1, reason="late: by 6 s"))
        self.assert_refused(r"passed for \w+:\n  qa cli: failed")
        self.passes("core", CORE)
        self.runs_only("qa cli", Outcome(passed=1))
        release.make(self.root, self.output, False)
        self.assertIn("qa rpm: late: by 6 s", self.printed.getvalue())

    def test_a_pass_on_an_older_commit_excuses_no_failure(self):
        self.fix_product()
        self.runs_only("qa cli", Outcome(failed=1))
        self.git("checkout", "HEAD~")
        self.runs_only("qa cli", Outcome(passed=1))
        self.git("checkout", "-")
        self.fix_product()
        self.passes("core", CORE)
        self.assert_refused("qa cli: failed")

    def test_a_pass_on_another_branch_excuses_no_failure(self):
        self.git("checkout", "-b", "side")
        self.git("commit", "--allow-empty", "-m", "Break")
        self.runs_only("qa cli", Outcome(failed=1))
        self.git("checkout", "-")
        self.fix_product()
        self.fix_product()
        self.runs_only("qa cli", Outcome(passed=1))
        self.fix_product()
        self.git("merge", "--no-edit", "side")
        self.passes("core", CORE)
        self.assert_refused("qa cli: failed")

    def test_a_failure_on_an_amended_commit_is_listed(self):
        self.fix_product()
        self.runs_only("qa cli", Outcome(failed=1, reason="it hung"))
        self.git("checkout", "HEAD~")
        self.runs_only("qa cli", Outcome(passed=1))
        self.git("checkout", "-")
        self.fix_product("--amend")
        self.passes("core", CORE)
        release.make(self.root, self.output, False)
        self.assertRegex(self.printed.getvalue(), r"qa cli: failed on \w+: it hung")

    def test_the_remedy_allows_the_same_skips(self):
        self.runs_only("qa rpm", Outcome(failed=1, reason="skipped without --allow-skip"))
        with self.assertRaisesRegex(Failure, "skipped without") as refusal:
            release.make(self.root, self.output, False, ["qa rpm"])
        self.assertIn("--only 'qa rpm' --allow-skip 'qa rpm'", refusal.exception.todo)
        self.fix_product()
        with self.assertRaises(Failure) as refusal:
            release.make(self.root, self.output, False, ["layout"])
        self.assertIn("--core --ci --resume --allow-skip layout", refusal.exception.todo)

    def test_the_remedy_names_the_steps_that_resume_would_not_repeat(self):
        for name, outcome, selected in (
            ("qa differential", Outcome(failed=1), "qa differential"),
            ("qa differential", Outcome(skipped=1), "qa differential"),
            ("cluster stops", Outcome(failed=1), "qa conformance"),
        ):
            self.runs_only(name, outcome)
            with self.assertRaises(Failure) as refusal:
                release.make(self.root, self.output, False)
            self.assertEqual(refusal.exception.todo.partition(";")[0], f"run tools/check --only '{selected}'")
            self.runs_only(name, Outcome(passed=1))

    def test_a_crash_counts_against_the_users_of_its_cluster(self):
        self.fix_product()
        run = self.passes("only", ["release cluster starts", "qa daemon"])
        run.record("release cluster stops", Outcome(failed=1), 1)
        self.fix_product()
        self.passes("core", [*CORE, "release cluster stops"])
        self.assert_refused("qa daemon: failed")

    def test_failures_that_do_not_stop_a_release_are_listed(self):
        self.runs_only("qa rpm", Outcome(failed=1, reason="it hung"))
        self.fix_product()
        self.passes("core", CORE)
        self.runs_only("soak suite durability", Outcome(failed=1, reason="wrong data"))
        self.runs_only("qa rpm", Outcome(skipped=1))
        release.make(self.root, self.output, False, ["qa rpm"])
        self.assertRegex(self.printed.getvalue(), "(?s)qa rpm: failed on .*it hung\n.*soak suite durability: failed on .*wrong data")

    def test_an_unknown_step_and_a_damaged_record_are_refused(self):
        with self.assertRaisesRegex(Failure, "no step 'rpm'"):
            release.make(self.root, self.output, False, ["rpm"])
        for outcome in (Outcome(passed="1"), Outcome(passed=1, reason=None)):
            self.tested.record("qa rpm", outcome, 1)
            self.assert_refused("full.json is damaged")

    def test_sigterm_ends_the_build_and_leaves_no_files(self):
        self.commit({"tools/package": SCRIPT + "echo $$ >target/pid\nkill $PPID\nexec sleep 600"})
        self.addCleanup(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        with unittest.mock.patch.object(build, "ROOT", self.root), unittest.mock.patch("sys.argv", ["release", "--output", str(self.output)]):
            self.assertEqual(release.main(), 130)
        self.assertEqual(list(self.output.parent.iterdir()), [])
        self.assertRaises(ProcessLookupError, os.kill, int((self.root / "target/pid").read_text()), 0)

    def test_an_existing_release_is_kept(self):
        output = self.root / "target/dist"
        release.make(self.root, output, False)
        with self.assertRaisesRegex(Failure, "exists"):
            release.make(self.root, output, False)

    def test_a_failure_or_a_change_during_the_build_leaves_no_files(self):
        for line, reason in (
            ("false", "tools/package failed"),
            ("git commit --allow-empty -m Other", "HEAD moved"),
            ("echo >>Cargo.toml", "uncommitted changes"),
        ):
            self.commit({"tools/package": PACKAGE + line})
            self.assert_refused(reason)
