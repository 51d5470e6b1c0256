"""Which Debian packages the tools need, which of them are missing, and their installation."""

import contextlib
import glob
import os
import pathlib
import shutil
import subprocess

import apt_plan
import build
import unpacked
from ui import Failure, progress

# Package -> what proves that it is there: a command, or a path pattern. Proofs rather than dpkg's database, so that a
# self-built Ceph or another distribution's names serve as well.
CLUSTER = {
    "ceph-mon": "ceph-mon",
    "ceph-mgr": "ceph-mgr",
    "ceph-osd": "ceph-osd",
    "ceph-common": "rbd",
    "python3-rados": "/usr/lib/python3/dist-packages/rados*.so",
}
BUILD = {
    "g++": "c++",
    "gcc": "cc",
    "libc6-dev": "/usr/include/stdlib.h",
    "librados-dev": "/usr/include/rados/librados.h",
    "libradospp-dev": "/usr/include/rados/librados.hpp",
    "librbd-dev": "/usr/include/rbd/librbd.h",
    "libssl-dev": "/usr/include/openssl/ssl.h",
    "libtcmalloc-minimal4": "/usr/lib/*/libtcmalloc_minimal.so.4",
    "pkg-config": "pkg-config",
    "protobuf-compiler": "protoc",
}
# What a lusd that was built elsewhere needs besides CLUSTER.
RUNTIME = {"libtcmalloc-minimal4": BUILD["libtcmalloc-minimal4"]}
CLIENTS = {
    "e2fsprogs": "mke2fs",
    "libiscsi-bin": "iscsi-ls",
    "qemu-utils": "qemu-img",
    "qemu-block-extra": "/usr/lib/*/qemu/block-iscsi.so",
}
# What the tests of the gate run, and what the clients in qa/clients are built with.
TESTS = {"git": "git", "xz-utils": "xz"}
TEST_CLIENTS = {"libiscsi-dev": "/usr/include/iscsi/iscsi.h", "librbd-dev": BUILD["librbd-dev"]}
# What qa/ builds its clients and fio's libiscsi engine with.
CHECKS = {
    **TEST_CLIENTS,
    "ansible-core": "ansible-playbook",
    "dpkg-dev": "dpkg-source",
    "make": "make",
    "mmdebstrap": "mmdebstrap",
    "openssh-client": "ssh",
    "pkg-config": "pkg-config",
    "procps": "ps",
    "prometheus": "promtool",
    "rpmlint": "rpmlint",
    "tshark": "tshark",
    "util-linux": "unshare",
    "zlib1g-dev": "/usr/include/zlib.h",
}
# What brings images to another cluster, for qa/checks/site.
MIRROR = {"rbd-mirror": "rbd-mirror"}
# What daemons on hosts of their own are made with.
NETWORK = {"iproute2": "ip", "util-linux": "nsenter"}
# What qa/bench compares with, and draws with.
BENCH = {
    "python3-pygal": "/usr/lib/python3/dist-packages/pygal",
    "tgt": "tgtd",
    "tgt-rbd": "/usr/lib/tgt/backing-store/bs_rbd.so",
}
# The virtual machine that is a Linux host (qa/vm); mke2fs, which it takes too, is among CLIENTS.
VM = {"cpio": "cpio", "qemu-system-x86": "qemu-system-x86_64"}
# The fence agents of the suite cluster-hosts.
FENCING = {"fence-agents": "fence_scsi"}
# What qa/run makes its Python environment with.
VENV = {"python3-venv": "/usr/lib/python3.*/ensurepip/__init__.py"}
# What the Dashboard imports (package ceph-mgr-dashboard), and a browser for its pages: for qa/checks/api.
DASHBOARD = {
    "python3-bcrypt": "/usr/lib/python3/dist-packages/bcrypt",
    "python3-cherrypy3": "/usr/lib/python3/dist-packages/cherrypy",
    "python3-jwt": "/usr/lib/python3/dist-packages/jwt",
    "python3-openssl": "/usr/lib/python3/dist-packages/OpenSSL",
    "python3-routes": "/usr/lib/python3/dist-packages/routes",
    "python3-werkzeug": "/usr/lib/python3/dist-packages/werkzeug",
}
BROWSER = {"chromium": "chromium", "chromium-driver": "chromedriver"}
# The packages that tools/package needs. `lus` and `lusd` run meanwhile: they write their manual pages and completions.
PACKAGE = {
    "binutils": "objdump",
    "debhelper": "dh",
    "dpkg-dev": "dpkg-buildpackage",
    "git": "git",
    "help2man": "help2man",
    "librbd1": "/usr/lib/*/librbd.so.1",
    "rpm": "rpmbuild",
}
# What qa/bench/micro counts instructions with.
MICRO = {"valgrind": "valgrind"}
# What only the long runs of tools/check --soak use.
SOAK = {"debootstrap": "debootstrap", "lintian": "lintian"}

_QEMU = ("qemu-utils", "qemu-block-extra")
_POLICY = pathlib.Path("/usr/sbin/policy-rc.d")
_POLICY_MARK = "# Placed by LUS's tools for the time of one installation: no service may start."
_POLICY_TEXT = f"#!/bin/sh\n{_POLICY_MARK}\nexit 101\n"
_SEARCH_PATH = os.environ.get("PATH", "") + ":/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def missing(*groups):
    """The names of the packages of these groups that are not there."""
    wanted = {name: proof for group in groups for name, proof in group.items() if not unpacked.has(name)}
    absent = {name for name, proof in wanted.items() if not _proved(proof)}
    if _QEMU[1] in wanted and shutil.which("dpkg-query") and len({_installed(name) for name in _QEMU} - {None}) > 1:
        # QEMU loads only the modules of its own build.
        absent.add(_QEMU[1])
    return sorted(absent)


def announce(*groups):
    """Says what `ensure` will install."""
    names = missing(*groups)
    text = f"will install {' '.join(names)}, with their dependencies; no package is downgraded or removed"
    progress("packages", text if names else "all Debian packages are there; none will be installed")


def ensure(install, *groups):
    """Installs what is missing of these groups, or fails with the line that would."""
    unpacked.extend_path()
    names = missing(*groups)
    if not names:
        return
    if not shutil.which("apt-get", path=_SEARCH_PATH):
        raise Failure(
            f"missing (by their Debian names): {' '.join(names)}", "this host has no apt-get: install them its own way"
        )
    if not install:
        sudo = "" if os.geteuid() == 0 else "sudo "
        raise Failure(
            f"missing packages: {' '.join(names)}",
            f"repeat with --install, or: {sudo}apt-get install --yes --no-remove --no-install-recommends {' '.join(_specify(names))}",
        )
    _install({name: proof for group in groups for name, proof in group.items() if name in names})
    left = missing(*groups)
    if left:
        raise Failure(f"apt-get ended without an error, but these are still missing: {' '.join(left)}")


def ensure_while_building(profile, *groups):
    """As `ensure`. Cargo starts as soon as BUILD is there, and compiles while the rest is installed."""
    ensure(True, BUILD)
    with build.meanwhile(profile) if missing(*groups) else contextlib.nullcontext():
        ensure(True, *groups)


def update_lists():
    """Refreshes apt's package lists. Stale lists name versions that the archive no longer has."""
    progress("packages", "updates the package lists and tries again")
    _apt("update")


def ensure_lists():
    """Fetches apt's package lists if there are none, as in a container image. Checks find Debian's archive through them."""
    if shutil.which("apt-get", path=_SEARCH_PATH) and not _query("apt-get", "indextargets", "Created-By: Packages").strip():
        update_lists()


def download(name, folder):
    """Downloads a package into an empty folder without installing it; the path of the file."""
    for is_retry in (False, True):
        if is_retry:
            update_lists()
        # apt's own user may not write there, and says so.
        done = subprocess.run(["apt-get", "download", name], cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        found = list(folder.glob(f"{name}_*.deb"))
        if done.returncode == 0 and found:
            return found[0]
    raise Failure(f"apt-get cannot download {name}: {(done.stderr or done.stdout).strip()}")


def _proved(proof):
    if proof.startswith("/"):
        return bool(glob.glob(proof))
    return shutil.which(proof, path=_SEARCH_PATH) is not None


def _install(group):
    # A fresh machine has no package lists; one that was not updated for long has lists of versions that are gone.
    try:
        _install_or_unpack(group)
    except Failure:
        update_lists()
        _install_or_unpack(group)


def _install_or_unpack(group):
    """Installs the packages that cost the machine none of its own, and unpacks the others."""
    words = _specify(sorted(group))
    qemu = tuple(word for word in words if word.partition("=")[0] in _QEMU)
    others = [(word,) for word in words if not word.startswith("qemu-")]
    # QEMU is tried apart, because many machines have it from a backport.
    emulators = [(word,) for word in words if word.startswith("qemu-") and word not in qemu]
    safe, conflicting = apt_plan.split(others, [qemu] if qemu else [], emulators)
    if "qemu-system-x86" in safe and (qemu in conflicting or unpacked.has(_QEMU[1])):
        # An installed one would not find the unpacked iSCSI driver.
        safe.remove("qemu-system-x86")
        conflicting.append(("qemu-system-x86",))
    if safe:
        progress("packages", f"installs {' '.join(safe)}")
        with _no_services():
            if _apt("install", *safe) != 0:
                raise Failure("apt-get failed, see above", "repair it (often: apt-get --fix-broken install), then repeat")
    for unit in conflicting:
        names, plan = [word.partition("=")[0] for word in unit], apt_plan.simulate(unit)
        if plan.error:
            raise Failure(f"apt-get cannot install {' '.join(names)}:\n{plan.error}", "resolve the conflict, then repeat")
        conflict = f"{' '.join(names)}: apt would {', '.join(plan.losses)}" if plan.losses else f"{' '.join(names)}: conflicts with other packages"
        # Headers, libraries and Ceph's plugins are looked up at fixed paths.
        if unit != qemu and (group[names[0]].startswith("/") or names[0] in CLUSTER):
            raise Failure(conflict, "install a version that suits this machine, or use a container")
        progress("packages", f"{conflict}; unpacks into {unpacked.FOLDER} instead")
        # apt does not fetch a package that is installed in the wanted version.
        fetches = {*plan.fetches, *(word for word in unit if "=" in word)}
        if names == ["qemu-system-x86"] and unpacked.has(_QEMU[1]):
            # The emulator loads only drivers of its own build, and the unpacked ones may be older.
            fetches = {word for word in fetches if word.partition("=")[0] not in _QEMU} | {f"{name}={_candidate(names[0])}" for name in _QEMU}
        unpacked.add(names, sorted(fetches))


def _apt(verb, *names):
    options = ["--quiet", "-o", "Dpkg::Use-Pty=0", "-o", "DPkg::Lock::Timeout=300"]
    if verb == "install":
        options += ["--yes", "--no-install-recommends", "--no-remove"]
    environment = ["env", "DEBIAN_FRONTEND=noninteractive", "LC_ALL=C", f"PATH={_SEARCH_PATH}"]
    return subprocess.run(
        [*_as_root(), *environment, "apt-get", *options, verb, *names],
        stdin=subprocess.DEVNULL,
        # stdout carries answers of the tools only.
        stdout=2,
    ).returncode


def _specify(names):
    """Names for apt-get. qemu-utils and qemu-block-extra only work at one version: where one is asked for, both are named."""
    pair = _QEMU
    names = [name for name in names if name not in pair] + [name for name in pair if set(names) & set(pair)]
    if not set(names) & set(pair):
        return names
    # Keep the version of the one that is installed if the other is to be had in it, else take both from one archive.
    versions = {name: _versions(name) for name in pair}
    both = [version for version in versions[pair[0]] if version in versions[pair[1]]]
    installed = [version for name in pair for version in [_installed(name)] if version in both]
    if not both:
        return names
    version = (installed or [_candidate(pair[1]) if _candidate(pair[1]) in both else both[0]])[0]
    return [f"{name}={version}" if name in pair else name for name in names]


def _versions(name):
    """Versions to be had, the newest first."""
    lines = _query("apt-cache", "madison", name).splitlines()
    return [line.split("|")[1].strip() for line in lines if line.count("|") >= 2]


def _candidate(name):
    for line in _query("apt-cache", "policy", name).splitlines():
        if line.strip().startswith("Candidate:"):
            return line.split(":", 1)[1].strip()
    return None


def _installed(name):
    fields = _query("dpkg-query", "-W", "-f", "${db:Status-Status} ${Version}", name).split()
    return fields[1] if len(fields) == 2 and fields[0] == "installed" else None


def _query(*argv):
    environment = {**os.environ, "LC_ALL": "C", "PATH": _SEARCH_PATH}
    return subprocess.run(argv, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True).stdout


def _as_root():
    if os.geteuid() == 0:
        return []
    if shutil.which("sudo"):
        return ["sudo"]
    raise Failure("installing packages takes root, and there is no sudo", "repeat as root")


@contextlib.contextmanager
def _no_services():
    """Keeps services from starting when their package is installed (tgt would take port 3260, ceph-crash would run)."""
    try:
        ours = _POLICY_MARK in _POLICY.read_text(errors="replace")
    except FileNotFoundError:
        ours = True
    if not ours:
        # The administrator's own policy stands.
        yield
        return
    script = f"printf '%s' \"$1\" >{_POLICY}.lus && chmod 755 {_POLICY}.lus && mv {_POLICY}.lus {_POLICY}"
    subprocess.run([*_as_root(), "sh", "-c", script, "sh", _POLICY_TEXT], check=True, stdin=subprocess.DEVNULL)
    try:
        yield
    finally:
        subprocess.run([*_as_root(), "rm", "-f", str(_POLICY)], check=True, stdin=subprocess.DEVNULL)
