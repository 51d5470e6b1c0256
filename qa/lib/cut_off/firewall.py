"""Drops chosen traffic of one daemon on the cluster's bridges. The daemon's node sees no error, and keeps its carrier."""

import contextlib
import json
import pathlib
import re
from collections.abc import Collection, Iterator

import network
import qa
from health_checks import health_scenarios as health
from portals.portal_testbed import Testbed

PARTIES = ("monitors", "osds", "peers", "hosts")
# As seen from the daemon.
DIRECTIONS = {"both": ("in", "out"), "in": ("in",), "out": ("out",)}


class Firewall:
    """The manager always stays reachable, so that a daemon that is cut off keeps sending its reports."""

    def __init__(self, bed: Testbed) -> None:
        self._number = bed.number
        self._monitor = re.findall(r"mon host = .*:(\d+)\]", pathlib.Path(bed.cluster.env["CEPH_CONF"]).read_text())[0]
        self._manager = re.findall(r":(\d+)/", json.loads(health.tool(bed.cluster, "ceph", "mgr", "dump"))["active_addr"])[0]

    def _rule(self, id_: str, party: str, way: str) -> str:
        # `iif` and `oif` match by index, so rules that a killed check leaves behind cannot affect a later cluster.
        port, far = ("oif", "s") if way == "in" else ("iif", "d")
        ceph = network.address("ceph", self._number)
        match = {
            "monitors": f"ip {far}addr {ceph} tcp {far}port {self._monitor}",
            "osds": f"ip {far}addr {ceph} tcp {far}port != {{ {self._monitor}, {self._manager} }}",
            "peers": f"ip {far}addr != {ceph}",
            "hosts": "",
        }[party]
        return f'{port} "lus{self._number}{id_}-{"public" if party == "hosts" else "ceph"}" {match} drop'

    @contextlib.contextmanager
    def cut(self, id_: str, parties: Collection[str], direction: str) -> Iterator[None]:
        """Cuts a daemon off for the length of a block. `hosts` stands for their whole network."""
        table = f"bridge lus{self._number}-cut"
        commands = [f"add table {table}"]
        for way in DIRECTIONS[direction]:
            hook = "postrouting" if way == "in" else "prerouting"
            commands.append(f"add chain {table} {hook} {{ type filter hook {hook} priority 0; }}")
            commands += [f"add rule {table} {hook} {self._rule(id_, party, way)}" for party in parties]
        qa.run(["nft", "; ".join(commands)])
        try:
            yield
        finally:
            qa.run(["nft", f"delete table {table}"])
