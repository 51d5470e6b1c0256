"""Reads the TCP queues on a daemon's node with `ss`, and stalls one of its connections with `tc` and `ip xfrm`."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Socket:
    """One TCP socket. The numbers are bytes."""

    local: str
    peer: str
    unread: int
    unsent: int
    acknowledged: int


def parse(listing: str) -> list[Socket]:
    """Parses the output of `ss -HOtni`."""
    sockets = []
    for line in listing.splitlines():
        _state, unread, unsent, local, peer, *_ = line.split()
        acknowledged = re.search(r"\bbytes_acked:(\d+)", line)
        sockets.append(Socket(local, peer, int(unread), int(unsent), int(acknowledged[1]) if acknowledged else 0))
    return sockets


class Node:
    """The network stack of one daemon. `run(*words)` runs a command there as root, and returns its stdout."""

    def __init__(self, run: Callable[..., str]) -> None:
        self._run = run
        self._undo: list[str] = []

    def sockets(self) -> list[Socket]:
        """Lists the connections, including those that their process has closed but that still have data to send."""
        return parse(self._run("ss", "-HOtni"))

    def busiest_since(self, before: list[Socket]) -> Socket:
        """Returns the connection that has sent the most since the listing `before`."""
        earlier = {(socket.local, socket.peer): socket.acknowledged for socket in before}
        # The relay of an encrypted link carries nearly the same bytes.
        remote = [socket for socket in self.sockets() if not socket.peer.startswith("127.0.0.1:")]
        return max(remote, key=lambda socket: socket.acknowledged - earlier.get((socket.local, socket.peer), 0))

    def stall(self, socket: Socket) -> None:
        """Drops the packets of one IPv4 connection. Heartbeats and all other connections are not affected.

        TCP treats a drop in the local queue as congestion: it keeps the data, and retries twice a second without backoff. The data therefore arrives soon
        after `release`. Incoming packets are dropped too, because a reset from the peer would discard the data.
        """
        (local, local_port), (peer, peer_port) = socket.local.split(":"), socket.peer.split(":")
        device = json.loads(self._run("ip", "-j", "route", "get", peer))[0]["dev"]
        incoming = f"src {peer} dst {local} proto tcp sport {peer_port} dport {local_port} dir in"
        self._run("tc", "qdisc", "add", "dev", device, "root", "handle", "1:", "htb")
        self._undo = [f"ip xfrm policy delete {incoming}", f"tc qdisc del dev {device} root"]
        commands = [
            f"tc class add dev {device} parent 1: classid 1:1 htb rate 1mbit",
            f"tc qdisc add dev {device} parent 1:1 pfifo limit 0",
            f"tc filter add dev {device} parent 1: protocol ip u32 match ip sport {local_port} 0xffff match ip dport {peer_port} 0xffff flowid 1:1",
            f"ip xfrm policy add {incoming} action block",
        ]
        self._run("sh", "-c", " && ".join(commands))

    def release(self) -> None:
        """Ends the stall, if there is one."""
        commands, self._undo = self._undo, []
        if commands:
            self._run("sh", "-c", "; ".join(commands))
