"""An OSD's own record of native reads, from its log at `debug_ms = 1`."""

import contextlib
import dataclasses
import re
from collections.abc import Iterator

import clusters
from health_checks import health_scenarios as health

# A native connection names two addresses: that of its data client, and one of its shard. librados names only one.
_ADDRESSES = r"\[(?P<client>[\d.]+:\d+/\d+),v2:(?P<shard>[\d.]+:\d+/\d+)\]"
_CONNECTION = r".* con (?P<connection>\w+)"
_REQUEST = re.compile(rf"<== .* ==== osd_op\(client[\d.]+:(?P<tid>\d+) .* \((?P<mode>crc|secure) \d+ \d+ \d+\){_CONNECTION}")
_REPLY = re.compile(rf"--> {_ADDRESSES} -- osd_op_reply\((?P<tid>\d+) .* = (?P<result>-?\d+){_CONNECTION}")


@dataclasses.dataclass(frozen=True)
class Read:
    """A native read that the OSD has answered. Positions in the log give the order of events."""

    client: str
    shard: str
    mode: str
    result: int
    received_at: int
    answered_at: int


class Trace:
    """The log of osd.0 from now on."""

    def __init__(self, cluster: clusters.Cluster) -> None:
        self._cluster = cluster
        self._file = cluster.dir / "log" / "osd.0.log"
        self.tell("log", "flush")
        self._start = self._file.stat().st_size

    def tell(self, *words: str) -> None:
        health.tool(self._cluster, "ceph", "daemon", self._cluster.dir / "run" / "osd.0.asok", *words)

    def reads(self) -> list[Read]:
        """Returns the native reads in the order of their replies."""
        text = self._text()
        requests = {found.group("connection", "tid"): found for found in _REQUEST.finditer(text)}
        return [
            Read(reply["client"], reply["shard"], request["mode"], int(reply["result"]), request.start(), reply.start())
            for reply in _REPLY.finditer(text)
            if (request := requests.get(reply.group("connection", "tid")))
        ]

    def _text(self) -> str:
        self.tell("log", "flush")
        with self._file.open("rb") as file:
            file.seek(self._start)
            return file.read().decode(errors="replace")


@contextlib.contextmanager
def traced(cluster: clusters.Cluster) -> Iterator[Trace]:
    trace = Trace(cluster)
    trace.tell("config", "set", "debug_ms", "1")
    yield trace
    trace.tell("config", "set", "debug_ms", "0")
