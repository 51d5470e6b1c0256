"""Debian's fence agents as they are, for a host in a virtual machine (guest.py), which has no Python: an agent runs here, and each of its tools there.

An agent sees the host's devices by their names there. It looks whether they are there, and of what a map consists; nobody opens them here.
"""

import os
import pathlib
import stat
import subprocess

import qa

TOOLS = ("sg_persist", "sg_turs", "mpathpersist")
# Major and minor number of what a program needs to run, and of a disk that nobody has.
NEEDED = {"null": (1, 3), "zero": (1, 5), "urandom": (1, 9)}
DISK = os.makedev(7, 1000)
TOOL_SECONDS = 120
AGENT_SECONDS = 600
# What an agent exits with where the host's key is not registered.
OFF = 2
# What an agent finds elsewhere than on this machine.
SEEN = {"dev": "/dev", "run": "/run", "block": "/sys/block"}


class FenceAgents:
    """The agents of one host."""

    def __init__(self, machine: pathlib.Path, folder: pathlib.Path) -> None:
        """`machine` is the folder of the host, `folder` a new one for what the agents see and keep."""
        self.folder = folder
        for name in (*SEEN, "bin", "dev/mapper"):
            (folder / name).mkdir(parents=True)
        for name, numbers in NEEDED.items():
            os.mknod(folder / "dev" / name, 0o666 | stat.S_IFCHR, os.makedev(*numbers))
        for tool in TOOLS:
            script = folder / "bin" / tool
            script.write_text(f'#!/bin/sh\nexec {qa.QA}/vm exec --timeout {TOOL_SECONDS} {machine} {tool} "$@"\n')
            script.chmod(0o755)

    def know(self, name: str, device: str, paths: list[str]) -> None:
        """A map that the host has: its name, its device (dm-0), and those of its paths (sda)."""
        os.mknod(self.folder / "dev" / device, 0o600 | stat.S_IFBLK, DISK)
        (self.folder / "dev/mapper" / name).symlink_to(f"../{device}")
        for path in paths:
            (self.folder / "block" / device / "slaves" / path).mkdir(parents=True)

    def know_disk(self, path: str) -> None:
        """A disk without multipath that the host has, such as /dev/sda."""
        os.mknod(self.folder / path.lstrip("/"), 0o600 | stat.S_IFBLK, DISK)

    def run(self, agent: str, action: str, key: str, name: str) -> int:
        """Has `fence_scsi` or `fence_mpath` carry an action out on a map or on the path of a disk, for the host with this key; the exit status, 0 or `OFF`."""
        words = [agent, "--action", action, "--key", key, "--devices", str(pathlib.Path("/dev/mapper", name)), "--power-timeout", str(TOOL_SECONDS)]
        for tool in TOOLS[2:] if agent == "fence_mpath" else TOOLS[:2]:
            words += [f"--{tool}-path", str(self.folder / "bin" / tool)]
        binds = " && ".join(f'mount --bind "$0/{own}" {at}' for own, at in SEEN.items())
        own = ["unshare", "--mount", "sh", "-c", f'{binds} && exec "$@"', str(self.folder)]
        done = subprocess.run([*own, *words], capture_output=True, text=True, timeout=AGENT_SECONDS, check=False)
        qa.require(done.returncode in (0, OFF), f"`{' '.join(words)}` exited with {done.returncode}\n{done.stdout}{done.stderr}")
        return done.returncode
