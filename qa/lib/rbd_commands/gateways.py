"""Two daemons, of which one owns all disks, so that one move or kill affects every row of a round."""

import contextlib
import json
import threading
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any

import rados

import clusters
import qa

# This only guards against a hang.
SETTLE_S = 90
POLL_S = 1.0


class SharedQuery:
    """Lets many threads poll one `lus` command. Each gets a result that was requested after its call."""

    def __init__(self, query: Callable[[], Any]) -> None:
        self._query, self._lock = query, threading.Lock()
        self._requested, self._result = 0.0, None

    def __call__(self) -> Any:
        called = time.monotonic()
        with self._lock:
            if self._requested < called:
                time.sleep(max(0.0, self._requested + POLL_S - time.monotonic()))
                self._requested, self._result = time.monotonic(), self._query()
            return self._result


class Gateways:
    def __init__(self, cluster: clusters.Cluster, ceph: rados.Rados) -> None:
        self.cluster, self._ceph = cluster, ceph
        self._owner, self._standby = cluster.daemons()
        self._disks = SharedQuery(lambda: cluster.lus_json("lu", "ls"))
        self.health = SharedQuery(lambda: cluster.lus("health", "detail", check=False).stdout)
        cluster.lus("set", "nomove")

    def configure(self, target: str, luns: dict[int, str]) -> None:
        """Replaces the disks of the last round. Their images stay until the cluster is destroyed."""
        mapped = [{"lun": lun, "disk": name} for lun, name in luns.items()]
        spec = {"disks": list(luns.values()), "targets": [{"name": target, "open": True, "luns": mapped}]}
        qa.run(["lus", "apply", "-i", "-", "--prune", "--yes-i-really-mean-it"], env=self.cluster.env, stdin=json.dumps(spec), timeout=2 * SETTLE_S)

    def exclude_standby(self) -> None:
        """New disks then go to the owner."""
        self.cluster.lus("daemon", "out", self._standby.id)

    def include_standby(self) -> None:
        self.cluster.lus("daemon", "in", self._standby.id)

    def move(self) -> None:
        self.cluster.lus("daemon", "drain", self._owner.id)
        self._owner, self._standby = self._standby, self._owner

    def kill(self) -> None:
        self._owner.kill()
        self._owner, self._standby = self._standby, self._owner

    def fence(self, address: str) -> None:
        status, _, why = self._ceph.mon_command(json.dumps({"prefix": "osd blocklist", "blocklistop": "add", "addr": address}), b"")
        qa.require(status == 0, f"cannot blocklist {address}: {why}")
        # Until the owner has noticed the fence, `lus lu ls` still shows its disks as served.
        qa.await_true("the owner replaces its client", lambda: self._owner.log.read_text().count(f"old={address}"), SETTLE_S, pause=0.3)

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        daemons = clusters.Daemons(self.cluster)
        self._standby.stop()
        self._owner.stop()
        yield
        daemons.start(self._owner.id)
        daemons.start(self._standby.id)

    def move_to_owner(self, name: str) -> None:
        """For a while, automatic placement avoids a daemon that has failed to open the disk."""
        self.cluster.lus("lu", "move", name, self._owner.id)

    def restart_standby(self) -> None:
        """Call this after a kill. It first waits for the failover, or the restarted daemon would keep its disks."""
        qa.await_true("the failover", lambda: all(disk["owner"] != self._standby.id for disk in self._disks()), SETTLE_S)
        clusters.Daemons(self.cluster).start(self._standby.id)

    def require_running(self) -> None:
        for daemon in self._owner, self._standby:
            qa.require(daemon.running(), f"{daemon.name} has ended; see {daemon.log}")

    def await_served(self, names: Collection[str]) -> None:
        def state() -> tuple[str, str] | None:
            return next(((disk["state"], disk["owner"]) for disk in self._disks() if disk["name"] in names), None)

        try:
            qa.await_true("the disk is served", lambda: state() == ("serving", self._owner.id), SETTLE_S)
        except qa.Failed as late:
            raise qa.Failed(f"{late}; it is {state()}\n{self.health()}") from None
