"""The nightly backup of a gateway, by the systemd unit and by the container's entry point."""

import os
import pathlib
import re
import runpy
import subprocess
import tempfile
import unittest
from unittest import mock

TOOLS = pathlib.Path(__file__).resolve().parents[1]


class NightlyBackup(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = pathlib.Path(folder.name)
        # This stand-in for lus records its arguments, and fails for the daemon `stale`.
        self.lus, self.calls = self.root / "lus", self.root / "calls"
        self.lus.write_text(f'#!/bin/sh\necho "$@" >>{self.calls}\ncase "$*" in *lus.stale*) exit 13;; esac\n')
        self.lus.chmod(0o755)

    def users_of_unit(self, *daemons: str) -> list[str]:
        """The users with which the unit runs lus, on a node with the keys of `daemons`."""
        for daemon in daemons:
            home = self.root / f"var/lib/ceph/lus/ceph-{daemon}"
            home.mkdir(parents=True)
            (home / "keyring").touch()
        unit = (TOOLS / "debian/lus.ceph-lus-backup.service").read_text().replace("\\\n", " ")
        (script,) = re.findall(r"(?m)^ExecStart=/bin/sh -c '(.*)'$", unit)
        script = script.replace("$$", "$").replace("/usr/bin/lus", str(self.lus)).replace("/var/lib/", f"{self.root}/var/lib/")
        subprocess.run(["sh", "-c", script], env={"CLUSTER": "ceph"}, check=True)
        return ["".join(re.findall(r"--id (\S+)", call)) or "default" for call in self.calls.read_text().splitlines()]

    def test_a_gateway_uses_the_key_of_one_daemon(self) -> None:
        self.assertEqual(self.users_of_unit("gw-1", "gw-2"), ["lus.gw-1"])

    def test_an_admin_node_uses_the_default_user(self) -> None:
        self.assertEqual(self.users_of_unit(), ["default"])

    def test_the_key_of_a_removed_daemon_does_not_prevent_the_backup(self) -> None:
        self.assertEqual(self.users_of_unit("stale"), ["lus.stale", "default"])

    def test_a_container_makes_one_backup_a_day(self) -> None:
        back_up_if_due = runpy.run_path(str(TOOLS / "container/lusd-of-host"))["back_up_if_due"]
        earlier = self.root / "lus-map-20200101000000.json"
        earlier.touch()
        with mock.patch.dict(os.environ, PATH=str(self.root), LUS_POOL="pool"):
            back_up_if_due(self.root, "gw1")
            self.assertFalse(self.calls.exists())
            os.utime(earlier, (0, 0))
            back_up_if_due(self.root, "gw1")
        self.assertEqual(self.calls.read_text(), f"--name=client.lus.gw1 --lus-pool=pool map backup {self.root} --keep=30\n")
