"""A private cluster whose daemons have network namespaces, for the checks `floating-portals`, `portal-networks`, `host-paths` and `upgrade`."""

import contextlib
import functools
import json
import os
import pathlib
import re
import shutil
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import clusters
import network  # In tools/lib, which `clusters` has added to the path.
import qa
from health_checks import health_scenarios as health
from initiator import GOOD, UNIT_ATTENTION, Session

TARGET = f"{qa.IQN}:portals"
DISK = "rbd/portals"
SURE = "--yes-i-really-mean-it"
PORT = 3260
# How long a change may take to reach all daemons. It only guards against a hang.
SETTLE_S = 30
# Asymmetric access states.
OPTIMIZED, NON_OPTIMIZED = 0, 1


def host_name(name: str) -> str:
    return f"{qa.IQN}.host:{name}"


def endpoint(address: str, port: int = PORT) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def url(portal: str) -> str:
    return f"iscsi://{portal}/{TARGET}/0"


def equal(what: str, found: object, expected: object) -> None:
    qa.require(found == expected, f"{what}: found {found}, expected {expected}")


def eventually(what: str, look: Callable[[], object], expected: object, seconds: float = SETTLE_S) -> None:
    """Waits until `look` returns `expected`."""
    try:
        qa.await_true(what, lambda: look() == expected, seconds, pause=0.1)
    except qa.Failed as failure:
        raise qa.Failed(f"{failure}; found {look()}, expected {expected}") from None


class Testbed:
    """The daemons of a cluster, their network interfaces, and the floating portals."""

    def __init__(self, cluster: clusters.Cluster) -> None:
        self.cluster = cluster
        self.daemons = {daemon.id: daemon for daemon in cluster.daemons()}
        self.network = network.Network(cluster.dir)
        self.number: int = self.network.find()

    @classmethod
    @contextlib.contextmanager
    def private(cls, name: str, lusds: int) -> Iterator["Testbed"]:
        if os.geteuid() != 0 or qa.run(["unshare", "--net", "true"], check=False).returncode != 0:
            raise qa.Skipped("only root can create network namespaces, on a machine that allows them")
        with clusters.Cluster.private(name, lusds=lusds, hosts=True) as cluster:
            bed = cls(cluster)
            try:
                yield bed
            except Exception:
                kept = qa.scratch(f"{name}-logs")
                for log in (daemon.log for daemon in bed.daemons.values() if daemon.log.exists()):
                    shutil.copy(log, kept)
                qa.say(f"the daemons' logs are in {kept}")
                raise

    def create_disk(self) -> None:
        """Maps DISK as LUN 0 of TARGET, which is open to all hosts."""
        self.cluster.lus("target", "create", TARGET, "--open")
        self.cluster.lus("lu", "create", DISK, "16M")
        self.cluster.lus("lun", "map", TARGET, DISK)
        health.await_serving(self.cluster, DISK)

    def refuses(self, status: int, *words: str) -> str:
        """Runs a `lus` command that must exit with `status` and leave the configuration of the portals alone. Returns its message."""

        def configuration() -> list[list[object]]:
            return [[portal[key] for key in ("portal", "prefix", "prefer")] for portal in self.portals().values()]

        before = configuration()
        done = self.cluster.lus(*words, check=False)
        qa.require(done.returncode == status and done.stderr, f"lus {' '.join(words)} exited with {done.returncode}, not {status}: {done.stderr}")
        equal(f"portals after the refused lus {' '.join(words)}", configuration(), before)
        return str(done.stderr)

    def in_map(self, id_: str) -> dict[str, Any]:
        """A daemon's row of `lus daemon ls`; empty if it has none."""
        return next((entry for entry in self.cluster.lus_json("daemon", "ls") if entry["id"] == id_), {})

    @contextlib.contextmanager
    def registering(self, id_: str) -> Iterator[None]:
        """After the block, waits until a new instance of the daemon is up."""
        before = self.in_map(id_).get("up_from", 0)
        yield
        clusters.Daemons(self.cluster).wait_until_up(id_, before)

    def start(self, id_: str) -> None:
        with self.registering(id_):
            self.daemons[id_].start()

    def on_node(self, id_: str, *words: object) -> str:
        """Runs a command in a daemon's network namespace, and returns its output."""
        return str(qa.run([*self.network.enter(id_), *words]).stdout)

    def has_address(self, id_: str, address: str) -> bool:
        links = json.loads(self.on_node(id_, "ip", "-j", "addr"))
        return any(entry["local"] == address for link in links for entry in link["addr_info"])

    def nodes_with(self, address: str) -> list[str]:
        """The daemons in whose namespaces the address is configured."""
        return [id_ for id_ in self.daemons if self.has_address(id_, address)]

    def floating(self, index: int, version: int = 4) -> str:
        """An address for a floating portal on the public network."""
        return str(network.floating(self.number, index, version))

    def portals(self) -> dict[str, dict[str, Any]]:
        """`lus portal ls`, by address."""
        return {portal["address"]: portal for portal in self.cluster.lus_json("portal", "ls")}

    def add(self, address: str, *options: str) -> None:
        self.cluster.lus("portal", "add", f"{address}/{64 if ':' in address else 24}", *options)

    def await_active(self, address: str, holders: Sequence[str] = ()) -> str:
        """Waits until a portal is active, on one of `holders` if they are given. Returns the holder, which alone must have the address."""

        def holder() -> str | None:
            portal = self.portals()[address]
            return portal["holder"] if portal["state"] == "active" and portal["holder"] in (holders or self.daemons) else None

        try:
            found = str(qa.await_true(f"{address} is active on one of {list(holders or self.daemons)}", holder, SETTLE_S))
        except qa.Failed as failure:
            raise qa.Failed(f"{failure}; lus portal ls shows {self.portals()[address]}") from None
        equal(f"nodes that have {address}", self.nodes_with(address), [found])
        return found

    def place(self, address: str, id_: str) -> None:
        """Adds a portal if it is missing, and moves it to a daemon."""
        if address not in self.portals():
            self.add(address, "--prefer", id_)
            self.await_active(address)
        # A daemon that has just started reports its subnets a moment later.
        eventually(f"lus portal move {address} {id_} succeeds", lambda: self.cluster.lus("portal", "move", address, id_, check=False).returncode, 0)
        self.await_active(address, [id_])

    def remove_portals(self) -> None:
        for address in self.portals():
            self.cluster.lus("portal", "rm", address, SURE)
            eventually(f"nodes that have the removed {address}", functools.partial(self.nodes_with, address), [])


def helper_pid(bed: Testbed, id_: str) -> int:
    """The daemon's only child process, which must be the helper."""
    children = [pid for path in pathlib.Path(f"/proc/{bed.daemons[id_].pid}/task").glob("*/children") for pid in path.read_text().split()]
    programs = [pathlib.Path(os.readlink(f"/proc/{pid}/exe").removesuffix(" (deleted)")).name for pid in children]
    equal(f"child processes of lus.{id_}", programs, ["lusd-portal-helper"])
    return int(children[0])


def log_in(portal: str, host: str) -> Session:
    """A libiscsi session that answers pings while it is idle, and never reconnects."""
    return Session(portal, TARGET, host_name(host), None)


def execute(session: Session, cdb: bytes, size: int) -> bytes:
    """The data of a command for LUN 0, which must succeed after any unit attentions."""
    for _ in range(8):
        status, key, code, data = session.execute(0, cdb, b"", size)
        if status == GOOD:
            return data
        if key != UNIT_ATTENTION:
            break
    raise qa.Failed(f"the command {cdb.hex()} ended with status {status:#04x}, sense {key:02x}/{code:04x}")


def target_port(session: Session) -> tuple[int, int]:
    """The relative target port of a session, and the ALUA state of its port group."""
    page = execute(session, struct.pack(">BBBHx", 0x12, 1, 0x83, 1024), 1024)[4:]
    designators = {}
    while page:
        designators[page[1] & 0x3F] = int.from_bytes(page[6:8], "big")
        page = page[4 + page[3] :]
    port, group = designators[0x14], designators[0x15]
    groups = execute(session, struct.pack(">BB4xI2x", 0xA3, 0x0A, 4096), 4096)[4:]
    while groups:
        end = 8 + 4 * groups[7]
        if int.from_bytes(groups[2:4], "big") == group and port in struct.unpack(f">{groups[7]}I", groups[8:end]):
            return port, groups[0] & 0xF
        groups = groups[end:]
    raise qa.Failed(f"REPORT TARGET PORT GROUPS does not list port {port} in group {group}")


def discovered(portal: str, host: str = "discovery") -> dict[str, int]:
    """The portals that iscsi-ls finds, with their portal group tags."""
    output = qa.run(["iscsi-ls", "-i", host_name(host), f"iscsi://{portal}"]).stdout
    return {found: int(tag) for found, tag in re.findall(rf"Target:{re.escape(TARGET)} Portal:(\S+),(\d+)", output)}


def discovered_in_order(portal: str) -> list[str]:
    """The portals in the order of the SendTargets response (RFC 7143, appendix C). libiscsi does not keep that order."""
    host, port = portal.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=SETTLE_S) as connection, connection.makefile("rb") as responses:

        def exchange(opcode: int, flags: int, word_8: bytes, word_20: int, text: str) -> str:
            data = text.encode()
            connection.sendall(struct.pack(">BB2xI8sII24x", opcode, flags, len(data), word_8, 1, word_20) + data + bytes(-len(data) % 4))
            length = int.from_bytes(responses.read(48)[5:8], "big")
            return responses.read(length + -length % 4).decode()

        # An immediate login that goes straight to the full feature phase, and an immediate text request.
        exchange(0x43, 0x87, b"\x00\x02\x3d\x00\x00\x01", 0, f"InitiatorName={host_name('discovery')}\0SessionType=Discovery\0")
        return re.findall(r"TargetAddress=([^\0]+),\d+", exchange(0x44, 0x80, b"", 0xFFFFFFFF, "SendTargets=All\0"))
