"""Adds monitors to a cluster of tools/vstart, which has only one. They end with the check."""

import signal
import subprocess

import clusters
import qa
from health_checks import health_scenarios as health

# isort: split
import cluster as vstart  # clusters has added tools/lib to the path
import procs

QUORUM_S = 120


class Monitors:
    """mon.a, mon.b and mon.c. The new ones take the ports after that of mon.a."""

    def __init__(self, cluster: clusters.Cluster) -> None:
        self._cluster, self._vstart = cluster, vstart.Cluster(cluster.dir)
        self.addresses = {id_: f"{self._vstart.address()}:{self._vstart.mon_port() + number}" for number, id_ in enumerate("abc")}
        self._added: dict[str, subprocess.Popen[bytes]] = {}
        keyring, monmap = cluster.dir / "mon.keyring", cluster.dir / "monmap"
        health.tool(cluster, "ceph", "auth", "get", "mon.", "-o", keyring)
        for id_ in "bc":
            health.tool(cluster, "ceph", "mon", "getmap", "-o", monmap)
            qa.run([*self._argv(id_), "--mkfs", "--monmap", monmap, "--keyring", keyring], env=procs.clean_environment())
            self.start(id_)
            self.await_quorum(1 + len(self._added))
        # Commands must reach the quorum also while mon.a is down.
        cluster.env["CEPH_ARGS"] += " --mon-host " + ",".join(f"v2:{address}" for address in self.addresses.values())

    def _argv(self, id_: str) -> list[object]:
        return ["ceph-mon", "-i", id_, "-c", self._vstart.conf, "--mon-data", self._cluster.dir / f"mon.{id_}", "--public-addr", f"v2:{self.addresses[id_]}"]

    def id_at(self, address: str) -> str:
        return next(id_ for id_, own in self.addresses.items() if own == address)

    def start(self, id_: str) -> None:
        if id_ == "a":
            self._vstart.process("mon.a").start(self._vstart.argv("mon.a"))
        else:
            self._added[id_] = qa.spawn([*self._argv(id_), "-f"], env=procs.clean_environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def send(self, id_: str, number: signal.Signals) -> None:
        if id_ == "a":
            self._vstart.process("mon.a").send(number)
        else:
            self._added[id_].send_signal(number)

    def await_quorum(self, size: int) -> None:
        qa.await_true(f"{size} monitors form the quorum", lambda: len(self._cluster.ceph("quorum_status")["quorum"]) == size, QUORUM_S, pause=1)
