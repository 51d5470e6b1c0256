"""Finds out when Ceph serves, independently of LUS."""

import threading
import time

from stretch.deployment import POOLS, Deployment


class Probe(threading.Thread):
    """Writes to every placement group in turn. `completions` has the time at which each round ended."""

    def __init__(self, cluster: Deployment) -> None:
        super().__init__(daemon=True)
        self.completions: list[float] = []
        self._pools = {pool: cluster.rados.open_ioctx(pool) for pool in POOLS}
        objects = [(pool, f"probe{number}") for pool in POOLS for number in range(24)]
        self._objects = {cluster.command("osd map", pool=pool, object=name)["pgid"]: (pool, name) for pool, name in objects}

    def run(self) -> None:
        while True:
            for write in [self._pools[pool].aio_write_full(name, b"probe") for pool, name in self._objects.values()]:
                write.wait_for_complete()
            self.completions.append(time.monotonic())
            time.sleep(0.5)
