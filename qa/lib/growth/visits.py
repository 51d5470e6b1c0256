"""Disks and hosts that come and go. No name is used twice, so that a table which never forgets one keeps growing."""

import base64
import collections
import contextlib
import ipaddress
import pathlib
import random
import zlib
from collections.abc import Iterator

import clusters
import qa
from admin_model.nvme_multipath import NvmeHost
from growth import load
from initiator import CHAP_NAME, Initiator, Session

TARGET, SUBSYSTEM = f"{load.TARGET}-visits", f"{load.SUBSYSTEM}-visits"
RESIDENT = f"{TARGET}-resident"
SURE = "--yes-i-really-mean-it"
LUN, BLOCK, DATA_BYTES = 1, 512, 8192
# The hosts of each protocol that log in to an open target during a visit.
GUESTS = 8
# The share of the visitors that leave without a logout.
VANISHING = 0.25
READY_S = 60


class Visits:
    """A visit creates a disk and a host with a key and an address rule, uses them, and removes them. It needs a healthy cluster."""

    def __init__(self, cluster: clusters.Cluster, lus_load: pathlib.Path, folder: pathlib.Path, seed: int, events: collections.Counter[str]) -> None:
        self._cluster, self._lus_load, self._seed, self._events = cluster, lus_load, seed, events
        self._key_file = folder / "key"
        self._ids = [daemon.id for daemon in cluster.daemons()]
        self._network = str(ipaddress.ip_interface(f"{cluster.portals[0].rpartition(':')[0]}/24").network)
        for target in (TARGET, SUBSYSTEM):
            cluster.lus("target", "create", target)
        cluster.lus("host", "add", TARGET, RESIDENT)
        # Its one session, at the daemon that never restarts, uses every iSCSI disk that comes and goes.
        self._resident = Initiator(cluster.portals[:1], TARGET, RESIDENT)

    def visit(self) -> None:
        self._events["visit"] += 1
        number = self._events["visit"]
        rng, lus = random.Random(f"{self._seed} visit {number}"), self._cluster.lus
        target = TARGET if number % 2 else SUBSYSTEM
        disk, host = f"rbd/soak-visit{number}", f"{target}-host{number}"
        with contextlib.ExitStack() as undo:
            undo.callback(lus, "lu", "rm", disk, SURE, "--if-exists")
            lus("lu", "create", disk, "16M")
            undo.callback(lus, "lu", "snap", "purge", disk, SURE)
            undo.callback(lus, "host", "forget", target, host, SURE)
            undo.callback(lus, "host", "rm", target, host, SURE, "--if-exists")
            lus("host", "add", target, host)
            lus("host", "allow", target, host, self._network)
            undo.callback(lus, "lun", "unmap", target, disk, "--if-exists")
            # The resident never logs out, so its LUN is reused by force. Otherwise each visit would reserve one.
            lus("lun", "map", target, disk, *(("--lun", str(LUN), SURE) if target == TARGET else ()))
            with (self._iscsi_visitor if target == TARGET else self._nvme_visitor)(host, rng):
                lus("lu", "snap", "create", disk, "visit")
                lus("lu", "move", disk, rng.choice(self._ids))
        self._guests(number, rng)

    def _set_key(self, target: str, host: str, key: str, *options: str) -> None:
        self._key_file.write_text(f"{key}\n")
        self._cluster.lus("host", "auth", "set", target, host, "-i", self._key_file, *options)

    @contextlib.contextmanager
    def _iscsi_visitor(self, name: str, rng: random.Random) -> Iterator[None]:
        """Writes before the block, and verifies on each path after it."""
        secret, data = rng.randbytes(8).hex(), rng.randbytes(DATA_BYTES)
        self._set_key(TARGET, name, secret, "--chap-name", CHAP_NAME)
        self._events["login of the resident host"] += not self._resident.is_logged_in()
        paths = [Initiator([portal], TARGET, name) for portal in self._cluster.portals]
        try:
            for path in paths:
                path.secret = secret
            for path in (*paths, self._resident):
                qa.await_true(f"{path.name} sees its disk", lambda path=path: path.wwn(LUN), READY_S, pause=0.2)
            rng.choice(paths).write(LUN, BLOCK, 0, data)
            yield
            for path in (*paths, self._resident):
                qa.require(path.read(LUN, BLOCK, 0, DATA_BYTES) == data, f"{path.name} has read wrong data at {path.last_portal}")
        finally:
            for path in paths:
                path.log_out()
        if rng.random() < VANISHING:
            Session(self._cluster.portals[0], TARGET, name, secret).abort()

    @contextlib.contextmanager
    def _nvme_visitor(self, name: str, rng: random.Random) -> Iterator[None]:
        """As `_iscsi_visitor`."""
        secret, data = rng.randbytes(32), rng.randbytes(DATA_BYTES)
        key = f"DHHC-1:00:{base64.b64encode(secret + zlib.crc32(secret).to_bytes(4, 'little')).decode()}:"
        self._set_key(SUBSYSTEM, name, key)
        paths = [NvmeHost([portal].copy, SUBSYSTEM, name) for portal in load.nvme_portals(self._cluster)]
        try:
            for path in paths:
                path.use_key(key)
                (nsid,) = qa.await_true(f"{name} sees its disk", path.scan, READY_S, pause=0.2)
            qa.require(rng.choice(paths).write(nsid, BLOCK, data), f"the disk of {name} is write protected")
            yield
            for path in paths:
                qa.require(path.read(nsid, BLOCK, DATA_BYTES) == data, f"{name} has read wrong data at {path.last_portal}")
        finally:
            # The daemon ends the connections of a host that is removed.
            for path in paths[rng.random() < VANISHING :]:
                path.disconnect()

    def _guests(self, number: int, rng: random.Random) -> None:
        """Many hosts cost little this way, which shows even a small leak for each host or session."""
        iscsi = (f"iscsi://{self._cluster.portals[0]}/{load.TARGET}/{rng.randrange(len(load.ISCSI_DISKS))}", load.TARGET)
        nvme = (f"nvme://{load.nvme_portals(self._cluster)[0]}/{load.SUBSYSTEM}/{1 + rng.randrange(len(load.NVME_DISKS))}", load.SUBSYSTEM)
        for url, prefix in (iscsi, nvme):
            qa.run([self._lus_load, url, f"--sessions={GUESTS}", f"--number-ios={4 * GUESTS}", f"--initiator={prefix}-guest{number}-%"])
            self._events["guest"] += GUESTS
