"""Two sites and a tiebreaker on one bridge, in namespaces that end with the check. The check itself is a host that reaches all of them."""

import contextlib
import os
import sys
from collections.abc import Iterator

import qa

# The LUS daemons of each site. Each has a node of its own, and Ceph's daemons share the node that is named after the site.
SITES = {"east": ("a", "b"), "west": ("c", "d")}
TIEBREAKER = "tie"
NODES = (*SITES, TIEBREAKER, *SITES["east"], *SITES["west"])
FLOATING = {"east": "198.18.0.100", "west": "198.18.0.101"}
_INSIDE = "QA_STRETCH_INSIDE"


def other(site: str) -> str:
    return next(name for name in SITES if name != site)


def address(node: str) -> str:
    return f"198.18.0.{10 + NODES.index(node)}"


def _mac(node: str) -> str:
    return f"02:00:00:00:00:{10 + NODES.index(node)}"


def on(node: str) -> list[str]:
    """The start of a command line that runs on a node."""
    return ["nsenter", f"--net=/run/netns/{node}"]


def enter() -> None:
    """Runs this program again in new network, mount and PID namespaces, and creates the nodes there."""
    if _INSIDE not in os.environ:
        unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        if os.geteuid() != 0 or qa.run([*unshare, "true"], check=False).returncode != 0:
            raise qa.Skipped("only root can create network namespaces, on a machine that allows them")
        os.execvpe("unshare", [*unshare, sys.executable, "-Bs", *sys.argv], {**os.environ, _INSIDE: "1"})
    qa.require(os.getpid() == 1, f"{_INSIDE} is set outside the check's namespaces")
    qa.run(["mount", "-t", "tmpfs", "tmpfs", "/run"])
    commands = ["link set lo up", "link add switch address 02:00:00:00:00:01 up type bridge", "addr add 198.18.0.1/24 dev switch"]
    for node in NODES:
        commands += [f"netns add {node}", f"link add to-{node} master switch up type veth peer name eth0 address {_mac(node)} netns {node}"]
    qa.run(["ip", "-batch", "-"], stdin="\n".join(commands))
    for node in NODES:
        commands = ["link set lo up", "link set eth0 up", f"addr add {address(node)}/24 dev eth0"]
        # Without ARP failures a cut is completely silent, as behind a router, and TCP backs off furthest.
        commands += [f"neigh add {address(peer)} lladdr {_mac(peer)} dev eth0" for peer in NODES if peer != node]
        qa.run([*on(node), "ip", "-batch", "-"], stdin="\n".join(commands))


def _ports(site: str) -> str:
    return "{ " + ", ".join(f'"to-{node}"' for node in (site, *SITES[site])) + " }"


@contextlib.contextmanager
def _dropping(*rules: tuple[str, str]) -> Iterator[None]:
    commands = ["add table bridge cut"]
    for hook, match in rules:
        commands += [f"add chain bridge cut {hook} {{ type filter hook {hook} priority 0; }}", f"add rule bridge cut {hook} {match} drop"]
    qa.run(["nft", "; ".join(commands)])
    yield
    qa.run(["nft", "delete table bridge cut"])


def link_cut() -> contextlib.AbstractContextManager[None]:
    """The sites lose each other. Both still reach the tiebreaker and the hosts."""
    return _dropping(*(("forward", f"iifname {_ports(site)} oifname {_ports(other(site))}") for site in SITES))


def silenced(site: str) -> contextlib.AbstractContextManager[None]:
    """No frame leaves or reaches a site's nodes."""
    return _dropping(("prerouting", f"iifname {_ports(site)}"), ("postrouting", f"oifname {_ports(site)}"))
