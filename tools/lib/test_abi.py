"""The symbol check of tools/package, on small programs that need too much."""

import pathlib
import subprocess
import tempfile
import unittest

import abi


class Symbols(unittest.TestCase):
    def binary(self, library, version, symbol):
        """A program that calls `symbol` in a stand-in for `library`."""
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "library.c").write_text(f"void {symbol}(void) {{}}\n")
        (folder / "versions").write_text(f"{version} {{ global: {symbol}; }};\n")
        (folder / "program.c").write_text(f"void {symbol}(void);\nvoid _start(void) {{ {symbol}(); }}\n")
        for words in (
            ["-shared", "-fPIC", f"-Wl,-soname,{library},--version-script=versions", "-o", "library.so", "library.c"],
            ["-o", "program", "program.c", "library.so"],
        ):
            subprocess.run(["cc", "-nostdlib", *words], cwd=folder, check=True)
        return folder / "program"

    def test_glibc(self):
        for version in ("GLIBC_2.4", "GLIBC_2.34"):
            self.assertEqual(abi.too_new_for_system(self.binary("libc.so.6", version, "f")), [])
        for version in ("GLIBC_2.35", "GLIBC_2.100", "GLIBC_ABI_DT_RELR", "GLIBCXX_3.4.30"):
            self.assertEqual(abi.too_new_for_system(self.binary("libc.so.6", version, "f")), [f"program needs {version} for f"])

    def test_unknown_library(self):
        self.assertEqual(abi.too_new_for_system(self.binary("libssl.so.4", "", "f")), ["program needs the library libssl.so.4"])

    def test_openssl(self):
        for library in ("libssl.so.3", "libcrypto.so.3"):
            self.assertEqual(abi.too_new_for_system(self.binary(library, "OPENSSL_3.0.0", "f")), [])
            self.assertEqual(abi.too_new_for_system(self.binary(library, "OPENSSL_3.2.0", "f")), ["program needs OPENSSL_3.2.0 for f"])

    def test_ceph(self):
        self.assertEqual(abi.too_new_for_ceph(self.binary("librbd.so.1", "", "rbd_clone3")), [])
        self.assertEqual(abi.too_new_for_ceph(self.binary("librbd.so.1", "", "rbd_clone4")), ["program needs rbd_clone4, which Ceph 16.2 lacks"])
