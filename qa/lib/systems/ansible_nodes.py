"""Booted systems with sshd, each in a network namespace of its own, and the machine that runs Ansible against them."""

import os
import pathlib
import re
import shutil
import tempfile

import qa
from systems import booted_system, clean_system

# The packages of the nodes, which have no network access to install more.
PACKAGES = {"ceph-common", "firewalld", "iproute2", "libtcmalloc-minimal4", "man-db", "openssh-server", "procps", "python3", "systemd"}
PLAY_S = 900


class Node(booted_system.System):
    """A node that root can log in to with the key of `Controller`."""

    def __init__(self, name: str, address: str, root: pathlib.Path, enter_network: list[str], public_key: str) -> None:
        super().__init__(root, clean_system.archive(clean_system.OWN_SUITE, PACKAGES), enter_network)
        self.name, self.address = name, address
        self.write("/etc/hostname", f"{name}\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{address} {name}\n")
        self.write("/etc/resolv.conf", "")
        self.write("/etc/apt/sources.list", "")
        self.write("/root/.ssh/authorized_keys", public_key)

    def start_sshd(self) -> None:
        """systemd leaves the host name of a container alone, so this sets it, too."""
        self.run("hostname", self.name)
        self.run("systemctl", "enable", "--now", "ssh")


class Controller:
    """A directory that stands for the user's checkout, with an SSH key."""

    def __init__(self, folder: pathlib.Path) -> None:
        self.folder = folder
        shutil.copytree(qa.ROOT / "tools/ansible", folder / "tools/ansible")
        qa.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key"])
        self.public_key = (folder / "key.pub").read_text()
        # Everything that Ansible has printed.
        self.log = ""

    def know(self, nodes: list[Node]) -> None:
        """Makes the nodes' names resolve for ssh."""
        hosts = "".join(f"Host {node.name}\nHostName {node.address}\n" for node in nodes)
        common = f"Host *\nUser root\nIdentityFile {self.folder}/key\nUserKnownHostsFile {self.folder}/known_hosts\nStrictHostKeyChecking accept-new\n"
        (self.folder / "ssh_config").write_text(hosts + common)

    def play(self, line: str, error: str = "") -> dict[str, int]:
        """Runs an ansible-playbook command with -vvv, which prints the arguments and results of all tasks.

        Returns the number of changes of each node. With `error`, the command must fail with that message."""
        env = {
            **os.environ,
            "LC_ALL": "C.UTF-8",
            "ANSIBLE_HOME": str(self.folder / ".ansible"),
            "ANSIBLE_PIPELINING": "1",
            "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3",
            "ANSIBLE_SSH_ARGS": f"-F {self.folder}/ssh_config -o ControlMaster=auto -o ControlPersist=20",
            # A new directory for each run: the connection of the previous run removes its socket when it expires.
            "ANSIBLE_SSH_CONTROL_PATH_DIR": tempfile.mkdtemp(prefix="lus-ssh-"),
            "ANSIBLE_VAULT_PASSWORD_FILE": str(self.folder / "key.pub"),
        }
        done = qa.run(["env", "-C", self.folder, "sh", "-c", f"{line} -vvv"], env=env, check=False, timeout=PLAY_S)
        shutil.rmtree(env["ANSIBLE_SSH_CONTROL_PATH_DIR"], ignore_errors=True)
        self.log += done.stdout + done.stderr
        (self.folder / "log").write_text(self.log)
        failures = "\n".join(re.findall(r"(?ms)^(?:fatal|failed): .*?^}", done.stdout))
        is_expected = done.returncode != 0 and error in failures if error else done.returncode == 0
        qa.require(is_expected, f"{line} exited with {done.returncode}; see {self.folder / 'log'}\n{failures}\n{done.stderr[-2000:]}")
        return {name: int(count) for name, count in re.findall(r"(?m)^(\S+) +: ok=\d+ +changed=(\d+)", done.stdout)}
