"""The chart's release in the lab: its commands, its state, and a host that uses a disk."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import qa
import qemu
from kill_rounds import Broken
from kubernetes_lab import images, isolation
from kubernetes_lab.api import NAMESPACE
from kubernetes_lab.lab import POOL, Lab
from kubernetes_lab.node import Node
from portals import single_path

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import release  # noqa: E402

TARGET, DISK = f"{qa.IQN}:kubernetes", f"{POOL}/disk"
WAIT_S = 600


def eventually(what: str, condition: Callable[[], object]) -> None:
    qa.await_true(what, condition, WAIT_S, pause=2)


def helm(*words: object, check: bool = True) -> "subprocess.CompletedProcess[str]":
    return qa.run(["helm", "--namespace", NAMESPACE, *words], check=check, timeout=WAIT_S + 60)


def kubectl(*words: object, check: bool = True) -> "subprocess.CompletedProcess[str]":
    return qa.run(["kubectl", "--namespace", NAMESPACE, *words], check=check, timeout=WAIT_S + 60)


def lus(*words: object, check: bool = True) -> "subprocess.CompletedProcess[str]":
    """Runs `lus` as the alias of doc/rook.md does."""
    return kubectl("exec", "-i", "deploy/lus-tools", "--", "lus", *words, check=check)


class Gateways:
    """The state that the scenarios share. The chart is the archive of tools/release."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.chart = release.package_chart(qa.ROOT, isolation.DIR)
        self.url = f"iscsi://{lab.portal}/{TARGET}/0"
        self.values = isolation.DIR / "values.json"
        values = {"image": images.NAMES[0], "nodes": [node.name for node in lab.nodes], "pools": [POOL], "options": {"lus_portal": lab.subnet}}
        self.values.write_text(json.dumps({**values, "imagePullPolicy": "Never"}))

    def store_spec(self, *more_disks: object) -> None:
        spec = {
            "portals": [{"address": f"{self.lab.portal}/24", "prefer": "gw2"}],
            "disks": [{"name": DISK, "size": "64M"}, *more_disks],
            "targets": [{"name": TARGET, "open": True, "luns": [DISK]}],
            "discovery": {"chap": {"name": "discovery", "secret_file": "discovery.secret"}},
        }
        self.lab.api.store("ConfigMap", "lus-spec", {"lus.yaml": json.dumps(spec)})
        self.lab.api.store("Secret", "lus-spec", {"discovery.secret": "secret-of-the-qa\n"})

    def ensure_installed(self) -> None:
        if helm("status", "lus", check=False).returncode != 0:
            self.store_spec()
            self.install("--wait", "--set", "spec.configMap=lus-spec,spec.secret=lus-spec,monitoring.enabled=true")

    def install(self, *words: str) -> None:
        helm("install", "lus", self.chart, "--values", self.values, f"--timeout={WAIT_S}s", f"--set=spec.deadlineSeconds={WAIT_S}", *words)
        self.await_rollout()
        self.await_health()
        # The scenarios end each daemon several times within ten minutes.
        lus("health", "mute", "LUS_DAEMON_FLAPPING", "--sticky")

    def upgrade(self, settings: str, *words: str, check: bool = True) -> "subprocess.CompletedProcess[str]":
        return helm("upgrade", "lus", self.chart, "--reuse-values", "--set", settings, f"--timeout={WAIT_S}s", *words, check=check)

    def value(self, name: str) -> Any:
        return json.loads(helm("get", "values", "lus", "--all", "--output=json").stdout)[name]

    def await_rollout(self) -> None:
        for name in ("daemonset/lus", "deployment/lus-tools"):
            kubectl("rollout", "status", name, f"--timeout={WAIT_S}s")

    def await_health(self) -> None:
        try:
            eventually("LUS is healthy", lambda: self.lab.cluster.lus("health", check=False).stdout.startswith("HEALTH_OK"))
        except qa.Failed as failure:
            raise qa.Failed(f"{failure}\n{self.lab.cluster.lus('health', 'detail', check=False).stdout}") from None

    def containers(self) -> dict[str, Any]:
        """The status of each daemon's container, by its node."""
        pods = self.lab.api.items("pods?labelSelector=app.kubernetes.io/component=daemon")
        return {pod["spec"]["nodeName"]: status for pod in pods for status in pod["status"].get("containerStatuses", ())}

    def container_ids(self) -> set[str]:
        return {status["containerID"] for status in self.containers().values() if "running" in status["state"]}

    def up(self) -> dict[str, int]:
        """The starting epoch of each daemon that is up."""
        return {daemon["id"]: daemon["up_from"] for daemon in self.lab.cluster.lus_json("daemon", "ls") if daemon["state"] == "up"}

    @contextlib.contextmanager
    def restarting(self, *nodes: Node) -> Iterator[None]:
        """After the block, waits for a new instance of these nodes' daemons."""
        newest = max(self.up().values())
        yield
        wanted = {node.daemon for node in nodes}
        eventually(f"a new instance of {', '.join(wanted)} is up", lambda: wanted <= {id_ for id_, epoch in self.up().items() if epoch > newest})

    def concentrate(self, node: Node) -> None:
        """Makes a daemon the portal's holder and the disk's owner."""
        self.lab.cluster.lus("portal", "move", self.lab.portal, node.daemon)
        self.lab.cluster.lus("lu", "move", DISK, node.daemon)

    @contextlib.contextmanager
    def writing(self, event: str, aim_s: float) -> Iterator[single_path.Host]:
        """QEMU writes and verifies during the block, and must see no error. Prints its longest pause."""
        eventually("the portal is active", lambda: self.lab.cluster.lus_json("portal", "ls")[0]["state"] == "active")
        process = qa.spawn(single_path.command(qemu.options(self.url)), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        try:
            with single_path.Host("QEMU", process).running(qa.say) as host:
                host.longest_s = 0
                yield host
            process.wait(WAIT_S)
        except Broken as error:
            raise qa.Failed(str(error)) from None
        qa.say(f"PAUSE {event}: {host.longest_s:.2f} s (aim: {aim_s} s)")
