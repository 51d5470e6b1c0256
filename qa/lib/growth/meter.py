"""Measures the figures of report.py on a cluster of tools/vstart."""

import collections
import json
import os
import pathlib
import re
import time
from typing import Any

import asok
import cluster as vstart
import clusters
import qa
from bench import crowd
from growth.report import SURVIVOR
from growth.verdicts import Sample

OMAP_PAGE = 1000
BLOCKLIST, SNAPSHOTS, OTHER = (f"OSD epochs for {cause}" for cause in ("the blocklist", "snapshots", "other reasons"))


def cause_of_epoch(before: dict[str, Any], after: dict[str, Any]) -> str:
    """Compares the `osd dump` of two consecutive epochs. An epoch with several changes counts once."""

    def snapshot_ids(dump: dict[str, Any]) -> list[int]:
        return [pool["snap_seq"] for pool in dump["pools"]]

    if before["blocklist"] != after["blocklist"]:
        return BLOCKLIST
    if snapshot_ids(before) != snapshot_ids(after) or after["new_removed_snaps"] or after["new_purged_snaps"]:
        return SNAPSHOTS
    return OTHER


class Meter:
    """`events` is shared with the parts that cause them. The meter adds those that only the cluster knows."""

    def __init__(self, cluster: clusters.Cluster, events: collections.Counter[str]) -> None:
        self._cluster, self._made, self._events = cluster, vstart.Cluster(cluster.dir), events
        self._daemons = cluster.daemons()
        self._osdmap = self._command("osd dump")
        self._epochs = dict.fromkeys((BLOCKLIST, SNAPSHOTS, OTHER), 0)
        self._failovers_until = 0
        self._begun = time.monotonic()

    def close(self) -> None:
        self._made.disconnect()

    def sample(self) -> Sample:
        values, instances = dict[str, int](), dict[str, int]()
        for daemon in self._daemons:
            instances[daemon.id] = self._ask(daemon, "status")["up_from"]
            values |= {f"{daemon.name} {name}": value for name, value in self._of_daemon(daemon).items()}
        values |= self._of_pool() | self._of_osdmap()
        return Sample(round(time.monotonic() - self._begun, 1), dict(self._events), values, instances)

    def count_failovers(self) -> None:
        """Counts the failovers of disks since the last call."""
        for event in self._cluster.lus_json("events", "100", "--kind", "failover"):
            if event["epoch"] > self._failovers_until and event["lu_id"]:
                self._events["failover"] += 1
                self._events["failover to the survivor"] += f" to lus.{SURVIVOR}:" in event["reason"]
        self._failovers_until = self._cluster.lus_json("dump")["epoch"]

    def _command(self, prefix: str, **arguments: object) -> Any:
        return self._made.command(self._made.rados(), prefix, **arguments)

    def _ask(self, daemon: clusters.Lusd, command: str) -> Any:
        answer = asok.ask(self._cluster.dir / "run" / f"ceph-client.{daemon.name}.asok", command)
        qa.require(answer, f"{daemon.name} does not answer `{command}`")
        return answer

    def _of_daemon(self, daemon: clusters.Lusd) -> dict[str, int]:
        pid = daemon.pid
        helpers = _children(pid)
        return {
            "heap": self._ask(daemon, "perf dump")["lus"]["heap_bytes"],
            "anonymous memory": crowd.anonymous(pid),
            "resident memory": crowd.resident(pid),
            "threads": len(os.listdir(f"/proc/{pid}/task")),
            "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
            "helper's anonymous memory": sum(map(crowd.anonymous, helpers)),
            "helper's descriptors": sum(len(os.listdir(f"/proc/{helper}/fd")) for helper in helpers),
        }

    def _of_pool(self) -> dict[str, int]:
        """Reads every object. Ceph's own statistics count omap data only at a deep scrub."""
        import rados  # Debian's python3-rados, which the tests of this module do not need

        keys, sizes, objects = collections.Counter[str](), collections.Counter[str](), 0
        # Not in the report. They show which keys have leaked, when the cluster is long gone.
        kinds = collections.Counter[str]()
        with self._made.rados().open_ioctx(".lus") as pool:
            pool.set_namespace(rados.LIBRADOS_ALL_NSPACES)
            for namespace, name in [(listed.nspace, listed.key) for listed in pool.list_objects()]:
                pool.set_namespace(namespace)
                try:
                    size = pool.stat(name)[0] + sum(len(key) + len(value or b"") for key, value in pool.get_xattrs(name))
                    omap = _omap_sizes(pool, name)
                except rados.ObjectNotFound:
                    continue
                objects += 1
                sizes[_part(name, "")] += size
                for key, size in omap.items():
                    keys[_part(name, key)] += 1
                    sizes[_part(name, key)] += size
                    kinds[f"keys of {name}: {re.split('[./]', key.removeprefix('nvme.'))[0]}"] += 1
        return {
            **kinds,
            ".lus bytes": sizes.total(),
            ".lus objects": objects,
            ".lus omap keys": keys.total(),
            **{f".lus keys of {part}": keys[part] for part in ("increments", "archived events")},
            **{f".lus bytes of {part}": sizes[part] for part in ("increments", "archived events", "restrictions", "secrets")},
            ".lus other keys": keys["other"],
            ".lus other bytes": sizes["other"],
        }

    def _of_osdmap(self) -> dict[str, int]:
        newest = self._command("osd dump")
        while self._osdmap["epoch"] < newest["epoch"]:
            dump = self._command("osd dump", epoch=self._osdmap["epoch"] + 1)
            self._epochs[cause_of_epoch(self._osdmap, dump)] += 1
            # Schedules take snapshots too, so the removals are counted here.
            self._events["snapshot"] += sum(ids["length"] for pool in dump["new_removed_snaps"] for ids in pool["snaps"])
            self._osdmap = dump
        status, encoded, why = self._made.rados().mon_command(json.dumps({"prefix": "osd getmap"}), b"")
        qa.require(status == 0, f"`ceph osd getmap`: {why}")
        lasting = sum(int(until[:4]) > time.gmtime().tm_year + 1 for until in newest["blocklist"].values())
        brief = len(newest["blocklist"]) - lasting
        return {"blocklist, lasting entries": lasting, "blocklist, brief entries": brief, "OSD map bytes": len(encoded), **self._epochs}


def _children(pid: int) -> list[int]:
    """A daemon's only child is its portal helper."""
    listed = qa.run(["ps", "-o", "pid=", "--ppid", pid], check=False).stdout.split()
    return [int(child) for child in listed if pathlib.Path(f"/proc/{child}/exe").exists()]


def _part(name: str, key: str) -> str:
    if name == "lus_map" and key.startswith("inc."):
        return "increments"
    return {"lus_events": "archived events", "lus_restrictions": "restrictions", "lus_secrets": "secrets"}.get(name, "other")


def _omap_sizes(pool: Any, name: str) -> dict[str, int]:
    import rados

    sizes: dict[str, int] = {}
    while True:
        with rados.ReadOpCtx() as operation:
            entries, _ = pool.get_omap_vals(operation, next(reversed(sizes), ""), "", OMAP_PAGE)
            pool.operate_read_op(operation, name)
            page = {key: len(key) + len(value or b"") for key, value in entries}
        if not page:
            return sizes
        sizes |= page
