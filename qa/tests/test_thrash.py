#!/usr/bin/python3 -Bs
"""The verifiers of the suite lus/thrash must detect each injected error."""

import json
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from unittest import mock

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import thrash  # noqa: E402
from kill_rounds import Broken  # noqa: E402
from portals import single_path  # noqa: E402


class Lus:
    """A fake `lus` whose commands always succeed."""

    def __init__(self):
        self.units, self.luns = {"rbd/host": 16}, ["rbd/host"]
        self.daemons = [{"id": id_, "state": "up", "leaving": False, "in": True, "leader": id_ == "a"} for id_ in "abc"]
        self.portals = [{"address": "192.0.2.100", "holder": "a", "state": "active"}]

    def __call__(self, *words):
        match words:
            case ("lu", "create" | "resize", name, size):
                self.units[name] = int(size[:-1])
            case ("lu", "rm", name, *_):
                del self.units[name]
            case ("lun", "map", _, name):
                self.luns.append(name)
            case ("lun", "unmap", _, name):
                self.luns.remove(name)
            case ("lu", "ls", *_):
                return json.dumps([{"name": name, "size_bytes": size << 20, "state": "serving", "owner": "a"} for name, size in self.units.items()])
            case ("lun", "ls", *_):
                return json.dumps([{"lun": lun, "lu": name} for lun, name in enumerate(self.luns)])
            case ("daemon", "ls", *_):
                return json.dumps(self.daemons)
            case ("portal", "ls", *_):
                return json.dumps(self.portals)
            case _:
                raise AssertionError(words)
        return ""


class Verifiers(unittest.TestCase):
    def setUp(self):
        self.lus = Lus()
        self.administrator = thrash.Administrator(self.lus, "iqn", "rbd/made-", ["rbd/host"], 1)
        self.administrator.resume()
        while len(self.lus.luns) < 3:
            self.administrator.step()
        self.administrator.verify()

    def assert_fails(self):
        with self.assertRaises(Broken):
            self.administrator.verify()

    def test_a_lost_lu_is_found(self):
        self.lus.units.popitem()
        self.assert_fails()

    def test_an_unexpected_lu_is_found(self):
        self.lus.units["rbd/made-0"] = 4
        self.assert_fails()

    def test_a_reverted_resize_is_found(self):
        self.lus.units[self.lus.luns[-1]] -= 1
        self.assert_fails()

    def test_a_lost_or_duplicate_lun_is_found(self):
        self.lus.luns.append(self.lus.luns[-1])
        self.assert_fails()
        del self.lus.luns[-2:]
        self.assert_fails()

    def test_a_daemon_that_does_not_come_back(self):
        daemons = type("Daemons", (), {"lus": self.lus})()
        thrasher = thrash.Thrasher(daemons, None, self.administrator, 7, print)
        thrash.RECOVERY_TIMEOUT_S = thrash.STABLE_S = thrash.POLL_S = 0.01
        thrasher._wait_until_healthy()
        self.lus.daemons[1]["state"] = "down"
        with self.assertRaisesRegex(Broken, r"round 0: not recovered .*lus\.b is down"):
            thrasher._wait_until_healthy()

    def test_a_portal_that_stays_inactive(self):
        thrasher = thrash.Thrasher(type("Daemons", (), {"lus": self.lus})(), None, self.administrator, 7, print)
        thrasher.portals = ["192.0.2.100"]
        thrash.RECOVERY_TIMEOUT_S = thrash.STABLE_S = thrash.POLL_S = 0.01
        thrasher._wait_until_healthy()
        self.lus.portals[0]["state"] = "starting"
        with self.assertRaisesRegex(Broken, r"portal 192\.0\.2\.100 is starting"):
            thrasher._wait_until_healthy()


@unittest.skipUnless(shutil.which("qemu-io"), "needs qemu-io")
class SinglePathHost(unittest.TestCase):
    """The host must notice wrong data, errors and hangs. A file stands in for the disk."""

    def setUp(self):
        self.disk = self.enterContext(tempfile.NamedTemporaryFile(buffering=0))
        self.disk.truncate(single_path.BLOCKS * single_path.SPACING)
        self.enterContext(mock.patch.object(single_path, "PAUSE_S", 0))
        self.said = []

    def start(self, options=None):
        words = single_path.command(options or f"driver=file,filename={self.disk.name}")
        self.process = self.enterContext(subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.addCleanup(self.process.kill)
        return single_path.Host("host", self.process).running(self.said.append)

    def test_a_healthy_disk_passes(self):
        with self.start() as host:
            while host.writes < 4 * single_path.BLOCKS:
                host.await_progress()
        self.assertIn("data intact", self.said[0])

    def test_lost_data_is_found(self):
        with self.assertRaisesRegex(Broken, "Pattern verification failed"), self.start() as host:
            while host.writes < 2 * single_path.BLOCKS:
                host.await_progress()
            self.disk.truncate(0)

    def test_an_io_error_is_found(self):
        options = f"driver=raw,file.driver=blkdebug,file.image.filename={self.disk.name},file.inject-error.0.event=write_aio"
        with self.assertRaisesRegex(Broken, "write failed: Input/output error"), self.start(options):
            pass

    def test_a_hang_is_found(self):
        with self.assertRaisesRegex(Broken, "no response"), self.start():
            self.enterContext(mock.patch.object(single_path, "PATIENCE_S", 0.5))
            self.process.send_signal(signal.SIGSTOP)


if __name__ == "__main__":
    unittest.main()
