"""The lists of monitors that tools/container/lusd-of-host reads, and their way to `lus` in the Helm chart."""

import contextlib
import io
import pathlib
import runpy
import subprocess
import sys
import tempfile
import unittest

TOOLS = pathlib.Path(__file__).resolve().parents[1]
ENTRY_POINT = TOOLS / "container/lusd-of-host"
CONVERTED = {
    "a=192.0.2.1:6789": "[v2:192.0.2.1:3300,v1:192.0.2.1:6789]",
    "a=192.0.2.1:3300\n": "[v2:192.0.2.1:3300]",
    "a=192.0.2.1:6790": "[v2:192.0.2.1:6790],[v1:192.0.2.1:6790]",
    "a=[2001:db8::1]:6789": "[v2:[2001:db8::1]:3300,v1:[2001:db8::1]:6789]",
    "mon-2.example.com=[2001:db8::2]:3300, b=[2001:db8::1]:3300,": "[v2:[2001:db8::1]:3300],[v2:[2001:db8::2]:3300]",
    # The Secret rook-ceph-config needs no conversion.
    "[v2:192.0.2.2:3300,v1:192.0.2.2:6789],[v2:192.0.2.1:3300]\n": "[v2:192.0.2.2:3300,v1:192.0.2.2:6789],[v2:192.0.2.1:3300]",
    "": "",
}
# A list, and the part that the error must quote.
REFUSED = {
    "a=192.0.2.1": "a=192.0.2.1",
    "a=192.0.2.1:70000": "a=192.0.2.1:70000",
    "a=192.0.2:3300": "192.0.2",
    "a=2001:db8::1:3300": "a=2001:db8::1:3300",
    "a=192.0.2.1:3300,192.0.2.2:3300": "192.0.2.2:3300",
}


class MonHost(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.source = pathlib.Path(folder.name) / "mon_host"

    def run_wrapper(self, monitors: str) -> "subprocess.CompletedProcess[str]":
        """Runs the chart's `lus`, with a stand-in for the program that prints CEPH_ARGS."""
        self.source.write_text(monitors)
        script = (TOOLS / "helm/lus/files/lus").read_text().replace("/etc/lus/mon_host", '"$1"')
        script = script.replace("/usr/libexec/lus/lusd-of-host", '"$2" "$3"').replace("/usr/bin/lus", "printenv CEPH_ARGS #")
        return subprocess.run(["sh", "-c", script, "lus", self.source, sys.executable, ENTRY_POINT], capture_output=True, text=True, check=False)

    def test_lus_gets_the_syntax_of_mon_host(self) -> None:
        for monitors, expected in CONVERTED.items():
            with self.subTest(monitors):
                self.assertEqual(self.run_wrapper(monitors).stdout.partition("--mon-host=")[2], f"{expected}\n")

    def test_error_names_the_configmap_and_the_entry(self) -> None:
        for monitors, quoted in REFUSED.items():
            with self.subTest(monitors):
                result = self.run_wrapper(monitors)
                self.assertEqual((result.returncode, result.stdout), (1, ""))
                self.assertRegex(result.stderr, r"\Alusd-of-host: .*rook-ceph-mon-endpoints.*\n\Z")
                self.assertIn(quoted, result.stderr)

    def test_daemon_keeps_its_monitors_after_an_empty_or_wrong_list(self) -> None:
        copy, conf = runpy.run_path(str(ENTRY_POINT))["copy_mon_host"], self.source.with_name("ceph.conf")
        conf.touch()
        for monitors in ("a=192.0.2.1:3300", "", "a=192.0.2.2"):
            self.source.write_text(monitors)
            with contextlib.suppress(ValueError), contextlib.redirect_stderr(io.StringIO()):
                copy(conf, self.source)
            self.assertEqual(conf.read_text().splitlines()[-1], "mon_host = [v2:192.0.2.1:3300]")
