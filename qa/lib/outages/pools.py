"""An outage of one pool in a cluster with a single OSD."""

import contextlib
from collections.abc import Iterator

import qa

PEERING_S = 90


@contextlib.contextmanager
def hung(cluster: qa.Cluster, pool: str) -> Iterator[None]:
    """The pool is below its `min_size` for the length of the block."""

    def configure(name: str, value: int) -> None:
        qa.run(["ceph", "osd", "pool", "set", pool, name, value], env=cluster.env)

    def is_inactive() -> bool:
        return all("peered" in group["state"] for group in cluster.ceph("pg", "ls-by-pool", pool)["pg_stats"])

    configure("size", 2)
    configure("min_size", 2)
    qa.await_true(f"the pool {pool} is inactive", is_inactive, PEERING_S, pause=2)
    yield
    configure("min_size", 1)
