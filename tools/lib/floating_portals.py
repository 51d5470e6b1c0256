"""The floating portals of `tools/vstart up --hosts --portals K`. The key `floating` of vstart.json lists the addresses that vstart has added."""

import json
import subprocess
import time
from typing import Any

import network
import procs
from cluster import START_SECONDS, Cluster
from ui import Failure, progress

PORT = 3260


def require_possible(cluster: Cluster, count: int | None, hosts: bool, lusds: int | None) -> None:
    """Rejects --portals, before anything is created, if no daemon could hold the portals."""
    if not count:
        return
    state = cluster.state or {}
    if not (hosts or state.get("hosts")):
        raise Failure("floating portals need a network namespace for each daemon", "add --hosts, or leave out --portals")
    if not (lusds or state.get("lusds", lusds is None)):
        raise Failure("floating portals need a daemon", "give --lusds 1 or more, or leave out --portals")


def ensure(cluster: Cluster, count: int | None) -> None:
    """Adds portals until there are `count`, and waits until the new ones are active. If the cluster's subnet has changed, its portals are replaced."""
    state = _state(cluster)
    added = state.get("floating", [])
    wanted = [network.floating(state["hosts"], index) for index in range(max(count or 0, len(added)))]
    if wanted == added:
        return
    for address in added:
        if address not in wanted:
            _lus(cluster, "portal", "rm", address, "--if-exists", "--yes-i-really-mean-it")
    new = [address for address in wanted if address not in added]
    for address in new:
        _lus(cluster, "portal", "add", f"{address}/{network.PREFIX[4]}")
    state["floating"] = wanted
    cluster.save()
    _wait_active(cluster, new)


def exports(cluster: Cluster) -> dict[str, str]:
    """The variables that `tools/vstart env` adds for floating portals."""
    return {"LUS_FLOATING_PORTALS": " ".join(f"{address}:{PORT}" for address in _state(cluster).get("floating", []))}


def _state(cluster: Cluster) -> dict[str, Any]:
    cluster.require()
    return cluster.state or {}


def _wait_active(cluster: Cluster, addresses: list[str]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while True:
        listed = json.loads(_lus(cluster, "portal", "ls", "-f", "json"))
        holders = {portal["address"]: portal["holder"] for portal in listed if portal["state"] == "active"}
        waiting = [address for address in addresses if address not in holders]
        if not waiting:
            break
        if time.monotonic() > deadline:
            raise Failure(f"floating portals not active after {START_SECONDS} s: {' '.join(waiting)}", "see `lus health detail`")
        time.sleep(0.2)
    for address in addresses:
        progress("portal", f"{address}:{PORT} is active on lus.{holders[address]}")


def _lus(cluster: Cluster, *words: str) -> str:
    lus = cluster.bin_dir() / "lus"
    argv = [str(lus), "-c", str(cluster.conf), "-n", "client.admin", "-k", str(cluster.keyring), *words]
    try:
        done = subprocess.run(argv, env=procs.clean_environment(), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=START_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        raise Failure(f"`lus {' '.join(words)}` takes longer than {START_SECONDS} s") from None
    if done.returncode != 0:
        raise Failure(f"`lus {' '.join(words)}`: {done.stderr.strip()}")
    return done.stdout
