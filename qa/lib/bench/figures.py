"""From raw measurements to figures: medians, ratios, targets. Knows nothing of how they were taken."""

import dataclasses
import itertools
import statistics

from bench import interval

# What one measurement has, with the figure's unit in its name. None where a side has no such thing (OSDs without Ceph).
METRICS = ("iops", "mb_per_s", "p50_us", "p99_us", "write_p99_us", "cpu_us", "fio_cpu_us", "osd_cpu_us", "iops_per_core", "steal_percent", "other_percent")
METRICS += ("native_percent", "busy_percent")  # lusd's share of native reads; the share of the time in which SPDK's polls found work
METRICS += ("sleeps", "syscalls", "large_mb_per_s")  # the first two for one operation; the last is that of the second host of a -busy row
# What is compared between two sides: the word of the output -> the metric.
COMPARED = {"ratio": "iops", "cpu": "cpu_us", "p99": "p99_us", "write-p99": "write_p99_us", "large": "large_mb_per_s"}
IDLE_PERCENT_MAX = 2  # of one core, for lusd with one idle session


@dataclasses.dataclass(frozen=True)
class Goal:
    """A target: the ratio of two sides of a row (by IOPS: `ratio`, by CPU for an operation: `cpu`, by latency: `p99`) is at least, or at most, so much."""

    row: str
    what: str
    pair: str
    most: bool
    bound: float
    delay_ms: float | None = None  # judged only in a run with this --delay; 0 for a run without one

    def met(self, value):
        """Whether a ratio meets it."""
        return value <= self.bound if self.most else value >= self.bound

    def __str__(self):
        delay = "" if self.delay_ms is None else f" at +{self.delay_ms:g} ms"
        return f"{self.what} {self.row} {self.pair} {'<=' if self.most else '>='} {self.bound}{delay}"


CONTROLLER_KIB_MAX = 256
# With the last release as `--variant old`, each row must keep this share of its throughput. The bound leaves 5 % for noise.
OLD_SIDE, OLD_SHARE_MIN = "lusd+old", 0.95
_NVME_ROWS = ("4k-randread-qd32", "256k-read-qd8", "4k-randwrite-qd32")
GOALS = (
    Goal("null-4k-randread-qd32", "cpu", "lusd/tgt", True, 0.5),
    Goal("null-4k-randread-qd32", "ratio", "lusd/tgt", False, 1.0),
    Goal("ram-256k-read-qd8", "ratio", "lusd/tgt", False, 1.5),
    Goal("rbd-4k-randread-qd1", "cpu", "lusd/lusd-librbd", True, 0.5),
    Goal("rbd-4k-randread-qd1", "ratio", "lusd/librbd", False, 0.9),
    Goal("rbd-4k-randread-qd1", "ratio", "lusd/tgt", False, 1.3),
    Goal("rbd-4k-randread-qd32", "cpu", "lusd/lusd-librbd", True, 0.5),
    Goal("rbd-4k-randread-qd32", "ratio", "lusd/librbd", False, 1.0),
    Goal("rbd-4k-randread-qd32", "ratio", "lusd/tgt", False, 1.6),
    Goal("rbd-4k-randread-qd32", "p99", "lusd/tgt", True, 1.0),
    Goal("rbd-256k-read-qd8", "cpu", "lusd/lusd-librbd", True, 0.65),
    Goal("rbd-256k-read-qd8", "ratio", "lusd/librbd", False, 0.95),
    Goal("rbd-256k-read-qd8", "ratio", "lusd/tgt", False, 1.25),
    *(Goal("rbd-8k-read-qd32", "ratio", pair, False, bound) for pair, bound in (("lusd/tgt", 4), ("lusd/librbd", 3))),
    *(Goal(f"rbd-64k-read-qd{depth}", "ratio", pair, False, bound) for depth in (8, 32) for pair, bound in (("lusd/tgt", 2), ("lusd/librbd", 1.5))),
    Goal("rbd-64k-write-qd8", "ratio", "lusd/tgt-best", False, 1.3),
    Goal("rbd-64k-write-qd8", "p99", "lusd/tgt-best", True, 1.0),
    Goal("rbd-4k-write-qd32", "ratio", "lusd/tgt-best", False, 1.6),
    Goal("rbd-4k-randrw-qd32", "ratio", "lusd/tgt", False, 1.4),
    *(Goal(row, what, "lusd/tgt", True, 1.0) for row in ("rbd-4k-randrw-qd32-r1000", "rbd-4k-randrw-qd32-p50", "rbd-4k-randrw-qd32-p80") for what in ("p99", "write-p99")),
    Goal("rbd-4k-randrw-qd16", "p99", "lusd/tgt", True, 1.0),
    Goal("rbd-1024k-write-qd128", "ratio", "lusd/tgt", False, 1.0),
    Goal("rbd-4k-randwrite-qd1-busy", "ratio", "lusd/tgt", False, 1.5),
    Goal("rbd-4k-randwrite-qd1-busy", "large", "lusd/tgt", False, 0.85),
    Goal("rbd-256k-write-qd8", "ratio", "lusd/tgt", False, 1.05),
    Goal("rbd-256k-write-qd8", "ratio", "lusd/tgt", False, 1.15, delay_ms=0),
    Goal("rbd-256k-write-qd8", "ratio", "lusd/tgt", False, 1.35, delay_ms=4),
    Goal("rbd-256k-write-qd8", "ratio", "lusd/librbd", False, 1.2, delay_ms=4),
    Goal("rbd-64k-write-qd8", "ratio", "lusd/tgt", False, 1.55, delay_ms=4),
    Goal("rbd-64k-write-qd8", "ratio", "lusd/librbd", False, 1.4, delay_ms=4),
    Goal("rbd-256k-write-qd8", "p99", "lusd/tgt", True, 1.0),
    Goal("rbd-4k-randwrite-qd1", "ratio", "lusd/tgt", False, 1.1),
    Goal("rbd-4k-randwrite-qd1", "cpu", "lusd/tgt", True, 0.85),
    Goal("rbd-4k-randwrite-qd32", "ratio", "lusd/tgt", False, 1.4),
    *(Goal(row, "cpu", "lusd/lusd-librbd", True, 0.5) for row in ("rbd-clone-4k-randread-qd32", "rbd-ec-4k-randread-qd32", "rbd-ec-opt-4k-randread-qd32")),
    Goal("rbd-ec-256k-read-qd8", "cpu", "lusd/lusd-librbd", True, 0.65),
    *(Goal(row, "ratio", "lusd/spdk", False, 1.0) for row in ("null-4k-randread-qd32", "null-4k-randwrite-qd32")),
    # Native reads must not slow writes down. The bound leaves 5 % for noise.
    *(Goal(row, "ratio", "lusd/lusd-librbd", False, 0.95) for row in ("rbd-4k-randwrite-qd32", "rbd-256k-write-qd8")),
    *(Goal(row, "cpu", "lusd/spdk", True, 1.0) for row in ("null-4k-randread-qd32", "rbd-4k-randread-qd1", "rbd-4k-randread-qd32", "rbd-256k-read-qd8")),
    *(Goal(f"{backend}-{row}", "cpu", "lusd-nvme/lusd", True, 1.1) for backend in ("null", "rbd") for row in _NVME_ROWS),
    *(Goal(f"rbd-{row}", "ratio", "lusd-nvme/spdk-nvme", False, 1.0) for row in _NVME_ROWS),
    *(Goal(f"rbd-4k-{op}-qd32", "ratio", "lusd-tls/lusd-nvme", False, 0.85) for op in ("randread", "randwrite")),
    *(Goal(f"rbd-256k-{op}-qd8", "ratio", "lusd-tls/lusd-nvme", False, 0.7) for op in ("read", "write")),
)


def order(sides, number):
    """The order in which round `number` (from 0) measures the sides: each round begins with another one."""
    first = number % len(sides)
    return [*sides[first:], *sides[:first]]


def summary(rounds):
    """Of the measurements of one side, by metric: least, median and greatest; None for a metric that it has not."""
    result = {}
    for metric in METRICS:
        values = [measured.get(metric) for measured in rounds]
        result[metric] = None if None in values else {"min": min(values), "median": statistics.median(values), "max": max(values)}
    return result


def ratios(by_side):
    """For each pair of sides, in their order: the median of the rounds' ratios, and these. `by_side`: name -> measurements, one a round, all alike in number."""
    counts = {len(rounds) for rounds in by_side.values()}
    if len(counts) != 1 or 0 in counts:
        raise ValueError("a ratio needs every round of every side")
    result = {}
    for new, base in itertools.combinations(by_side, 2):
        if len({name.partition("+")[2] for name in (new, base)} - {""}) > 1:
            continue  # two different variants
        both = list(zip(by_side[new], by_side[base], strict=True))
        pair = result[f"{new}/{base}"] = {}
        for word, metric in COMPARED.items():
            if by_side[new][0].get(metric) is None:
                continue
            pair[word] = ratio([mine[metric] / theirs[metric] for mine, theirs in both])
    return result


def ratio(rounds):
    """Of the rounds' ratios: their median, its confidence interval, and whether that includes 1."""
    found = interval.of_median(rounds)
    return {"median": statistics.median(rounds), "rounds": rounds, "interval": [found.low, found.high], "confidence": found.confidence, "level": found.is_level}


def ratio_of(row, word, pair):
    """The ratio `A/B` of a row as in results.json, in whichever order its sides ran; None if it was not measured."""
    pairs = row.get("pairs", {})
    if found := pairs.get("/".join(reversed(pair.split("/"))), {}).get(word):
        return ratio([1 / value for value in found["rounds"]])
    return pairs.get(pair, {}).get(word)


def is_precise(by_side, percent):
    """Whether the intervals of the IOPS ratios are at most `percent` wide: those of lusd, or all if it is no side. `by_side` as for `ratios`."""
    pairs = [both for pair, both in ratios(by_side).items() if "lusd" in pair.split("/") or "lusd" not in by_side]
    return all(interval.is_narrow(both["ratio"]["rounds"], percent) for both in pairs)


def judge(rows, idle=None, controller_kib: float | None = None, delay_ms: float | None = None):
    """Every goal with what was measured: `{"goal", "value", "met"}`; value and met are None where a side or the row was not measured.
    `idle`: backend -> side -> CPU at rest, in percent of one core."""
    result = []
    kept = [Goal(name, word, f"lusd/{OLD_SIDE}", False, OLD_SHARE_MIN) for name in rows for word in ("ratio", "large")]
    for goal in (*GOALS, *(goal for goal in kept if ratio_of(rows[goal.row], goal.what, goal.pair))):
        found = ratio_of(rows.get(goal.row, {}), goal.what, goal.pair) if goal.delay_ms in (None, delay_ms or 0) else None
        value = found["median"] if found else None
        result.append({"goal": str(goal), "value": value, "met": None if value is None else goal.met(value)})
    if controller_kib is not None:
        result.append({"goal": f"idle NVMe controller < {CONTROLLER_KIB_MAX} KiB", "value": controller_kib, "met": controller_kib < CONTROLLER_KIB_MAX})
    value = max((by_side[side] for by_side in (idle or {}).values() for side in ("lusd", "lusd-nvme", "lusd-tls") if side in by_side), default=None)
    result.append({"goal": f"idle lusd < {IDLE_PERCENT_MAX} % of a core", "value": value, "met": None if value is None else value < IDLE_PERCENT_MAX})
    return result
