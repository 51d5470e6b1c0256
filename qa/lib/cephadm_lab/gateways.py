"""LUS in the lab: its commands, its state, and a host that uses a disk."""

import contextlib
import pathlib
import subprocess
from collections.abc import Callable, Iterator

import qa
import qemu
from cephadm_lab import images
from cephadm_lab.lab import NETWORK, Lab
from cephadm_lab.node import LIMIT_S, Node
from kill_rounds import Broken
from portals import single_path

PORTAL = f"{NETWORK}.100"
TARGET = f"{qa.IQN}:cephadm"
DISK = qemu.options(f"iscsi://{PORTAL}/{TARGET}/0")
WAIT_S = 900


def eventually(what: str, condition: Callable[[], object]) -> None:
    """Polls slowly, because each poll starts programs on a host."""
    qa.await_true(what, condition, WAIT_S, pause=3)


def report_pause(host: single_path.Host, event: str) -> None:
    """Prints the host's longest command since the last report."""
    host.await_progress()
    qa.say(f"PAUSE {event}: {host.longest_s:.2f} s")
    host.longest_s = 0


class Gateways:
    """The state that the scenarios share. `image` has this checkout's daemon."""

    def __init__(self, lab: Lab, old_binaries: pathlib.Path | None) -> None:
        self.lab, self.admin, self.old_binaries = lab, lab.gw1, old_binaries
        self.image = images.provide_checkout(lab)
        self.fsid: str = lab.query("ceph fsid")["fsid"]

    def start(self, command: str) -> "subprocess.Popen[str]":
        """Starts a command on gw1. Its stdout includes stderr."""
        qa.say(f"$ {command}")
        words = ["timeout", str(LIMIT_S), *self.admin.command(command)]
        return qa.spawn(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def follow(self, process: "subprocess.Popen[str]", until: str | None = None) -> str:
        """Shows and returns a command's output, up to its end or a line with `until`."""
        output = ""
        for line in process.stdout or ():
            qa.say(f"    {line.rstrip()}")
            output += line
            if until and until in line:
                return output
        qa.require(until is None, f"the command ended without `{until}`")
        return output

    def run(self, command: str, code: int = 0, says: str = "") -> str:
        """Runs a command that must end with this code, and print this text."""
        process = self.start(command)
        output = self.follow(process)
        qa.require(process.wait() == code and says in output, f"{command}: exit code {process.returncode}; expected {code} and `{says}`")
        return output

    def apply(self, hosts: str = "gw1 gw2", image: str = "") -> str:
        """The command line of `lus orch apply`."""
        return f"lus orch apply {hosts} --image {image or self.image}"

    def up(self) -> dict[str, int]:
        """The starting epoch of each daemon that is up."""
        return {daemon["id"]: daemon["up_from"] for daemon in self.lab.query("lus daemon ls") if daemon["state"] == "up"}

    def container(self, node: Node) -> str:
        """The name of a host's LUS container."""
        return f"ceph-{self.fsid}-container-lus-{node.name}"

    def inspect(self, node: Node, field: str) -> str:
        """A field of a host's LUS container. Empty if there is no container."""
        return node.attempt(f"podman container inspect --format '{{{{.{field}}}}}' {self.container(node)}").stdout.strip()

    def require_image(self, image: str) -> None:
        """Both daemons are up, and podman and the specification name this image."""
        found = [self.inspect(node, "ImageName") for node in self.lab.nodes] + [self.lab.query("ceph orch ls container")[0]["spec"]["image"]]
        qa.require(set(found) == {image} and len(self.up()) == 2, f"expected two daemons with {image}: {found}, {self.up()}")

    def ensure_deployed(self) -> None:
        """Both hosts run this checkout's daemon, under any image name."""
        images.build(self.lab, self.image)
        wanted = self.lab.on_all(f"podman image inspect --format '{{{{.Id}}}}' {self.image}")
        if [self.inspect(node, "Image") for node in self.lab.nodes] != [image.strip() for image in wanted]:
            self.run(self.apply())
        self.ensure_disk()

    def running_image(self) -> str:
        """The image name with which `apply` has nothing to upgrade."""
        return self.inspect(self.admin, "ImageName")

    def ensure_disk(self, lus: str = "lus") -> None:
        """A disk is reachable through the floating portal."""
        if not self.lab.query("lus portal ls"):
            commands = (f"target create {TARGET} --open", "lu create rbd/disk 64M", f"lun map {TARGET} rbd/disk", f"portal add {PORTAL}/24")
            self.admin.run("; ".join(f"{lus} {command}" for command in commands))
        eventually("the disk is reachable", lambda: self.io("read 0 512"))

    def erase(self) -> None:
        """Leaves a cluster without LUS."""
        self.run("lus orch rm --if-exists --yes-i-really-mean-it")
        if ".lus" in self.lab.query("ceph osd pool ls"):
            self.admin.run("ceph config set mon mon_allow_pool_delete true; ceph osd pool rm .lus .lus --yes-i-really-really-mean-it")
            self.admin.run("rbd ls | xargs -r rbd rm")

    def io(self, command: str) -> bool:
        """Whether one command of qemu-io succeeds."""
        result = qa.run(self.lab.client(["timeout", "60", "qemu-io", "-c", command, "--image-opts", DISK]), check=False)
        return result.returncode == 0 and "failed" not in result.stdout

    def concentrate(self, node: Node) -> None:
        """Makes a daemon the portal's holder and the disk's owner."""
        move = f"lus portal move {PORTAL} {node.name}; lus lu move rbd/disk {node.name}"
        eventually(f"{node.name} has the portal and the disk", lambda: self.admin.attempt(move).returncode == 0 and PORTAL in node.run("ip address"))

    @contextlib.contextmanager
    def writing(self, portal: str = PORTAL) -> Iterator[single_path.Host]:
        """QEMU writes and verifies during the block, and must see no error."""
        process = qa.spawn(self.lab.client(single_path.command(DISK.replace(PORTAL, portal))), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        try:
            with single_path.Host("QEMU", process).running(qa.say) as host:
                yield host
            process.wait(WAIT_S)
        except Broken as error:
            raise qa.Failed(str(error)) from None

    def health(self) -> set[str]:
        """The codes in `ceph health`."""
        return set(self.lab.query("ceph health")["checks"])

    def await_healthy_cephadm(self) -> None:
        """cephadm has not crashed, and has no warning."""

        def is_healthy() -> bool:
            codes = {code for code in self.health() if code.startswith(("CEPHADM_", "MGR_MODULE_ERROR"))}
            qa.require("MGR_MODULE_ERROR" not in codes, "a manager module has crashed")
            if codes:
                qa.say(f"waiting for {', '.join(codes)} to clear")
                self.admin.attempt("ceph orch ps --refresh; sleep 10")
            return not codes

        eventually("cephadm is healthy", is_healthy)
