"""The CPU time of a process by thread, from the scheduler's statistics."""

import collections
import contextlib
import pathlib
import statistics
from collections.abc import Sequence
from typing import Any, NamedTuple

# By thread name, for one I/O: `cpu_us`, `wait_us` and `switches` of all threads with that name, and `busiest_us` of the busiest one.
Costs = dict[str, dict[str, float]]
_FIELDS = ("cpu_us", "busiest_us", "wait_us", "switches")
_SHARE_MIN = 0.01  # of the process's CPU time, for a line in the table


class Counters(NamedTuple):
    """A thread's name without its number, the fields of its schedstat file, and its voluntary context switches."""

    name: str
    cpu_ns: int = 0
    wait_ns: int = 0
    switches: int = 0
    sleeps: int = 0


def snapshot(pid: int) -> dict[int, Counters]:
    """The counters by thread ID. Empty if the kernel keeps none."""
    found = {}
    for task in pathlib.Path(f"/proc/{pid}/task").glob("*"):
        with contextlib.suppress(OSError):
            name = (task / "comm").read_text().strip().rstrip("0123456789").rstrip("-_")
            sleeps = (task / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[:1]
            found[int(task.name)] = Counters(name, *map(int, (task / "schedstat").read_text().split() + sleeps))
    return found


def sleeps_between(before: dict[int, Counters], after: dict[int, Counters]) -> int:
    """The voluntary context switches of all threads between two snapshots."""
    return sum(new.sleeps - before.get(tid, Counters(new.name)).sleeps for tid, new in after.items())


def per_io(before: dict[int, Counters], after: dict[int, Counters], ios: int) -> Costs:
    """The costs between two snapshots. Threads are grouped by name, because a session gets another shard in each round."""
    costs: Costs = collections.defaultdict(lambda: dict.fromkeys(_FIELDS, 0.0))
    for tid, new in after.items():
        old = before.get(tid, Counters(new.name))
        if cpu_us := (new.cpu_ns - old.cpu_ns) / 1e3 / ios:
            cost = costs[new.name]
            cost["cpu_us"] += cpu_us
            cost["busiest_us"] = max(cost["busiest_us"], cpu_us)
            cost["wait_us"] += (new.wait_ns - old.wait_ns) / 1e3 / ios
            cost["switches"] += (new.switches - old.switches) / ios
    return dict(costs)


def medians(rounds: Sequence[Costs]) -> Costs:
    """The medians over the rounds, busiest thread first."""
    names = sorted({name for costs in rounds for name in costs})
    found = {name: {field: statistics.median(costs.get(name, {}).get(field, 0.0) for costs in rounds) for field in _FIELDS} for name in names}
    return dict(sorted(found.items(), key=lambda item: -item[1]["busiest_us"]))


def table(rows: dict[str, Any]) -> str:
    """The threads of each lusd side, with the IOPS at which the busiest of each name would fill a core; `rows` as in results.json."""
    lines = []
    for row, data in rows.items():
        for side, result in data["sides"].items():
            costs = result["thread_costs"]
            if not costs or not side.startswith("lusd"):
                continue
            lines.append(f"{row} {side}")
            least = _SHARE_MIN * sum(cost["cpu_us"] for cost in costs.values())
            for name, cost in costs.items():
                if cost["cpu_us"] > least:
                    lines.append(f"  {name:<18}" + "".join(f"{cost[field]:>12.2f}" for field in _FIELDS) + f"{1e6 / cost['busiest_us']:>12,.0f}")
    header = f"{'threads, per I/O':<20}" + "".join(f"{title:>12}" for title in ("CPU us", "busiest us", "wait us", "switches", "IOPS limit"))
    return "\n".join([header, *lines]) if lines else ""
