"""The configuration of the drill, with one of everything, and the hosts that use it."""

import base64
import dataclasses
import os
import pathlib
import re
import zlib

import nvme_tls
import qa
from initiator import CHAP_NAME
from recovery import hosts
from recovery.hosts import Disk, Host, IscsiHost, NvmeHost, Stream
from recovery.site import DATA_POOL, IDS, LUS_POOL, NAMESPACE, POOL, TEMPLATES, WAIT_S, Site, each

TARGET, SUBSYSTEM = f"{qa.IQN}:store", "nqn.2026-11.io.lus.qa:store"
PLAIN, CODED, CLONE, TENANT, SHARED, FAST = "rbd/plain", "rbd/coded", "rbd/clone", f"{NAMESPACE}/disk", "rbd/shared", "rbd/fast"
PARENT, GROUP, SIZE = f"{TEMPLATES}/golden", "db", "8M"
# Each host's disks, from LUN 1 on.
LUNS = {
    "web": (PLAIN, CODED, CLONE, TENANT),
    "auditor": (PLAIN,),
    "node1": (SHARED,),
    "node2": (SHARED,),
    "app": ("rbd/app-old",),
    "fast": ("rbd/fast-old", FAST),
}
# An address rule keeps the last one out.
ISCSI_HOSTS = ("web", "auditor", "node1", "node2", "app", "remote")
# After the backup, LUN 1 of these hosts is another disk.
SWAPS = {"app": "rbd/app-new", "fast": "rbd/fast-new"}
DISKS = (*dict.fromkeys(disk for disks in LUNS.values() for disk in disks), *SWAPS.values())
REGISTER, RESERVE, PREEMPT_AND_ABORT = 6, 1, 5
SURE = "--yes-i-really-mean-it"


@dataclasses.dataclass
class View:
    """What the hosts and the administrator see at one moment."""

    # By host, path and LUN.
    disks: dict[tuple[str, str, int], Disk]
    # By host and path: why the login fails.
    unreachable: dict[tuple[str, str], str]
    # The hosts that get in although they should not.
    admitted: list[str]


def _dhchap_key() -> str:
    secret = os.urandom(32)
    return f"DHHC-1:00:{base64.b64encode(secret + zlib.crc32(secret).to_bytes(4, 'little')).decode()}:"


class Estate:
    """The hosts, and the site that serves them now."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.web = IscsiHost("web", TARGET, floating=True)
        self.nodes = IscsiHost("node1", TARGET), IscsiHost("node2", TARGET)
        self.fast = NvmeHost("fast", SUBSYSTEM, _dhchap_key(), nvme_tls.new_key())
        self.hosts: dict[str, Host] = {it.name: it for it in (self.web, IscsiHost("auditor", TARGET), *self.nodes, IscsiHost("app", TARGET), self.fast)}
        self.intruders: dict[str, Host] = {
            "an unknown host": IscsiHost("stranger", TARGET),
            "a host without its CHAP secret": IscsiHost("web", TARGET, has_secret=False),
            "a host from a forbidden address": IscsiHost("remote", TARGET),
            "an NVMe host without TLS": NvmeHost("fast", SUBSYSTEM, self.fast.keys.key, ""),
            "an NVMe host with a wrong key": NvmeHost("fast", SUBSYSTEM, _dhchap_key(), self.fast.keys.tls_key),
        }
        self.streams: dict[str, Stream] = {}

    def lus(self, *words: object) -> str:
        return str(self.site.cluster.lus(*words, timeout=WAIT_S).stdout)

    def name_of(self, host: str) -> tuple[str, str]:
        """The names of a host's target, and of the host."""
        return (SUBSYSTEM, self.fast.keys.nqn) if host == self.fast.name else (TARGET, f"{qa.IQN}.host:{host}")

    def build(self) -> None:
        """Installs LUS, and then creates the configuration."""
        site = self.site
        for pool in (LUS_POOL, POOL, TEMPLATES, DATA_POOL):
            site.create_pool(pool)
        self.lus("init")
        each(lambda id_: self.lus("daemon", "auth", id_), IDS)
        site.start_daemons()
        template = site.folder / "template"
        template.write_bytes(os.urandom(8 << 20))
        site.cluster.rbd("import", "--no-progress", template, PARENT)
        site.cluster.rbd("snap", "create", "--no-progress", f"{PARENT}@1")
        site.cluster.rbd("clone", "--rbd-default-clone-format=2", f"{PARENT}@1", CLONE)
        self.lus("lu", "add", CLONE)
        self.lus("lu", "create", CODED, SIZE, "--data-pool", DATA_POOL)
        self.lus("lu", "create", *(disk for disk in DISKS if disk not in (CLONE, CODED)), SIZE)
        self.lus("lu", "group", "add", GROUP, PLAIN, CODED)
        self.lus("portal", "add", f"{site.floating}/24")
        for target in (TARGET, SUBSYSTEM):
            self.lus("target", "create", target)
        self.lus("host", "add", TARGET, *(self.name_of(host)[1] for host in ISCSI_HOSTS))
        self.lus("host", "add", *self.name_of(self.fast.name))
        self.lus("host", "allow", *self.name_of("remote"), "127.0.0.9")
        self._set_secrets()
        for host, disks in (LUNS | {"remote": (PLAIN,)}).items():
            target, name = self.name_of(host)
            for lun, disk in enumerate(disks, 1):
                self.lus("lun", "map", target, disk, "--host", name, "--lun", lun, *(["--read-only"] if host == "auditor" else []))

    def _set_secrets(self) -> None:
        """Leaves the files HOST.secret and fast.key in the site's folder."""

        def file(name: str, secret: str | None) -> pathlib.Path:
            (self.site.folder / name).write_text(f"{secret}\n")
            return self.site.folder / name

        for host in ISCSI_HOSTS:
            self.lus("host", "auth", "set", *self.name_of(host), "--chap-name", CHAP_NAME, "-i", file(f"{host}.secret", IscsiHost(host, TARGET).secret))
        self.lus("host", "auth", "set", *self.name_of("fast"), "-i", file("fast.secret", self.fast.keys.key))
        self.lus("host", "tls", "set", *self.name_of("fast"), "-i", file("fast.key", self.fast.keys.tls_key))

    def spec_with_secrets(self) -> str:
        """The output of `lus export`, with a file for each secret and key."""
        spec = self.lus("export").replace("tls: true", "tls_key_file: fast.key")
        return re.sub(r"(?s)(- name: \S+\.host:(\w+)\n.*?)secret: keep", r"\1secret_file: \2.secret", spec)

    def states(self) -> dict[str, str]:
        """Each disk's state in `lus lu ls`. It is empty if that command fails."""
        try:
            return {disk["name"]: disk["state"] for disk in self.site.cluster.lus_json("lu", "ls")}
        except qa.Failed:
            return {}

    def is_served(self) -> bool:
        return set(self.states().values()) == {"serving"}

    def log_in(self, kind: type = Host) -> None:
        for host in self.hosts.values():
            if isinstance(host, kind) and not host.paths:
                host.log_in(self.site)

    def log_out(self, kind: type = Host, only_swapped: bool = False) -> None:
        for name, host in self.hosts.items():
            if isinstance(host, kind) and (name in SWAPS or not only_swapped):
                if name in self.streams:
                    self.streams[name].end()
                host.log_out()

    def write(self) -> None:
        """Each disk gets new data. The clone's second object stays that of its parent."""
        for name in ("web", "node1", "app", "fast"):
            for lun, disk in enumerate(LUNS[name], 1):
                for lba in hosts.DATA_LBAS[: 1 if disk == CLONE else None]:
                    outcome = self.hosts[name].transfer(lun, lba, hosts.DATA_BLOCKS, os.urandom(hosts.DATA_BLOCKS * hosts.BLOCK))[0]
                    qa.require(outcome == hosts.GOOD, f"a write of {name} to {disk} ended with {outcome}")

    def fence(self) -> None:
        """Both nodes register for the shared disk, and the first one fences the second."""
        for key, node in enumerate(self.nodes, 1):
            node.reserve(1, REGISTER, 0, key, every_path=True)
        self.nodes[0].reserve(1, RESERVE, 1, 0)
        self.nodes[0].reserve(1, PREEMPT_AND_ABORT, 1, 2)

    def swap(self) -> None:
        """Two hosts get another disk under a LUN that they have used, and keep writing to it."""
        for host, new in SWAPS.items():
            target, name = self.name_of(host)
            self.lus("lun", "unmap", target, LUNS[host][0], "--host", name)
            self.lus("lun", "map", target, new, "--host", name, "--lun", 1, SURE)
            self.hosts[host].log_out()
            self.hosts[host].log_in(self.site)
            self.streams[host] = Stream(self.hosts[host], 1)
        qa.await_true("the hosts write to their new disks", lambda: all(it.acknowledged for it in self.streams.values()), WAIT_S)

    def streamed(self, disk: str, site: Site) -> int | None:
        """The number of the last write of a `Stream` that an image has, read past LUS."""
        file = site.folder / "export"
        file.unlink(missing_ok=True)
        site.cluster.rbd("export", "--no-progress", disk, file)
        block = file.read_bytes()[hosts.STREAM_LBA * hosts.BLOCK :][: hosts.BLOCK]
        return int(block.removeprefix(Stream.MARK)) if block.startswith(Stream.MARK) else None

    def view(self) -> View:
        """Each host scans, reads and writes on each of its paths."""
        view = View({}, {}, [name for name, host in self.intruders.items() if host.is_admitted(self.site)])

        def look(host: Host) -> None:
            errors: dict[int, str] = {}
            for path in host.paths:
                try:
                    view.disks |= {(host.name, path, lun): disk for lun, disk in host.disks(path, errors).items()}
                except hosts.Again as why:
                    view.unreachable[host.name, path] = str(why)

        each(look, self.hosts.values())
        return view
