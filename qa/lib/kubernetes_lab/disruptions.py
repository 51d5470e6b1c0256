"""Scenarios in which the gateways must recover without an administrator."""

import os
import pathlib
import signal
import time

import qa
from kubernetes_lab.gateways import Gateways, eventually, kubectl, lus

# Above MON_HOST_FILE_INTERVAL_S of tools/container/lusd-of-host.
ENTRY_POINT_DELAY_S = 5


def kill(gateways: Gateways) -> None:
    """The end of the entry point kills all processes of its container, as a memory limit does."""
    node = gateways.lab.nodes[1]
    gateways.concentrate(node)
    with gateways.writing("killed container", 3), gateways.restarting(node):
        os.kill(node.pid_of("lusd-of-host"), signal.SIGKILL)


def cut_power(gateways: Gateways) -> None:
    """The node of lus-tools fails with the portal and the disk. `lus` returns on another node."""
    lab = gateways.lab

    def tools() -> set[str]:
        return {pod["spec"]["nodeName"] for pod in lab.api.items("pods?labelSelector=app.kubernetes.io/component=tools&fieldSelector=status.phase=Running")}

    node = next(node for node in lab.nodes if node.name in tools())
    gateways.concentrate(node)
    with gateways.writing("lost node", 3) as host, gateways.restarting(node):
        node.cut_power()
        eventually("lus-tools runs on another node", lambda: tools() - {node.name})
        host.await_progress()
        qa.require("LUS_DAEMON_DOWN" in lus("health", "detail", check=False).stdout, "lus-tools does not report the lost daemon")
        node.boot()
        lab.await_nodes()


def rotate_keys(gateways: Gateways) -> None:
    """Each daemon restarts inside its container for its new key."""
    lab, before = gateways.lab, gateways.container_ids()
    key = lab.rook.key("lus-admin")
    with gateways.writing("key rotation", 1), gateways.restarting(*lab.nodes):
        gateways.upgrade(f"cephx.keyRotationPolicy=KeyGeneration,cephx.keyGeneration={gateways.value('cephx').get('keyGeneration', 1) + 1}")
    qa.require(lab.rook.key("lus-admin") != key, "the administrator has its old key")
    eventually("lus-tools has the new key", lambda: lus("daemon", "ls", check=False).returncode == 0)
    qa.require(gateways.container_ids() == before, "a container has restarted")


def replace_monitors(gateways: Gateways) -> None:
    """A daemon that restarts inside its container finds the cluster, although no monitor from the container's start is left."""
    node, before = gateways.lab.nodes[2], gateways.container_ids()
    gateways.concentrate(node)
    with gateways.writing("replaced monitors, then a killed lusd", 3):
        address = gateways.lab.rook.replace_monitor()
        secret = pathlib.Path(f"/proc/{node.pid_of('lusd-of-host')}/root/etc/lus/mon_host")
        eventually("the kubelet has updated the Secret", lambda: address in secret.read_text())
        time.sleep(ENTRY_POINT_DELAY_S)
        with gateways.restarting(node):
            os.kill(node.pid_of("lusd"), signal.SIGKILL)
    eventually("lus-tools has the new monitor", lambda: address in kubectl("exec", "deploy/lus-tools", "--", "cat", "/etc/lus/mon_host").stdout)
    lus("status")
    qa.require(gateways.container_ids() == before, "a container has restarted")
