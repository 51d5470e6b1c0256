"""Tests that no tool downgrades or removes a package, and of the programs that come from elsewhere."""

import contextlib
import io
import os
import pathlib
import select
import subprocess
import tarfile
import tempfile
import unittest
from unittest import mock

import packages
import prebuilt
import unpacked
from ui import Failure

# A machine with a backport of qemu-utils, whose other packages are not in its sources. Installed packages are files in `have`.
APT_GET = """#!/bin/sh
here=$(dirname "$0")
case " $* " in
*" --simulate "*)
    shift 3
    for word; do
        case $word in
        qemu-utils=7) echo "Inst qemu-utils [10] (7 Debian [amd64])" ;;
        qemu-block-extra=7) echo "Inst libiscsi7 (1 Debian [amd64])"; echo "Inst qemu-block-extra (7 Debian [amd64])" ;;
        rival | librival-dev | ceph-osd) echo "Remv favourite [1]"; echo "Inst $word (1 Debian [amd64])" ;;
        broken) echo " broken : Depends: nothing"; exit 100 ;;
        *) echo "Inst $word [0] (1 Debian [amd64])" ;;
        esac
    done ;;
*" install "*) echo "$*" >>"$here/installs"; for word; do touch "$here/have/$word" 2>/dev/null || true; done ;;
*" download "*)
    shift
    for word; do
        name=${word%=*} version=${word#*=}
        mkdir -m 755 -p "$name/DEBIAN" "$name/usr/bin"
        printf 'Package: %s\\nVersion: %s\\nArchitecture: all\\nMaintainer: none\\nDescription: none\\n' "$name" "$version" >"$name/DEBIAN/control"
        printf '#!/bin/sh\\necho %s "$@" "$QEMU_MODULE_DIR"\\n' "$version" >"$name/usr/bin/run-$name"
        chmod +x "$name/usr/bin/run-$name"
        dpkg-deb --build "$name" "${name}_${version}_all.deb"
    done ;;
esac
"""
QEMU = {"qemu-utils": "run-qemu-utils", "qemu-block-extra": "/qemu-block-extra"}


class Conflicts(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.folder / "apt-get").write_text(APT_GET)
        (self.folder / "apt-get").chmod(0o755)
        (self.folder / "have").mkdir()
        (self.folder / "have" / "qemu-utils").touch()
        self.installed = {"qemu-utils": "10"}
        path = f"{self.folder}:{os.environ['PATH']}"
        self.enterContext(mock.patch.dict(os.environ, PATH=path))
        self.enterContext(mock.patch.object(unpacked, "FOLDER", self.folder / "packages"))
        self.enterContext(
            mock.patch.multiple(
                packages,
                _SEARCH_PATH=path,
                _as_root=list,
                _no_services=contextlib.nullcontext,
                _proved=lambda proof: (self.folder / "have" / proof.removeprefix("run-").removeprefix("/")).exists(),
                _versions=lambda _: ["7"],
                _candidate=lambda _: "7",
                _installed=self.installed.get,
            )
        )
        self.said = self.enterContext(contextlib.redirect_stderr(io.StringIO()))

    def installs(self):
        log = self.folder / "installs"
        return log.read_text().splitlines() if log.exists() else []

    def test_a_package_that_needs_a_downgrade_is_unpacked_and_the_others_are_installed(self):
        packages.ensure(True, QEMU, {"make": "make", "xz-utils": "xz-utils"})
        (install,) = self.installs()
        self.assertTrue(install.endswith("--no-remove install make xz-utils"), install)
        self.assertNotIn("--allow", install)
        self.assertIn("downgrade qemu-utils from 10 to 7", self.said.getvalue())
        version, argument, modules = subprocess.check_output(["run-qemu-utils", "info"], text=True).split()
        self.assertEqual((version, argument), ("7", "info"))
        self.assertTrue(pathlib.Path(modules).resolve().is_relative_to(unpacked.FOLDER.resolve() / "root"))
        self.assertTrue((unpacked.FOLDER / "root/usr/bin/run-libiscsi7").exists(), "a dependency is unpacked too")
        self.assertEqual(packages.missing(QEMU), [])

    def test_a_package_that_needs_a_removal_is_unpacked(self):
        packages.ensure(True, {"rival": "run-rival"})
        self.assertEqual((self.installs(), unpacked.has("rival")), ([], True))

    def test_the_emulator_joins_an_unpacked_iscsi_driver(self):
        packages.ensure(True, QEMU)
        packages.ensure(True, {"qemu-system-x86": "qemu-system-x86"})
        self.assertEqual((self.installs(), unpacked.has("qemu-system-x86")), ([], True))

    def test_a_driver_of_another_qemu_counts_as_missing(self):
        (self.folder / "have" / "qemu-block-extra").touch()
        self.installed["qemu-block-extra"] = "7"
        self.assertEqual(packages.missing(QEMU), ["qemu-block-extra"])
        self.installed["qemu-block-extra"] = "10"
        self.assertEqual(packages.missing(QEMU), [])

    def test_a_conflict_that_unpacking_cannot_solve_is_an_error(self):
        for name, proof, text in (("librival-dev", "/rival.h", "remove favourite"), ("ceph-osd", "ceph-osd", "remove favourite"), ("broken", "x", "Depends")):
            with self.assertRaisesRegex(Failure, text):
                packages.ensure(True, {name: proof})
        self.assertEqual(self.installs(), [])

    def test_the_announcement_names_only_missing_packages_and_installs_none(self):
        packages.announce({"make": "make", "qemu-utils": "qemu-utils"})
        self.assertIn("will install make, ", self.said.getvalue())
        self.assertEqual(self.installs(), [])


class Prebuilt(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.bin = self.folder / "bin"

    def archive(self, *names):
        with tarfile.open(self.folder / "release.tar.gz", "w:gz") as archive:
            for name in names:
                member = tarfile.TarInfo(name)
                member.size = len(name)
                archive.addfile(member, io.BytesIO(name.encode()))
        return str(self.folder / "release.tar.gz")

    def test_only_the_programs_of_an_archive_are_unpacked(self):
        archive = self.archive("usr/bin/lus", "usr/bin/lusd", "usr/libexec/lus/lusd-portal-helper", "usr/share/lus/lus", "../outside")
        prebuilt.require(archive, self.bin)
        prebuilt.provide(archive, self.bin)
        self.assertEqual(sorted(os.listdir(self.bin)), ["lus", "lusd", "lusd-portal-helper"])
        self.assertEqual(sorted(os.listdir(self.folder)), ["bin", "release.tar.gz"])
        self.assertEqual((self.bin / "lus").read_text(), "usr/bin/lus")

    def test_other_files_are_refused(self):
        for origin, text in ((self.archive("usr/bin/lus"), "has no usr/bin/lusd"), (__file__, "cannot read"), (str(self.bin), "cannot read")):
            with self.assertRaisesRegex(Failure, text):
                prebuilt.require(origin, self.bin)

    def test_the_programs_of_the_cluster_do_not_count_as_installed(self):
        system = self.folder / "system"
        prebuilt.provide(self.archive("usr/bin/lus", "usr/bin/lusd"), self.bin)
        with mock.patch.dict(os.environ, PATH=f"{self.bin}:{system}"):
            with self.assertRaisesRegex(Failure, "not installed: lusd lus"):
                prebuilt.require(prebuilt.INSTALLED, self.bin)
            prebuilt.provide(self.archive("usr/bin/lus", "usr/bin/lusd"), system)
            prebuilt.provide(prebuilt.INSTALLED, self.bin)
        self.assertEqual((self.bin / "lusd").readlink(), system / "lusd")


class BuildDuringInstallation(unittest.TestCase):
    def test_cargo_runs_after_its_own_packages_are_there_and_ends_with_the_installation(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        os.mkfifo(folder / "compiling")
        (folder / "cargo").write_text(f"#!/bin/sh\nsleep 600 >{folder}/compiling &\nwait\n")
        (folder / "cargo").chmod(0o755)
        calls, pipes = [], []

        def ensure(_install, *groups):
            calls.append(groups)
            if groups != (packages.BUILD,):
                pipes.append(self.enterContext((folder / "compiling").open()))
                raise Failure("apt-get failed")

        with (
            mock.patch.multiple(packages, ensure=ensure, missing=lambda *_: ["ceph-osd"]),
            mock.patch.object(packages.build, "require_cargo", lambda: folder / "cargo"),
            contextlib.redirect_stderr(io.StringIO()),
            self.assertRaises(Failure),
        ):
            packages.ensure_while_building("dev", packages.CLUSTER)
        self.assertEqual(calls, [(packages.BUILD,), (packages.CLUSTER,)])
        self.assertTrue(select.select(pipes, [], [], 120)[0], "cargo's child still has the pipe open")
