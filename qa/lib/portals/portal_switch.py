"""A switch and an iSCSI host in a private network namespace, into which the nodes of a `Testbed` plug further interfaces."""

import contextlib
import ctypes
import json
import socket
import struct
import subprocess
from collections.abc import Iterator

import qa
from portals.portal_testbed import Testbed

# Names the switch's namespace where a daemon's ID is expected.
HOST = "host"
CLONE_NEWNET = 0x40000000


def addresses(number: int) -> list[str]:
    """The IPv4 and the IPv6 address of a machine on the switch. These subnets exist only in the namespaces."""
    return [f"198.19.0.{number}", f"fd4c:5553::{number}"]


def prefixed(address: str) -> str:
    return f"{address}/64 nodad" if ":" in address else f"{address}/24"


def mac(number: int) -> str:
    return f"02:00:00:00:00:{number:02}"


def _enter(namespace: int) -> None:
    qa.require(ctypes.CDLL(None).setns(namespace, CLONE_NEWNET) == 0, "cannot enter a network namespace")


class Switch:
    """The host has the number 1. The machine with the number N is connected to the port pN."""

    def __init__(self, bed: Testbed) -> None:
        self.bed = bed
        keeper = qa.spawn(["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE)
        qa.require(keeper.stdout.readline(), "cannot create a network namespace")
        self.namespaces = {HOST: f"/proc/{keeper.pid}/ns/net", **{id_: f"/run/netns/lus{bed.number}-{id_}" for id_ in bed.daemons}}
        self.ip(HOST, f"link add switch address {mac(1)} type bridge mcast_snooping 0")
        self._configure(HOST, "switch", 1)

    def run(self, node: str, *words: object) -> str:
        return str(qa.run(["nsenter", f"--net={self.namespaces[node]}", "--", *words]).stdout)

    def ip(self, node: str, *commands: str) -> None:
        """Runs commands of `ip` in quick succession."""
        self.run(node, "sh", "-c", 'printf "%s\\n" "$@" | ip -batch -', "sh", *commands)

    @contextlib.contextmanager
    def inside(self, node: str) -> Iterator[None]:
        """Sockets that are created in the block belong to a node."""
        with open("/proc/thread-self/ns/net") as own, open(self.namespaces[node]) as other:
            _enter(other.fileno())
            try:
                yield
            finally:
                _enter(own.fileno())

    def plug(self, id_: str, interface: str, number: int) -> None:
        peer = f"name {interface} address {mac(number)} netns lus{self.bed.number}-{id_}"
        self.ip(HOST, f"link add p{number} type veth peer {peer}", f"link set p{number} master switch up")
        self._configure(id_, interface, number)

    def _configure(self, node: str, interface: str, number: int) -> None:
        self.ip(node, *(f"addr add {prefixed(address)} dev {interface}" for address in addresses(number)), f"link set {interface} up")

    def listed(self, id_: str, interface: str) -> list[str]:
        """The addresses of an interface, in the kernel's order."""
        (link,) = json.loads(self.run(id_, "ip", "-j", "addr", "show", "dev", interface))
        return [entry["local"] for entry in link["addr_info"]]

    def cached_mac(self, address: str) -> str | None:
        """The host's neighbour cache entry for an address."""
        return next((entry.get("lladdr") for entry in json.loads(self.run(HOST, "ip", "-j", "neigh", "show", address))), None)

    def mislead_host(self, address: str) -> None:
        """Puts an unused MAC address into the host's cache. While the host sends nothing, only an announcement corrects it."""
        self.ip(HOST, f"neigh replace {address} dev switch lladdr {mac(99)} nud stale")

    def claim(self, address: str, claimant: str) -> None:
        """Announces an address to the nodes as a machine with the MAC address `claimant` would."""
        hardware = bytes.fromhex(claimant.replace(":", ""))
        with self.inside(HOST):
            if ":" in address:
                with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sender:
                    sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
                    sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
                    advertisement = struct.pack("B3xB3x16sBB6s", 136, 0x20, socket.inet_pton(socket.AF_INET6, address), 2, 1, hardware)
                    sender.sendto(advertisement, ("ff02::1", 0, 0, socket.if_nametoindex("switch")))
            else:
                with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as sender:
                    ip = socket.inet_aton(address)
                    sender.sendto(struct.pack(">HHBBH6s4s6x4s", 1, 0x800, 6, 4, 1, hardware, ip, ip), ("switch", 0x806, 0, 0, b"\xff" * 6))
