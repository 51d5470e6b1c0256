"""The workflows pin their actions, and a rehearsal of the release runs every job without publishing."""

import os
import pathlib
import re
import subprocess
import tempfile
import textwrap
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
WORKFLOWS = ROOT / ".github/workflows"
RELEASE = (WORKFLOWS / "release.yml").read_text()
ONLY_FOR_A_TAG = "if: github.event_name == 'push'"
PUBLISHING = ("docker/login-action", "actions/attest", "actions/deploy-pages", "gh release")


class Workflows(unittest.TestCase):
    def test_each_action_is_pinned_to_a_commit(self):
        actions = [action for path in WORKFLOWS.iterdir() for action in re.findall(r"uses: (.*)", path.read_text())]
        self.assertTrue(actions)
        for action in actions:
            self.assertRegex(action, r"@[0-9a-f]{40} # v[\d.]+$")

    def test_a_rehearsal_runs_every_job(self):
        self.assertEqual(re.findall(r"(?m)^ {4}if:.*", RELEASE), [])

    def test_a_rehearsal_skips_exactly_the_steps_that_publish(self):
        steps = re.split(r"(?m)^ {6}- ", RELEASE)[1:]
        self.assertGreater(len(steps), 10)
        for step in steps:
            self.assertEqual(ONLY_FOR_A_TAG in step, any(word in step for word in PUBLISHING), step)

    def test_a_published_version_or_a_moved_tag_stops_the_release_before_any_upload(self):
        before, after = RELEASE.split("- name: Check that the version is unpublished")
        self.assertNotIn(ONLY_FOR_A_TAG, before)
        script = textwrap.dedent(re.search(r"run: \|\n((?: {10}.*\n)+)", after)[1])
        mocks = 'git() { echo built; }; gh() { case $* in */releases*) $RELEASES ;; *) echo "$TAGGED" ;; esac; }\n'
        for event, releases, tagged, goes_on in (
            ("push", "echo v1.2.30", "built", True),
            ("push", "echo v1.2.3", "built", False),
            ("push", "false", "built", False),
            ("push", "true", "other", False),
            ("workflow_dispatch", "true", "", True),
        ):
            environment = {"PATH": os.defpath, "VERSION": "1.2.3", "GITHUB_EVENT_NAME": event, "RELEASES": releases, "TAGGED": tagged}
            done = subprocess.run(["bash", "-ec", mocks + script], env=environment, stdin=subprocess.DEVNULL, capture_output=True, check=False)
            self.assertEqual(done.returncode == 0, goes_on, environment)

    def test_a_pre_release_replaces_neither_the_latest_release_nor_its_manual(self):
        def run(step, tag, mock):
            script = textwrap.dedent(re.search(r"run: \|\n((?: {10}.*\n)+)", RELEASE.split(f"- name: {step}")[1])[1])
            with tempfile.NamedTemporaryFile("r") as output:
                environment = {"PATH": os.defpath, "GITHUB_REF_NAME": tag, "GITHUB_OUTPUT": output.name}
                return subprocess.check_output(["bash", "-ec", f"gh() {{ {mock}; }}\n{script}"], env=environment, text=True) + output.read()

        for tag, stable, is_pre_release in (("v1.0.0-rc.1", "", True), ("v1.1.0-rc.1", "v1.0.0", True), ("v1.1.0", "v1.0.0", False)):
            self.assertEqual("--prerelease --latest=false" in run("Publish the packages", tag, 'echo "$@"'), is_pre_release, tag)
            self.assertEqual("keep=yes" in run("Keep the manual", tag, f"echo {stable}"), is_pre_release and bool(stable), tag)

    def test_the_release_has_the_default_base_of_the_containerfile(self):
        (release,) = re.findall(r"(?m)^ARG DEBIAN=(.*)", (ROOT / "tools/container/Containerfile").read_text())
        self.assertIn(f"/debian:{release}-slim'", RELEASE)
