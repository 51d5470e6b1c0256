"""The whole lab: Ceph without LUS, the control plane, three nodes, and the imitation of Rook."""

import os
import sys

import clusters
import qa
from kubernetes_lab import api, images, isolation, node, programs
from kubernetes_lab.rook import Rook

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import cluster as vstart  # noqa: E402
import network  # noqa: E402

# By the letters of vstart's hosts. One name differs from its daemon's ID.
NODES = {"a": "gw1", "b": "gw2", "c": "gw3.example.com"}
POOL = "replicapool"
CEPH = isolation.DIR / "ceph"


class Lab:
    """Creates the lab, or attaches to one that is up. Only for a process inside its namespaces."""

    def __init__(self) -> None:
        is_new = not isolation.EXPORTS.exists()
        exports = {"PATH": f"{programs.install()}:{os.environ['PATH']}", "KUBECONFIG": str(api.KUBECONFIG), "CEPH_CONF": str(CEPH / "ceph.conf")}
        exports |= {"KUBECACHEDIR": str(isolation.DIR / "cache"), "CEPH_ARGS": "", "NO_PROXY": "*", "no_proxy": "*"}
        os.environ.update(exports)
        if is_new:
            qa.say(f"starting Ceph and Kubernetes; a failed run leaves its logs in {isolation.LOGS}")
            qa.run([clusters.VSTART, "up", "--dir", CEPH, "--port-base", clusters.PRIVATE_PORT_BASE, "--lusds", 0, "--hosts", "--pool", POOL], timeout=600)
        ceph = vstart.Cluster(CEPH)
        hosts = ceph.network()
        self.cluster = qa.Cluster({**os.environ, "PATH": f"{images.binaries()}:{os.environ['PATH']}"})
        self.api = api.Api(ceph.address())
        self.rook = Rook(self.api, ceph)
        self.nodes = [node.Node(name, host, network.address("ceph", hosts.number, host), hosts) for host, name in NODES.items()]
        # A free address in the hosts' subnet.
        self.portal: str = network.floating(hosts.number, 0)
        self.subnet = f"{self.portal.rpartition('.')[0]}.0/24"
        if is_new:
            # The chart must create this pool itself.
            self.rook.command("osd pool rm", pool=".lus", pool2=".lus", yes_i_really_really_mean_it=True)
            hosts.add(NODES)
            self._start_kubernetes()
            isolation.publish(exports)

    def _start_kubernetes(self) -> None:
        (isolation.DIR / "log").mkdir()
        images.write(node.IMAGES)
        self.api.start()
        self.rook.start()
        for one in self.nodes:
            one.boot()
        self.await_nodes()

    def await_nodes(self) -> None:
        """Kubernetes taints each node that is not ready."""
        qa.await_true("all nodes are ready", lambda: sum("taints" not in one["spec"] for one in self.api.items("/api/v1/nodes")) == len(NODES), 600, 2)
