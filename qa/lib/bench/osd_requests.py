"""The clients' requests to RBD objects, from the OSDs' history of operations.

The OSDs' counters would omit failed requests, such as the first write to an object of a clone, and would include the daemons' requests to the map."""

import collections
import contextlib
import dataclasses
import datetime
import re
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import clusters
import qa

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import asok
import cluster as vstart

# A full history drops its fastest requests.
_HISTORY_SIZE, _HISTORY_SIZE_DEFAULT = 50_000, 20
# A thread of the OSD moves finished requests into the history, and sleeps for 0.1 s when it finds none.
_HISTORY_LAG_S = 0.3
_DESCRIPTION = re.compile(r"osd_op\(.*?:rbd_(?P<object>[a-z_]+)\.\S+ \[(?P<steps>.*?)\] snapc")
# The name of a step, or the method that it calls.
_STEP = re.compile(r"(?:^|,)(?:call \w+\.)?([a-z][\w-]*)")


@dataclasses.dataclass(frozen=True)
class Request:
    """One request, such as `data stat+write`, with the time of its arrival and its seconds in the OSD."""

    kind: str
    arrival: float
    seconds: float


def parse(entry: Mapping[str, Any]) -> Request | None:
    """The request of an entry in the history. None for other objects, for replicas, and for the pings of a watch."""
    found = _DESCRIPTION.match(entry["description"])
    if not found or found["steps"].startswith("watch"):
        return None
    steps = "+".join(dict.fromkeys(step for step in _STEP.findall(found["steps"]) if step != "set-alloc-hint"))
    return Request(f"{found['object']} {steps}", datetime.datetime.fromisoformat(entry["initiated_at"]).timestamp(), entry["duration"])


@contextlib.contextmanager
def recorded(cluster: clusters.Cluster) -> Iterator[list[Request]]:
    """After the block, the list has the requests that have arrived during it."""
    made, requests = vstart.Cluster(cluster.dir), list[Request]()
    for name in made.osd_names():
        cluster.set_option(name, "osd_op_history_size", _HISTORY_SIZE)
    begun = time.time()
    yield requests
    ended = time.time()
    time.sleep(_HISTORY_LAG_S)
    for name in made.osd_names():
        history = asok.ask(made.admin_socket(name), "dump_historic_ops")
        qa.require(history and len(history["ops"]) < _HISTORY_SIZE, f"{name} has no complete history of its operations")
        requests += [request for request in map(parse, history["ops"]) if request and begun <= request.arrival <= ended]
        cluster.set_option(name, "osd_op_history_size", _HISTORY_SIZE_DEFAULT)


def figures(requests: Sequence[Request], objects: int, elapsed_s: float, delay_ms: float) -> dict[str, float]:
    """The mean numbers of requests by Little's law, and the cost of each object. The delay passes before a request arrives."""
    inside_s, busy_s, busy_until = sum(request.seconds for request in requests), 0.0, 0.0
    for request in sorted(requests, key=lambda request: request.arrival):
        end = max(busy_until, request.arrival + request.seconds)
        busy_s, busy_until = busy_s + end - max(busy_until, request.arrival), end
    in_flight = (inside_s + len(requests) * delay_ms / 1e3) / elapsed_s
    return {
        "in_flight": in_flight,
        "inside_osds": inside_s / elapsed_s,
        "osds_idle_percent": max(0, 100 - 100 * busy_s / elapsed_s),
        "requests": len(requests) / objects,
        # An object's share of the time, in units of a request's mean round trip.
        "round_trips": len(requests) / objects / in_flight,
    }


def kinds(requests: Sequence[Request], objects: int) -> dict[str, float]:
    """The requests of each kind for one object, the most frequent first."""
    return {kind: count / objects for kind, count in collections.Counter(request.kind for request in requests).most_common()}
