"""The OSDs of the benchmark's cluster: their processes, restarts, and the erasure-coded pools."""

import sys
from collections.abc import Sequence

import clusters
import qa
from bench.rows import OPTIMIZED_EC

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import asok
import cluster as vstart
import procs

# An OSD that tunes its cache holds all images of a run with this much. Debian 12's does not, and keeps 64 MiB of data.
MEMORY = 4 << 30
EC_POOLS = {"rbd-ec": "qa-bench-ec", OPTIMIZED_EC: "qa-bench-ec-opt"}
EC_OSDS = 3  # two data chunks and one parity chunk
_WAIT_S = 180


def names(cluster: clusters.Cluster) -> list[str]:
    return vstart.Cluster(cluster.dir).osd_names()


def pids(cluster: clusters.Cluster) -> list[int]:
    """The pids of the OSDs, all of which must run."""
    made = vstart.Cluster(cluster.dir)
    found = {name: made.process(name).pid() for name in made.osd_names()}
    qa.require(all(found.values()), f"not all OSDs run: {found}")
    return list(found.values())


def raise_memory_target(cluster: clusters.Cluster) -> None:
    for name in names(cluster):
        cluster.ceph("tell", name, "config", "set", "osd_memory_target", str(MEMORY))


def restart(cluster: clusters.Cluster, flags: Sequence[str]) -> None:
    """Restarts all OSDs with further flags, and waits until they are up."""
    made = vstart.Cluster(cluster.dir)
    processes = [made.process(name) for name in made.osd_names()]
    procs.stop(processes, _WAIT_S)
    for number, process in enumerate(processes):
        process.start(["ceph-osd", "-f", "-i", str(number), "-c", made.conf, f"--osd_memory_target={MEMORY}", *flags])

    def are_up() -> bool:
        for process in processes:
            qa.require(process.pid(), f"{process.name} exited: {process.output.read_text()[-300:]}")
        return all(asok.osd_is_up(made.admin_socket(process.name)) for process in processes)

    qa.await_true("the OSDs are up", are_up, _WAIT_S, pause=0.2)


def add_ec_pool(cluster: clusters.Cluster, backend: str) -> None:
    """Creates the backend's erasure-coded pool unless it exists, adding OSDs if necessary, and gives the daemons access to it."""
    pool = EC_POOLS[backend]
    if pool in cluster.ceph("osd", "pool", "ls"):
        return
    if len(names(cluster)) < EC_OSDS:
        qa.say(f"growing the cluster to {EC_OSDS} OSDs")
        # The new OSDs recover the removal of each earlier object. With Ceph's pause of 0.1 s for each, that exceeds _WAIT_S.
        qa.run(["ceph", "config", "set", "osd", "osd_recovery_sleep_hdd", "0"], env=cluster.env)
        cluster.vstart("up", "--no-build", "--osds", EC_OSDS)
        raise_memory_target(cluster)
    for command in (
        f"erasure-code-profile set {pool} k=2 m=1 crush-failure-domain=osd",
        f"pool create {pool} 32 32 erasure {pool}",
        f"pool set {pool} allow_ec_overwrites true",
        *([f"pool set {pool} allow_ec_optimizations true"] if backend == OPTIMIZED_EC else []),
        f"pool application enable {pool} rbd",
    ):
        qa.run(["ceph", "osd", *command.split()], env=cluster.env)
    for daemon in cluster.daemons():
        daemon.stop()
        cluster.lus("daemon", "auth", daemon.id, "--pool", pool, "-o", cluster.dir / daemon.name / "keyring")
        daemon.start()

    def is_clean() -> bool:
        return {state["state_name"] for state in cluster.ceph("status")["pgmap"]["pgs_by_state"]} == {"active+clean"}

    qa.await_true("all placement groups are active+clean", is_clean, _WAIT_S, pause=1)
