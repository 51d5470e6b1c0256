"""Private network, mount and PID namespaces for the lab. Its API and kubelets have no authorization, and all its processes must end with the check."""

import contextlib
import fcntl
import hashlib
import os
import pathlib
import shlex
import shutil
import sys

import qa

DIR = qa.BUILD / "kubernetes-lab"
LOGS = qa.BUILD / "kubernetes-logs"
# Runs its arguments, or a shell, inside the lab.
ENTER = DIR / "enter"
# The exports for ENTER. The file exists once the lab is complete.
EXPORTS = DIR / "exports"
_INSIDE = "LUS_KUBERNETES_LAB"
_UNSHARE = ("unshare", "--net", "--pid", "--mount-proc", "--kill-child")


def is_inside() -> bool:
    return os.environ.get(_INSIDE) == os.readlink("/proc/self/ns/net")


def cgroup() -> pathlib.Path:
    """The parent of the nodes' cgroups."""
    mounted = qa.run(["findmnt", "--noheadings", "--types=cgroup2", "--options=rw", "--output=TARGET"], check=False).stdout.split()
    if not mounted:
        raise qa.Skipped("needs a writable cgroup2 file system")
    return pathlib.Path(mounted[0]) / f"lus-kubernetes-{hashlib.sha256(bytes(DIR)).hexdigest()[:8]}"


def remove_cgroup(path: pathlib.Path) -> None:
    """Kills the processes of a cgroup, and removes it."""
    if path.exists():
        (path / "cgroup.kill").write_text("1")
        qa.await_true(f"{path} is empty", lambda: "populated 0" in (path / "cgroup.events").read_text(), 120)
        for folder, _, _ in os.walk(path, topdown=False):
            os.rmdir(folder)


def require_support() -> None:
    """Skips the check on a machine that cannot run the lab."""
    if os.geteuid() != 0 or qa.run([*_UNSHARE, "--cgroup", "true"], check=False).returncode != 0:
        raise qa.Skipped("only root can create namespaces, on a machine that allows them")
    if "overlay" not in pathlib.Path("/proc/filesystems").read_text() or "overlay" in qa.run(["stat", "--file-system", "--format=%T", qa.ROOT]).stdout:
        raise qa.Skipped("needs overlayfs, and a checkout that is not on it")
    cgroup()


def run_inside() -> int:
    """Runs this program again in new namespaces, removes the lab, and returns the exit code."""
    with open(DIR.with_suffix(".lock"), "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise qa.Failed(f"the lab is already up; use it through {ENTER}") from None
        _remove()
        DIR.mkdir(mode=0o700)
        # The shell stays process 1, and reaps orphans.
        init = f'mount -t tmpfs tmpfs /run; ip link set lo up; {_INSIDE}=$(readlink /proc/self/ns/net) "$@"; exit'
        inner = qa.spawn(["setpriv", "--pdeathsig=KILL", *_UNSHARE, "sh", "-ec", init, "init", sys.executable, "-Bs", *sys.argv], patience=0)
        try:
            joined = f"--target={inner.pid} --net --mount --pid=/proc/{inner.pid}/ns/pid_for_children"
            script = shlex.quote(f'. {shlex.quote(str(EXPORTS))} && cd "$0" && exec "${{@:-bash}}"')
            ENTER.write_text(f'#!/bin/sh\nexec nsenter {joined} bash -c {script} "$PWD" "$@"\n')
            ENTER.chmod(0o700)
            if inner.wait() != 0:
                _keep_logs()
            return inner.returncode
        finally:
            qa.end(inner)
            _remove()


def publish(variables: dict[str, str]) -> None:
    """Lets ENTER run commands, with these variables."""
    EXPORTS.write_text("".join(f"export {name}={shlex.quote(value)}\n" for name, value in {**variables, _INSIDE: os.environ[_INSIDE]}.items()))


def _keep_logs() -> None:
    shutil.rmtree(LOGS, ignore_errors=True)
    for folder in (DIR / "log", DIR / "ceph/log"):
        with contextlib.suppress(OSError):
            shutil.copytree(folder, LOGS, symlinks=True, dirs_exist_ok=True)


def _remove() -> None:
    remove_cgroup(cgroup())
    shutil.rmtree(DIR, ignore_errors=True)
