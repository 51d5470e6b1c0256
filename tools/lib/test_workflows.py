"""The workflows pin their actions, and a rehearsal of the release runs every job without publishing."""

import pathlib
import re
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

    def test_the_release_has_the_default_base_of_the_containerfile(self):
        (release,) = re.findall(r"(?m)^ARG DEBIAN=(.*)", (ROOT / "tools/container/Containerfile").read_text())
        self.assertIn(f"/debian:{release}-slim'", RELEASE)
