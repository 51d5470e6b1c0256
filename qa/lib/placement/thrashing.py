"""Takes a real cluster through every kind of map change, and compares each epoch with lusd-rados."""

import json
import pathlib
import signal
import struct
import sys
from collections.abc import Callable
from typing import Any

import rados

import clusters
import qa
from placement import programs
from placement.random_maps import REEF

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import cluster as vstart  # noqa: E402

PATIENCE_S = 240
POOL = "thrash"
# Names around the hash's block size of 12 bytes, with and without a namespace.
OBJECTS = [
    *(("", "abcdefghijklmnopqrstuvwxyz"[:length]) for length in range(1, 26)),
    *(("namespace-of-a-tenant"[:length], f"rbd_data.10226b8b4567.{length:016x}") for length in range(14)),
    ("größe", "€ and a space"),
]
Dump = dict[str, Any]


class Monitor:
    """Sends commands over one connection, because starting `ceph` for each would take most of the check's time."""

    def __init__(self, connection: rados.Rados) -> None:
        self.connection = connection

    def raw(self, prefix: str, **arguments: object) -> bytes:
        status, output, text = self.connection.mon_command(json.dumps({"prefix": prefix, **arguments}), b"", timeout=PATIENCE_S)
        qa.require(status == 0, f"ceph {prefix} {arguments}: {text}")
        return output

    def json(self, prefix: str, **arguments: object) -> Any:
        return json.loads(self.raw(prefix, format="json", **arguments))

    def await_map(self, subject: str, condition: Callable[[Dump], bool]) -> None:
        qa.await_true(subject, lambda: condition(self.json("osd dump")), PATIENCE_S, pause=0.5)

    def create_pool(self, name: str, pg_num: int, **arguments: object) -> int:
        self.raw("osd pool create", pool=name, pg_num=pg_num, pgp_num=pg_num, autoscale_mode="off", **arguments)
        return _pool(self.json("osd dump"), name)["pool"]

    def set_pool(self, name: str, key: str, value: object) -> None:
        self.raw("osd pool set", pool=name, var=key, val=str(value))

    def delete_pool(self, name: str) -> None:
        self.raw("osd pool delete", pool=name, pool2=name, yes_i_really_really_mean_it=True)


def _pool(dump: Dump, name: str) -> Dump:
    return next(pool for pool in dump["pools"] if pool["pool_name"] == name)


def _change_pg_count(monitor: Monitor) -> None:
    def resize(count: int) -> None:
        monitor.set_pool(POOL, "pg_num", count)
        monitor.await_map(f"{count} PGs", lambda dump: _pool(dump, POOL)["pg_num"] == _pool(dump, POOL)["pg_placement_num"] == count)

    monitor.raw("config set", who="mgr", name="target_max_misplaced_ratio", value="1")
    resize(7)
    resize(6)


def _restart_osd(monitor: Monitor, cluster: clusters.Cluster) -> None:
    qa.require(vstart.Cluster(cluster.dir).process("osd.1").send(signal.SIGKILL), "osd.1 does not run")
    monitor.await_map("osd.1 is down", lambda dump: not dump["osds"][1]["up"])
    monitor.raw("osd out", ids=["1"])
    cluster.vstart("up", "--no-build")
    monitor.raw("osd in", ids=["1"])


def _change_osds(monitor: Monitor) -> None:
    for command in ("osd reweight", "osd primary-affinity"):
        for weight in (0.3, 1.0):
            monitor.raw(command, id=0, weight=weight)
    monitor.raw("osd setmaxosd", newmax=8)
    spare = monitor.json("osd new", uuid="5e0f7c1a-0000-4000-8000-000000000003")["osdid"]
    monitor.raw("osd primary-affinity", id=spare, weight=0.5)
    monitor.raw("osd in", ids=[str(spare)])
    monitor.raw("osd rm", ids=[str(spare)])
    monitor.raw("osd setmaxosd", newmax=3)


def _change_exceptions(monitor: Monitor, pool: int, release: int) -> None:
    def up(pg: str) -> list[int]:
        """The PG's two OSDs, and then the third one."""
        osds = monitor.json("pg map", pgid=pg)["up"]
        return [*osds, *({0, 1, 2} - set(osds))]

    monitor.raw("osd set-require-min-compat-client", version="reef" if release >= REEF else "luminous", yes_i_really_mean_it=True)
    whole, items, temporary, primary = (f"{pool}.{seed}" for seed in range(4))
    monitor.raw("osd pg-upmap", pgid=whole, id=up(whole)[:0:-1])
    monitor.raw("osd pg-upmap-items", pgid=items, id=up(items)[::2])
    monitor.raw("osd pg-temp", pgid=temporary, id=up(temporary)[1::-1])
    monitor.raw("osd primary-temp", pgid=primary, id=up(primary)[1])
    if release < REEF:
        monitor.raw("osd primary-temp", pgid=primary, id=-1)
    else:
        monitor.raw("osd rm-primary-temp", pgid=primary)
        monitor.raw("osd pg-upmap-primary", pgid=primary, id=up(primary)[1])
        monitor.raw("osd rm-pg-upmap-primary", pgid=primary)
    monitor.raw("osd rm-pg-upmap", pgid=whole)
    monitor.raw("osd rm-pg-upmap-items", pgid=items)


def _change_crush(monitor: Monitor) -> None:
    monitor.raw("osd crush reweight", name="osd.2", weight=0.05)
    monitor.raw("osd crush weight-set create-compat")
    monitor.raw("osd crush weight-set reweight-compat", item="osd.0", weight=[0.2])
    monitor.raw("osd crush rm-device-class", ids=["0", "1"])
    monitor.raw("osd crush set-device-class", ids=["0", "1"], **{"class": "fast"})
    monitor.raw("osd crush rule create-replicated", name="fast", root="default", type="osd", **{"class": "fast"})
    monitor.set_pool(POOL, "crush_rule", "fast")


def _change_pools(monitor: Monitor) -> None:
    monitor.raw("osd erasure-code-profile set", name="small", profile=["k=2", "m=1", "crush-failure-domain=osd"])
    monitor.create_pool("coded", 1, pool_type="erasure", erasure_code_profile="small")
    monitor.create_pool("cache", 1)
    monitor.raw("osd tier add", pool=POOL, tierpool="cache")
    monitor.raw("osd tier remove", pool=POOL, tierpool="cache")
    monitor.raw("osd pool mksnap", pool="cache", snap="snapshot")
    with monitor.connection.open_ioctx(POOL) as pool:
        pool.remove_self_managed_snap(pool.create_self_managed_snap())
    monitor.delete_pool("cache")
    monitor.delete_pool("coded")
    monitor.raw("osd crush rule rm", name="coded")
    monitor.raw("osd erasure-code-profile rm", name="small")
    monitor.raw("osd pause")
    monitor.raw("osd unpause")


def _unsupported(pool: Dump) -> str | None:
    return "Tier" if pool["tiers"] or pool["tier_of"] >= 0 else None


def _expected(dump: Dump, pgs: list[programs.Pg]) -> list[str]:
    vectors = {osd["osd"]: osd["public_addrs"]["addrvec"] for osd in dump["osds"] if osd["up"]}
    addresses = {osd: f"{each['addr']}/{each['nonce']}" for osd, vector in vectors.items() for each in vector if each["type"] == "v2"}
    pools = {pool["pool"]: _unsupported(pool) for pool in dump["pools"]}
    return programs.describe(dump["epoch"], dump["fsid"], "pauserd" in dump["flags"], addresses, pools, pgs)


def _require_coverage(dumps: list[Dump], release: int) -> None:
    """Fails if the run lacks a kind of change, for example because the monitor dropped an entry at once."""
    tables = ("osds", "pools", "pg_temp", "primary_temp", "pg_upmap", "pg_upmap_items", *(["pg_upmap_primaries"] if release >= REEF else []))
    histories: dict[str, list[float]] = {
        **{key: [len(dump[key]) for dump in dumps] for key in tables},
        **{key: [sum(osd[key] for osd in dump["osds"]) for dump in dumps] for key in ("up", "in", "weight", "primary_affinity")},
        "max_osd": [dump["max_osd"] for dump in dumps],
        "pause": ["pauserd" in dump["flags"] for dump in dumps],
        "pg_num": [sum(pool["pg_num"] for pool in dump["pools"] if pool["pool_name"] == POOL) for dump in dumps],
    }
    for name, values in histories.items():
        steps = [after - before for before, after in zip(values, values[1:], strict=False)]
        qa.require(min(steps) < 0 < max(steps), f"'{name}' did not both rise and fall in any increment")


def _increments(cluster: clusters.Cluster, folder: pathlib.Path, epochs: range) -> dict[int, pathlib.Path]:
    """Stops the cluster and copies the increments out of the monitor's store. No command returns them."""
    cluster.vstart("down")
    (store,) = cluster.dir.glob("**/store.db")
    paths = {epoch: folder / f"increment.{epoch}" for epoch in epochs}
    for epoch, path in paths.items():
        qa.run(["ceph-kvstore-tool", "rocksdb", store, "get", "osdmap", epoch, "out", path], env=cluster.env)
    return paths


def _locations(monitor: Monitor) -> list[tuple[str, str, str]]:
    """Each object's namespace and name, and its hash and PG as `placement locate` prints them."""
    answers = [monitor.json("osd map", pool=POOL, object=name, **({"nspace": namespace} if namespace else {})) for namespace, name in OBJECTS]
    return [(*names, f"{answer['raw_pgid'].partition('.')[2]} {answer['pgid']}") for names, answer in zip(OBJECTS, answers, strict=True)]


class History:
    """Every epoch of a cluster, with Ceph's own results."""

    def __init__(self, monitor: Monitor, folder: pathlib.Path) -> None:
        self._tools, self._folder = programs.CephTools(), folder
        self._locations = _locations(monitor)
        self._epochs = range(1, monitor.json("osd dump")["epoch"] + 1)
        self._increments: dict[int, pathlib.Path] = {}
        self.dumps: list[Dump] = [monitor.json("osd dump", epoch=epoch) for epoch in self._epochs]
        self.full = {epoch: folder / f"full.{epoch}" for epoch in self._epochs}
        for epoch, path in self.full.items():
            path.write_bytes(monitor.raw("osd getmap", epoch=epoch))
        qa.say(f"comparing {len(self._epochs)} epochs of Ceph {self._tools.version}")
        self.placements = [programs.Pg.all_in(self._tools.run("osdmaptool", path, "--test-map-pgs-dump-all")) for path in self.full.values()]
        self._descriptions = list(map(_expected, self.dumps, self.placements))

    def add_increments(self, cluster: clusters.Cluster) -> None:
        """Stops the cluster."""
        self._increments = _increments(cluster, self._folder, self._epochs[1:])

    def compare(self, example: pathlib.Path, pool: int) -> None:
        """`pool` is the ID of POOL."""
        steps = (path for epoch, increment in self._increments.items() for path in (increment, self.full[epoch]))
        qa.say(qa.run([example, "replay", self.full[1], *steps]).stdout.strip())
        for description, path in zip(self._descriptions, self.full.values(), strict=True):
            programs.require_equal(str(path), description, example, "show", path)
        last = self.full[self._epochs[-1]]
        for namespace, name, location in self._locations:
            programs.require_equal(f"object {name!r} in namespace {namespace!r}", [location], example, "locate", last, pool, namespace, name)

    def store(self, folder: pathlib.Path) -> None:
        """Writes the files that lusd/rados/tests/placement/stored.rs reads."""
        folder.mkdir(parents=True, exist_ok=True)
        maps = [self.full[1], *self._increments.values(), self.full[self._epochs[-1]]]
        (folder / "maps").write_bytes(b"".join(struct.pack("<I", path.stat().st_size) + path.read_bytes() for path in maps))
        epochs = []
        for before, after in zip([[], *self._descriptions], self._descriptions, strict=False):
            epochs.append("".join([*(f"-{line}\n" for line in before if line not in after), *(f"+{line}\n" for line in after if line not in before)]))
        (folder / "epochs.txt").write_text("\n".join(epochs))
        (folder / "objects.txt").write_text("".join("\t".join(location) + "\n" for location in self._locations))
        qa.say(f"stored the maps of Ceph {self._tools.version} in {folder}")


def run(example: pathlib.Path, store: pathlib.Path | None) -> None:
    """With `store`, also saves the run as data for the Rust tests."""
    tools, folder = programs.CephTools(), qa.scratch("placement-increments")
    with clusters.Cluster.private("placement", 0, osds=3) as cluster:
        with rados.Rados(conffile=cluster.env["CEPH_CONF"]) as connection:
            monitor = Monitor(connection)
            # This comes first, because `vstart up` restores its pools and the size of every pool.
            qa.say("killing and restarting an OSD")
            _restart_osd(monitor, cluster)
            # Fewer PGs peer faster, and keep the stored results small.
            monitor.delete_pool("rbd")
            pool = monitor.create_pool(POOL, 4)
            monitor.set_pool(POOL, "size", 2)
            changes: dict[str, Callable[[], None]] = {
                "PG counts": lambda: _change_pg_count(monitor),
                "OSDs": lambda: _change_osds(monitor),
                "upmaps and temporary mappings": lambda: _change_exceptions(monitor, pool, tools.release),
                "the CRUSH map": lambda: _change_crush(monitor),
                "pools and flags": lambda: _change_pools(monitor),
            }
            for name, change in changes.items():
                qa.say(f"changing {name}")
                change()
            history = History(monitor, folder)
        history.add_increments(cluster)

    _require_coverage(history.dumps, tools.release)
    history.compare(example, pool)
    if store:
        history.store(store)
