"""A Ceph cluster with two gateway nodes. tools/vstart starts only Ceph, because it would grant the daemons' caps again at each start."""

import concurrent.futures
import contextlib
import pathlib
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import clusters
import qa
from second_site import sites

# isort: split
import network  # clusters has added tools/lib to the path
import procs

IDS = ("a", "b")
LUS_POOL, POOL, TEMPLATES, DATA_POOL = ".lus", "rbd", "templates", "coded"
NAMESPACE = f"{POOL}/tenant"
OSDS, PGS = 3, 4
# Only the pool of LUS and one shard of the erasure-coded pool are on this OSD.
SPARE_OSD = 2
# Pools have one copy, which saves CPU time, and changes of the OSD map take effect sooner.
OPTIONS = ("paxos_propose_interval=0.1", "osd_pool_default_size=1")
# Health asks for these if a host uses TLS.
SECURE = ("lus_peer_mode=secure", "ms_client_mode=secure", "ms_cluster_mode=secure")
# The PGs stay lost for this long, so that the daemons' requests wait for them. Their creation then drops those requests.
LOST_S = 5
# Guards against a hang.
WAIT_S = 120
Item = TypeVar("Item")


class Site(sites.Site):
    """One cluster. It begins without pools, users of daemons or running daemons."""

    def __init__(self, name: str, cluster: clusters.Cluster, folder: pathlib.Path, programs: pathlib.Path | None) -> None:
        super().__init__(name, cluster, folder)
        self.programs = programs or self.made.bin_dir()
        self._can_hang = False
        cluster.env["PATH"] = f"{self.programs}:{cluster.env['PATH']}"
        self.made.prepare(osds=None, lusds=len(IDS), port_base=None, osd_size=None, listen=None, pools=(), profile=None)
        self.made.network().add(IDS)
        self.floating = network.floating(self.made.network().number, 0)
        self.subnet = self.floating.rpartition(".")[0] + ".0/24"

    def mon(self, prefix: str, **arguments: object) -> Any:
        """A monitor command, without the CPU time that `ceph` takes to start."""
        return self.made.command(self.made.rados(), prefix, **arguments)

    def clear(self) -> None:
        """Deletes the pools of tools/vstart, and creates the CRUSH rules `kept` and `spare`."""
        for pool in (POOL, LUS_POOL):
            self.delete_pool(pool)
        for rule, ids in (("kept", range(SPARE_OSD)), ("spare", [SPARE_OSD])):
            self.mon("osd crush set-device-class", **{"class": rule}, ids=[str(id_) for id_ in ids])
            self.mon("osd crush rule create-replicated", name=rule, root="default", type="osd", **{"class": rule})

    def delete_pool(self, name: str) -> None:
        self.mon("osd pool rm", pool=name, pool2=name, yes_i_really_really_mean_it=True)

    def create_pool(self, name: str) -> None:
        if name == DATA_POOL:
            self.mon("osd erasure-code-profile set", name=name, profile=["k=2", "m=1", "crush-failure-domain=osd"])
            self.mon("osd pool create", pool=name, pg_num=PGS, pool_type="erasure", erasure_code_profile=name)
            self.mon("osd pool set", pool=name, var="allow_ec_overwrites", val="true")
        else:
            self.mon("osd pool create", pool=name, pg_num=PGS, pool_type="replicated", rule="spare" if name == LUS_POOL else "kept")
        self.mon("osd pool application enable", pool=name, app="lus" if name == LUS_POOL else "rbd")
        if name == POOL:
            self.cluster.rbd("namespace", "create", NAMESPACE)

    def has_pool(self, name: str) -> bool:
        return any(pool["poolname"] == name for pool in self.mon("osd lspools"))

    def rados(self, *words: str) -> str:
        """`rados` on the pool of LUS."""
        return str(qa.run(["rados", "-p", LUS_POOL, *words], env=self.cluster.env).stdout)

    def destroy_osd(self) -> None:
        """Destroys the OSD with the only copy of LUS's pool, provisions an empty one, and creates the lost PGs again."""
        name = f"osd.{SPARE_OSD}"
        (pool,) = (pool for pool in self.mon("osd dump")["pools"] if pool["pool_name"] == LUS_POOL)
        pgs = [f"{pool['pool']}.{number:x}" for number in range(pool["pg_num"])]
        qa.require(all(self.mon("pg map", pgid=pg)["acting"] == [SPARE_OSD] for pg in pgs), f"{LUS_POOL} has a copy outside {name}")
        procs.stop([self.made.process(name)], WAIT_S, signal.SIGKILL)
        self.mon("osd down", ids=[str(SPARE_OSD)])
        self.mon("osd destroy-actual", id=SPARE_OSD, yes_i_really_mean_it=True)
        data, uuid = self.cluster.dir / name, (self.cluster.dir / name / "fsid").read_text().strip()
        shutil.rmtree(data)
        data.mkdir()
        self.mon("osd new", uuid=uuid, id=SPARE_OSD)
        self.ceph("auth", "get-or-create", name, "mon", "allow profile osd", "mgr", "allow profile osd", "osd", "allow *", "-o", data / "keyring")
        qa.run(["ceph-osd", "--mkfs", "-i", SPARE_OSD, "-c", self.made.conf, "--osd-uuid", uuid, "--no-mon-config"], env=procs.clean_environment())
        self.made.process(name).start(self.made.argv(name))
        qa.await_true(f"the new {name} is up", lambda: self.mon("osd dump")["osds"][SPARE_OSD]["up"], WAIT_S, pause=0.5)
        # A recreated PG with a single OSD can stay `laggy` for ever.
        for setting, value in (("crush_rule", "kept"), ("size", "2")):
            self.mon("osd pool set", pool=LUS_POOL, var=setting, val=value)
        time.sleep(LOST_S)
        for pg in pgs:
            self.mon("osd force-create-pg", pgid=pg, yes_i_really_mean_it=True)
        # This waits for all PGs of the pool.
        self.rados("ls")

    def portals(self) -> dict[str, str]:
        """The iSCSI portals by name."""
        return {f"lus.{id_}": self.made.portal(f"lus.{id_}") for id_ in IDS} | {"the floating portal": f"{self.floating}:3260"}

    def nvme_portals(self) -> dict[str, str]:
        return {f"lus.{id_}": self.made.nvme_portal(f"lus.{id_}") for id_ in IDS}

    def has_portal(self, portal: str) -> bool:
        return portal.rpartition(".")[0] == self.floating.rpartition(".")[0]

    def start_daemons(self) -> None:
        """Starts those that do not run, with the keyrings that they have."""
        procs.raise_file_limit()
        for name in self.made.lusd_names():
            if not self.made.process(name).pid():
                preload = ["env", f"LD_PRELOAD={qa.preloaded('hang_map')}", f"QA_HANG_FILE={self._hang_file(name)}"] if self._can_hang else []
                self.made.process(name).start([*preload, *self.made.lusd_argv(name, self.programs / "lusd")])

    def allow_hangs(self) -> None:
        """Prepares the daemons that start from now on for `hang_map_reads`."""
        self._can_hang = True

    def hang_map_reads(self) -> None:
        """Until a daemon restarts, its control client gets no answer to any read of the map."""
        files = [self._hang_file(name) for name in self.made.lusd_names()]
        for file in files:
            file.touch()
        qa.await_true("the daemons' reads hang", lambda: not any(file.exists() for file in files), WAIT_S)

    def _hang_file(self, name: str) -> pathlib.Path:
        return pathlib.Path(self.cluster.dir, "run", f"{name}.hang")

    def stop_daemons(self) -> None:
        killed = procs.stop([self.made.process(name) for name in self.made.lusd_names()], WAIT_S)
        qa.require(not killed, f"{', '.join(killed)} did not end on SIGTERM")

    def kill(self) -> None:
        self.made.disconnect()
        super().kill()

    def revive(self) -> None:
        """Starts Ceph after `kill`. tools/vstart would also change the pools."""
        for name in self.made.names():
            if not name.startswith("lus."):
                self.made.process(name).start(self.made.argv(name))
        self.rados("ls")


@contextlib.contextmanager
def started(drill: str, name: str, folder: pathlib.Path, programs: pathlib.Path | None) -> Iterator[Site]:
    """A new site, which is destroyed after the block."""
    with clusters.Cluster.private(f"{drill}-{name}", lusds=0, osds=OSDS, hosts=True, options=OPTIONS + SECURE) as cluster:
        site = Site(name, cluster, folder, programs)
        try:
            site.clear()
            yield site
        finally:
            site.made.disconnect()


def each(function: Callable[[Item], object], items: Iterable[Item]) -> None:
    """Calls a function for all items at once. Most commands spend their time waiting for Ceph."""
    threads = concurrent.futures.ThreadPoolExecutor(8)
    try:
        list(threads.map(function, items))
    finally:
        # After SIGTERM, the clusters must be destroyed at once.
        threads.shutdown(wait=False, cancel_futures=True)
