"""Takes pools with `allow_ec_optimizations` through backfills, a failure and changes of the primary, and compares each epoch with lusd-rados.

No tool prints the shard that a request must name, so each PG's primary OSD is asked for its own."""

import collections
import contextlib
import json
import pathlib
import signal
import sys
from collections.abc import Callable, Iterator

import rados

import clusters
import qa
from placement import programs, thrashing
from placement.thrashing import PATIENCE_S, Dump, Monitor

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import cluster as vstart  # noqa: E402

OSDS, PGS, OBJECTS = 4, 4, 48
# LATE gets the flag during a backfill.
EARLY, LATE = "early", thrashing.POOL
# The data shards of each pool. With only three shards, the order of pg_temp would be its own inverse.
DATA_SHARDS = {EARLY: 2, LATE: 3}
# With a short PG log, a new OSD needs backfill.
OPTIONS = ("osd_min_pg_log_entries=2", "osd_max_pg_log_entries=2", "osd_pg_log_trim_min=1", "osd_op_queue=wpq", "osd_recovery_sleep_hdd=0")


class Pools:
    """`shards` has an epoch and a PG with its shard, such as `2.1s3`, for each answer of a primary OSD."""

    def __init__(self, cluster: clusters.Cluster, monitor: Monitor) -> None:
        self._cluster, self._monitor = cluster, monitor
        self.ids: dict[str, int] = {}
        self.shards: set[tuple[int, str]] = set()

    def create(self) -> None:
        monitor = self._monitor
        monitor.delete_pool("rbd")
        monitor.raw("osd set-require-min-compat-client", version="luminous", yes_i_really_mean_it=True)
        for name, data in DATA_SHARDS.items():
            monitor.raw("osd erasure-code-profile set", name=name, profile=[f"k={data}", f"m={OSDS - data}", "crush-failure-domain=osd"])
            self.ids[name] = monitor.create_pool(name, PGS, pool_type="erasure", erasure_code_profile=name)
            monitor.set_pool(name, "allow_ec_overwrites", "true")
        monitor.set_pool(EARLY, "allow_ec_optimizations", "true")
        self._write()
        self._observe("clean")

    def backfill(self) -> None:
        monitor = self._monitor
        monitor.raw("osd set", key="nobackfill")
        for pool in self.ids.values():
            up = monitor.json("pg map", pgid=f"{pool}.0")["up"]
            monitor.raw("osd pg-upmap", pgid=f"{pool}.0", id=[*up[1:], up[0]])
        monitor.await_map("both pools have a pg_temp", lambda dump: {f"{pool}.0" for pool in self.ids.values()} <= {it["pgid"] for it in dump["pg_temp"]})
        self._observe()
        monitor.set_pool(LATE, "allow_ec_optimizations", "true")
        self._observe()
        monitor.raw("osd unset", key="nobackfill")
        self._observe("clean")

    def lose_shard_0(self) -> None:
        osd = self._up()[0]
        with self._killed(osd):
            self._observe()
            self._write()
            self._monitor.raw("osd out", ids=[str(osd)])
            self._observe()
            self._monitor.raw("osd set", key="nobackfill")
        self._monitor.raw("osd in", ids=[str(osd)])
        self._observe()
        self._monitor.raw("osd unset", key="nobackfill")
        self._observe("clean")

    def change_primaries(self) -> None:
        """CRUSH's primary becomes each shard in turn."""
        osds = self._up()[:-1]
        for osd in osds:
            self._monitor.raw("osd primary-affinity", id=osd, weight=0.0)
            self._observe()
        for osd in osds:
            self._monitor.raw("osd primary-affinity", id=osd, weight=1.0)
        self._observe("clean")

    def _up(self) -> list[int]:
        return list(self._monitor.json("pg map", pgid=f"{self.ids[EARLY]}.1")["up"])

    @contextlib.contextmanager
    def _killed(self, osd: int) -> Iterator[None]:
        made = vstart.Cluster(self._cluster.dir)
        process = made.process(f"osd.{osd}")
        qa.require(process.send(signal.SIGKILL), f"osd.{osd} does not run")
        self._monitor.await_map(f"osd.{osd} is down", lambda dump: not dump["osds"][osd]["up"])
        yield
        process.start(made.argv(process.name))
        self._monitor.await_map(f"osd.{osd} is up", lambda dump: dump["osds"][osd]["up"])

    def _write(self) -> None:
        for name in self.ids:
            with self._monitor.connection.open_ioctx(name) as pool:
                for number in range(OBJECTS):
                    pool.write_full(str(number), bytes(4096))

    def _observe(self, state: str = "active") -> None:
        """Records the primaries' answers until each PG has this state in the current epoch."""
        connection, epoch = self._monitor.connection, self._monitor.json("osd stat")["epoch"]

        def has_state(pg: str) -> bool:
            connection.wait_for_latest_osdmap()
            status, output, _ = connection.pg_command(pg, json.dumps({"prefix": "query", "pgid": pg, "format": "json"}), b"")
            if status:
                return False
            answer = json.loads(output)
            self.shards.add((answer["epoch"], answer["info"]["pgid"]))
            return bool(answer["epoch"] >= epoch and state in answer["state"].split("+"))

        pgs = [f"{pool}.{seed:x}" for pool in self.ids.values() for seed in range(PGS)]
        qa.await_true(f"all PGs are {state}", lambda: all(map(has_state, pgs)), PATIENCE_S, pause=0.5)


def _require_coverage(dumps: list[Dump], placements: list[list[programs.Pg]], shards: set[tuple[int, str]]) -> None:
    counts: collections.Counter[str] = collections.Counter()
    plain: set[str] = set()
    for dump, pgs in zip(dumps, placements, strict=True):
        optimized = {pool["pool"] for pool in dump["pools"] if "ec_optimizations" in pool["flags_names"]}
        entries = {entry["pgid"]: str(entry["osds"]).replace(" ", "") for entry in dump["pg_temp"]}
        for pg in pgs:
            if (name := f"{pg.pool}.{pg.seed}") in entries and pg.pool in optimized:
                is_reordered = entries[name] != pg.acting and sorted(json.loads(entries[name])) == sorted(json.loads(pg.acting))
                cases = {
                    "for a backfill": pg.acting != pg.up,
                    "only for another primary": pg.acting == pg.up and pg.acting_primary != pg.up_primary,
                    "from before the flag": name in plain,
                    "with a parity shard as primary": any((dump["epoch"], f"{name}s{shard}") in shards for shard in range(1, OSDS)),
                }
                counts.update({case: int(is_reordered and applies) for case, applies in cases.items()})
        plain = {name for name in entries if int(name.partition(".")[0]) not in optimized}
    found = f"reordered pg_temp entries: {', '.join(f'{count} {case}' for case, count in counts.items()) or 'none'}"
    qa.require(counts and all(counts.values()), f"the run lacks a kind of {found}")
    qa.say(found)


def run(example: pathlib.Path, store: pathlib.Path | None) -> None:
    """With `store`, also saves the run as data for the Rust tests."""
    folder = qa.scratch("placement-optimized")
    with clusters.Cluster.private("placement", 0, osds=OSDS, options=OPTIONS) as cluster:
        with rados.Rados(conffile=cluster.env["CEPH_CONF"], conf={"rados_osd_op_timeout": str(PATIENCE_S)}) as connection:
            monitor = Monitor(connection)
            pools = Pools(cluster, monitor)
            steps: dict[str, Callable[[], None]] = {
                "creating the pools": pools.create,
                "backfilling, and setting the flag meanwhile": pools.backfill,
                "killing and restarting an OSD": pools.lose_shard_0,
                "changing primary affinities": pools.change_primaries,
            }
            for name, step in steps.items():
                qa.say(name)
                step()
            history = thrashing.History(monitor, folder)
        history.add_increments(cluster)

    _require_coverage(history.dumps, history.placements, pools.shards)
    history.compare(example, pools.ids[LATE])
    for epoch, shard in sorted(pools.shards):
        ours = qa.run([example, "shards", history.full[epoch], shard.partition(".")[0]]).stdout.split()
        qa.require(shard in ours, f"in epoch {epoch}, {shard} answered as the primary, but lusd-rados has {' '.join(ours)}")
    qa.say(f"{len(pools.shards)} answers of primary OSDs name the same shard")
    if store:
        history.store(store)
        (store / "shards.txt").write_text("".join(f"{epoch} {shard}\n" for epoch, shard in sorted(pools.shards)))
