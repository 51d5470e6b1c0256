"""Disks with known content, and the daemons' view of native reads, for the checks `native-*`."""

import contextlib
import json
import os
import pathlib
import random
import re
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence

import admin
import clusters
import native
import qa
from health_checks import health_scenarios as health
from initiator import Initiator
from native import NATIVE, Counts, Meter, Status

# isort: split
import asok  # clusters has added tools/lib to the path

BLOCK = 512
KIB, MIB = 1 << 10, qa.MIB
# Only guards against a hang. A lost read suspends its PG for 10 s.
SETTLED_S = 90
POLL_S = 0.1

# The offset and the length of a read.
Extent = tuple[int, int]


def prepare(cluster: clusters.Cluster) -> None:
    """Creates the target, and keeps disks from moving by themselves."""
    cluster.lus("target", "create", admin.TARGET, "--open")
    cluster.lus("set", "nomove")


def admin_socket(cluster: clusters.Cluster, id_: str) -> pathlib.Path:
    return cluster.dir / "run" / f"ceph-client.lus.{id_}.asok"


def statuses(cluster: clusters.Cluster) -> dict[str, Status]:
    """Returns `native status` of each daemon that answers."""
    answers = {daemon.id: asok.ask(admin_socket(cluster, daemon.id), "native status") for daemon in cluster.daemons()}
    return {id_: answer for id_, answer in answers.items() if isinstance(answer, dict) and "reads" in answer}


def status(cluster: clusters.Cluster, id_: str = "a") -> Status:
    return qa.await_true(f"lus.{id_} answers `native status`", lambda: statuses(cluster).get(id_), SETTLED_S, pause=POLL_S)


def await_status(cluster: clusters.Cluster, id_: str = "a", **fields: object) -> None:
    """Waits until the fields of `native status` have these values."""
    try:
        qa.await_true(f"lus.{id_} shows {fields}", lambda: fields.items() <= status(cluster, id_).items(), SETTLED_S, pause=POLL_S)
    except qa.Failed as failure:
        raise qa.Failed(f"{failure}; it shows {status(cluster, id_)}") from None


def await_newest_map(cluster: clusters.Cluster) -> None:
    """Waits until lus.a routes native reads by the current OSD map."""
    epoch = cluster.ceph("osd", "stat")["epoch"]
    qa.await_true(f"lus.a has epoch {epoch}", lambda: (status(cluster)["osdmap_epoch"] or 0) >= epoch, SETTLED_S, pause=POLL_S)


def meter(cluster: clusters.Cluster) -> Meter:
    return Meter(lambda: statuses(cluster))


def set_mode(cluster: clusters.Cluster, mode: str, check: bool = True) -> "subprocess.CompletedProcess[str]":
    """Sets `lus_native_io` on the running lus.a."""
    return qa.run(["ceph", "daemon", admin_socket(cluster, "a"), "config", "set", "lus_native_io", mode], env=cluster.env, check=check)


def set_paths(cluster: clusters.Cluster, paths: str, id_: str = "a") -> None:
    """Sets `lus_native_paths` on a running daemon."""
    status(cluster, id_)
    done = qa.run(["ceph", "daemon", admin_socket(cluster, id_), "config", "set", "lus_native_paths", paths], env=cluster.env)
    qa.require("ERROR" not in done.stdout + done.stderr, f"lus.{id_} refuses lus_native_paths={paths}: {done.stdout}{done.stderr}")


def ceph(cluster: clusters.Cluster, *words: object) -> str:
    return health.tool(cluster, "ceph", *words)


def prove(cluster: clusters.Cluster) -> list[str]:
    """Runs `native prove` on lus.a, and returns the result for each release."""
    proofs = json.loads(ceph(cluster, "daemon", admin_socket(cluster, "a"), "native", "prove"))
    qa.say(f"native prove: {proofs}")
    return [proof["result"] for proof in proofs]


def blocklist(cluster: clusters.Cluster) -> set[str]:
    """Returns the blocklisted addresses."""
    return set(re.findall(r"(?m)^\S+:\d+/\d+", ceph(cluster, "osd", "blocklist", "ls")))


@contextlib.contextmanager
def configured(cluster: clusters.Cluster, who: str, name: str, value: object) -> Iterator[None]:
    """Sets an option in the monitors' configuration database for the duration of the block."""
    ceph(cluster, "config", "set", who, name, value)
    try:
        yield
    finally:
        ceph(cluster, "config", "rm", who, name)


def ceph_sockets(cluster: clusters.Cluster, pid: int) -> dict[int, int]:
    """Returns the kernel's view of a daemon's connections to monitors and OSDs: the peer's port for each local port."""
    vectors = [entry["public_addrs"] for entry in (*cluster.ceph("mon", "dump")["mons"], *cluster.ceph("osd", "dump")["osds"])]
    ports = {port_of(address["addr"]) for vector in vectors for address in vector["addrvec"]}
    process, owned = pathlib.Path(f"/proc/{pid}"), set()
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            owned.add(os.readlink(descriptor))
    rows = [line.split() for line in (process / "net/tcp").read_text().splitlines()[1:]]
    pairs = [(int(row[1][-4:], 16), int(row[2][-4:], 16)) for row in rows if f"socket:[{row[9]}]" in owned]
    return {local: peer for local, peer in pairs if peer in ports}


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def first_difference(found: bytes, wanted: bytes) -> int:
    return next((at for at, (one, other) in enumerate(zip(found, wanted, strict=False)) if one != other), min(len(found), len(wanted)))


class Disk:
    """A mapped disk that lus.a serves at first, and the content that it must have. Every read is compared with that content."""

    # Reads of a scan. The size divides every object size that the checks use.
    CHUNK = 256 * KIB

    def __init__(self, cluster: clusters.Cluster, name: str, data: bytes, owner: str = "a") -> None:
        """Maps the existing logical unit `name`."""
        self.cluster, self.name, self.data = cluster, name, bytearray(data)
        self._random = random.Random(name)
        self._hosts: list[Initiator] = []
        self.lun = int(admin.attach(cluster, name).rpartition("/")[2])
        admin.move(cluster, name, owner)
        self.host = self.new_host(owner)

    @classmethod
    def create(cls, cluster: clusters.Cluster, name: str, *options: str, size: int = 4 * MIB, object_size: str = "1M", owner: str = "a") -> "Disk":
        cluster.lus("lu", "create", name, f"{size // KIB}K", "--object-size", object_size, *options)
        return cls(cluster, name, bytes(size), owner)

    def __enter__(self) -> "Disk":
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        """Unmaps the disk. After a failure the cluster is destroyed anyway, and may not respond."""
        if failure is None:
            for host in self._hosts:
                host.log_out()
            self.cluster.lus("lun", "unmap", admin.TARGET, self.name)

    def new_host(self, id_: str = "a") -> Initiator:
        """Returns another libiscsi host, whose only path leads to this daemon."""
        (portal,) = (daemon.portal for daemon in self.cluster.daemons() if daemon.id == id_)
        self._hosts.append(Initiator([portal], admin.TARGET, f"{qa.IQN}:native-{self.lun}-{len(self._hosts)}"))
        return self._hosts[-1]

    def write(self, offset: int = 0, length: int | None = None) -> None:
        """Writes new random data, by default to the whole disk."""
        data = self._random.randbytes(len(self.data) - offset if length is None else length)
        self.host.write(self.lun, BLOCK, offset, data)
        self.data[offset : offset + len(data)] = data

    def discard(self, offset: int, length: int) -> None:
        self.host.discard(self.lun, BLOCK, offset, length)
        self.data[offset : offset + length] = bytes(length)

    def resize(self, size: int) -> None:
        self.cluster.lus("lu", "resize", self.name, f"{size // KIB}K", admin.SURE)
        self.data = self.data[:size].ljust(size, b"\0")
        qa.await_true(f"the host sees {size} bytes", lambda: self.host.capacity(self.lun)[0] == size, SETTLED_S)

    def extents(self) -> list[Extent]:
        """Returns the reads that scan the whole disk."""
        return [(at, min(self.CHUNK, len(self.data) - at)) for at in range(0, len(self.data), self.CHUNK)]

    def read(self, extents: Sequence[Extent]) -> None:
        for offset, length in extents:
            self._compare("a host", offset, self.host.read(self.lun, BLOCK, offset, length), length)

    def expect(self, what: str, extents: Sequence[Extent] | None = None, **reasons: int) -> Counts:
        """Repeats the reads until librbd serves exactly `reasons` of them, and the rest are native. Returns the counts of all repetitions.

        Repetition covers the time for the image check and the connections, so it verifies the data before and after reads become native."""
        extents = self.extents() if extents is None else extents
        wanted = +Counts({NATIVE: len(extents) - sum(reasons.values()), **reasons})
        reads, deadline = meter(self.cluster), time.monotonic() + SETTLED_S
        while True:
            self.read(extents)
            if (counts := reads.sample()) == wanted:
                break
            if time.monotonic() > deadline:
                raise qa.Failed(f"{what}: expected {native.describe(wanted)}, found {native.describe(counts)}; {diagnosis(self.cluster)}")
            time.sleep(POLL_S)
        earlier = reads.total - counts
        qa.say(f"{what}: {native.describe(counts)}" + (f" (before that: {native.describe(earlier)})" if earlier else ""))
        return reads.total

    def compare_export(self) -> None:
        """Requires that librbd reads the same content."""
        file = self.cluster.dir / "export"
        file.unlink(missing_ok=True)
        self.cluster.rbd("export", "--no-progress", self.name, str(file))
        self._compare("rbd export", 0, file.read_bytes(), len(self.data))

    def _compare(self, reader: str, offset: int, found: bytes, length: int) -> None:
        wanted = bytes(self.data[offset : offset + length])
        if found != wanted:
            at = first_difference(found, wanted)
            raise qa.Failed(f"{reader} reads {found[at : at + 8].hex()} at byte {offset + at} of {self.name}, instead of {wanted[at : at + 8].hex()}")


def diagnosis(cluster: clusters.Cluster) -> Mapping[str, Mapping[str, object]]:
    """Returns the daemons' status without the counters, for a failure message."""
    return {id_: {name: value for name, value in shown.items() if name != "reads"} for id_, shown in statuses(cluster).items()}


@contextlib.contextmanager
def written_disk(cluster: clusters.Cluster, name: str, *options: str, owner: str = "a") -> Iterator[Disk]:
    """A fully written disk of four objects, whose reads have become native."""
    with Disk.create(cluster, name, *options, owner=owner) as disk:
        disk.write()
        disk.expect(name)
        yield disk
