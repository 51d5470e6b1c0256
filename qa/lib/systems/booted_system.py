"""A clean system in which its own systemd runs, as in a container."""

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import uuid
from collections.abc import Iterable, Iterator

import qa
from systems import clean_system
from systems.clean_system import START_S

# systemd takes a mount point as it is. So it gets no device of this machine, and cannot write the kernel's settings.
# Services get their credentials only where mounts are shared. By then nothing connects them with those of this machine.
BOOT = """
echo 0 >"$2/cgroup.procs"
mount --bind "$1" "$1"
cd "$1"
mount --bind dev dev
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount --bind -o ro /sys sys
mount -t tmpfs -o mode=755 tmpfs run
pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
unshare --cgroup mount -t cgroup2 cgroup2 /sys/fs/cgroup
exec unshare --cgroup setpriv --bounding-set="$3" env container=other /lib/systemd/systemd
"""
# What would reach beyond the namespaces.
WITHHELD = ("audit_control", "audit_read", "mac_admin", "net_admin", "sys_boot", "sys_module", "sys_rawio", "sys_time", "syslog")
# systemd(1), "Signals".
HALT = signal.SIGRTMIN + 3


class System(clean_system.System):
    """One of an `archive` with systemd. No service of its packages is enabled: these would listen in the network of this machine."""

    def __init__(self, root: pathlib.Path, tar: pathlib.Path, enter_network: Iterable[str] = ()) -> None:
        """`enter_network` is the command prefix that enters a network namespace. A system that has one keeps CAP_NET_ADMIN."""
        super().__init__(root)
        self._enter_network = list(enter_network)
        self.unpack(tar)
        for folder in self.path("/etc/systemd/system").glob("*.wants"):
            shutil.rmtree(folder)
        self.path("/dev/console").unlink(missing_ok=True)
        # Without it, systemd enables all services at the first boot.
        self.write("/etc/machine-id", f"{uuid.uuid4().hex}\n")
        self._cgroup = _own_cgroup() / f"lus-qa-{uuid.uuid4().hex[:8]}"
        self._unshare: subprocess.Popen[bytes] | None = None
        self._systemd = 0

    @contextlib.contextmanager
    def booted(self) -> Iterator[None]:
        """It runs during the block. Then its power goes."""
        try:
            self._boot()
            yield
        except qa.Failed as failure:
            raise qa.Failed(f"{failure}\n{self._journal()}") from None
        finally:
            self._power_off()

    def reboot(self) -> None:
        """Shuts it down in order, and boots it."""
        os.kill(self._systemd, HALT)
        qa.await_true("the system is down", self._is_down, START_S)
        self._power_off()
        self._boot()

    def show(self, unit: str, name: str) -> str:
        """A property of a unit."""
        return self.run("systemctl", "show", "--value", f"--property={name}", unit).strip()

    def pid(self, unit: str) -> int:
        """The process of a service that has to be active."""
        state = self.show(unit, "ActiveState")
        qa.require(state == "active", f"{unit} is {state}")
        return int(self.show(unit, "MainPID"))

    def running(self, pattern: str) -> list[str]:
        """The units of such a name that are neither inactive nor failed."""
        listed = self.run("systemctl", "list-units", "--plain", "--no-legend", "--state=activating,active,deactivating", pattern)
        return [line.split()[0] for line in listed.splitlines()]

    def _inside(self, words: Iterable[str]) -> list[str]:
        return ["nsenter", f"--target={self._systemd}", "--mount", "--pid", "--ipc", "--uts", "--net", *words]

    def _boot(self) -> None:
        self._cgroup.mkdir()
        namespaces = ["unshare", "--mount", "--pid", "--ipc", "--uts", "--fork", "--kill-child"]
        withheld = ",".join(f"-{name}" for name in WITHHELD if name != "net_admin" or not self._enter_network)
        words = [*self._enter_network, *namespaces, "sh", "-ec", BOOT, "boot", self.root, self._cgroup, withheld]
        self._unshare = unshare = qa.spawn(words, patience=0, env=clean_system.ENV)

        def answers() -> bool:
            qa.require(unshare.poll() is None, f"systemd ended with {unshare.returncode}")
            self._systemd = int(qa.run(["pgrep", "--parent", unshare.pid, "--exact", "systemd"], check=False).stdout or 0)
            return bool(self._systemd) and pathlib.Path(f"/proc/{self._systemd}/root/run/systemd/private").exists()

        qa.await_true("systemd answers", answers, START_S)
        ask = self._inside(["systemctl", "is-active", "multi-user.target"])
        qa.await_true("the system is up", lambda: qa.run(ask, check=False, env=clean_system.ENV).returncode == 0, START_S, pause=0.1)

    def _is_down(self) -> bool:
        return "populated 0" in (self._cgroup / "cgroup.events").read_text()

    def _power_off(self) -> None:
        if self._unshare:
            qa.end(self._unshare)
        self._unshare, self._systemd = None, 0
        if self._cgroup.exists():
            qa.await_true("the system's processes are gone", self._is_down, START_S)
            for folder, _, _ in os.walk(self._cgroup, topdown=False):
                os.rmdir(folder)

    def _journal(self) -> str:
        return str(qa.run(self._inside(["journalctl", "--lines=30"]), check=False, env=clean_system.ENV).stdout) if self._systemd else ""


def _own_cgroup() -> pathlib.Path:
    mounted = qa.run(["findmnt", "--noheadings", "--types=cgroup2", "--options=rw", "--output=TARGET"], check=False).stdout.split()
    if not mounted:
        raise qa.Skipped("systemd needs a cgroup2 file system that root may write")
    return pathlib.Path(mounted[0] + pathlib.Path("/proc/self/cgroup").read_text().partition("0::")[2].strip())
