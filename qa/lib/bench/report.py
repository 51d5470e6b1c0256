"""What a run says: lines while it runs, the table, results.json, the ratio lines."""

import json
import statistics

import qa

from bench import figures, threads

SCHEMA = 1
NOISE_PERCENT_MAX = 30  # of one core; the monitors, the manager, this program and fio's start are in it
_COLUMNS = (
    ("IOPS median [min..max]", 32),
    ("MB/s", 8),
    ("p50 us", 10),
    ("p99 us", 10),
    ("write p99", 10),
    ("CPU us", 10),
    ("calls", 7),
    ("sleeps", 7),
    ("fio us", 8),
    ("OSD us", 10),
    ("IOPS/core", 10),
    ("steal %", 8),
    ("other %", 8),
    ("native %", 9),
    ("busy %", 7),
)


class Progress:
    """One line for each measurement, with what remains. Times are in seconds."""

    def __init__(self, total):
        self.total = total
        self.done = 0
        self.spent = 0.0

    def add(self, row, number, rounds, side, measured, took):
        """One measurement is done; `took` is all of its time."""
        self.done += 1
        self.spent += took
        left = round(self.spent / self.done * (self.total - self.done))
        qa.say(
            f"{self.done:>3}/{self.total} {row.name:<24} round {number + 1}/{rounds} {side:<11} {measured['iops']:>9,.0f} IOPS "
            f"{measured['cpu_us']:>7.2f} us CPU  {left // 60}:{left % 60:02} left"
        )


def table(rows):
    """The figures of all rows and sides, as text; `rows` as in results.json."""
    indent = max(len(side) for row in rows.values() for side in row["sides"])
    lines = [" " * (indent + 2) + "".join(f"{title:>{width}}" for title, width in _COLUMNS) + "  threads"]
    for name, row in rows.items():
        lines += [f"{name}  ({len(row['order'][0])} sides, {len(row['order'])} rounds)"]
        for side, data in row["sides"].items():
            counts = data["rounds"][-1]["threads"]
            shards = f", {counts['lus-shard']} shards" if "lus-shard" in counts else ""
            lines += [f"  {side:<{indent}}" + "".join(f"{cell:>{width}}" for cell, (_, width) in zip(_cells(data["summary"]), _COLUMNS)) + f"  {sum(counts.values())}{shards}"]
    return "\n".join(lines)


def _cells(summary):
    def median(metric, digits=0):
        return "-" if summary[metric] is None else f"{summary[metric]['median']:,.{digits}f}"

    iops = summary["iops"]
    return [
        f"{iops['median']:,.0f} [{iops['min']:,.0f}..{iops['max']:,.0f}]",
        median("mb_per_s"),
        median("p50_us"),
        median("p99_us"),
        median("write_p99_us"),
        median("cpu_us", 2),
        median("syscalls", 1),
        median("sleeps", 1),
        median("fio_cpu_us", 2),
        median("osd_cpu_us", 1),
        median("iops_per_core"),
        median("steal_percent", 1),
        median("other_percent", 1),
        median("native_percent", 1),
        median("busy_percent"),
    ]


def comparison(rows):
    """One line for each row that has the side lusd: its figures, and its ratios to the other sides. Empty without such a row."""
    lines = {name: _compared(row) for name, row in rows.items() if "lusd" in row["sides"]}
    if not lines:
        return ""
    titles = [title for title in next(iter(lines.values())) if any(cells[title] != "-" for cells in lines.values())]
    grid = [["row", *titles], *([name, *(cells[title] for title in titles)] for name, cells in lines.items())]
    widths = [max(map(len, column)) for column in zip(*grid)]
    return "\n".join("  ".join([line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:])]) for line in grid)


def _compared(row):
    def median(side, metric, digits):
        found = row["sides"][side]["summary"][metric] if side in row["sides"] else None
        return f"{found['median']:,.{digits}f}" if found else "-"

    def ratio(word, side):
        found = figures.ratio_of(row, word, f"lusd/{side}")
        return f"{'level ' if found['level'] else ''}{found['median']:.2f}" if found else "-"

    return {
        "lusd IOPS": median("lusd", "iops", 0),
        "CPU us": median("lusd", "cpu_us", 1),
        "p99 us": median("lusd", "p99_us", 0),
        "native %": median("lusd", "native_percent", 1),
        **{f"CPU/{side}": ratio("cpu", side) for side in ("lusd-librbd", "spdk")},
        **{f"IOPS/{side}": ratio("ratio", side) for side in (figures.OLD_SIDE, "lusd-librbd", "librbd", "tgt", "tgt-best", "spdk")},
        **{f"p99/{side}": ratio("p99", side) for side in ("lusd-librbd", "tgt", "spdk")},
        "write p99/tgt": ratio("write-p99", "tgt"),
    }


def idle_lines(idle):
    """`idle BACKEND SIDE 0.31 % of a core` for each side that was measured at rest."""
    return "\n".join(f"idle {backend} {side} {percent:.2f} % of a core" for backend, by_side in idle.items() for side, percent in by_side.items())


def noise_line(rows):
    """How much of the machine others had while this was measured; a warning where that was too much. In percent of one core."""
    rounds = [measured for row in rows.values() for data in row["sides"].values() for measured in data["rounds"]]
    noise = statistics.median(measured["steal_percent"] + measured["other_percent"] for measured in rounds)
    verdict = "too much: the IOPS of this run say little, its CPU figures more" if noise > NOISE_PERCENT_MAX else "a quiet machine"
    return f"noise: others and the hypervisor had {noise:.0f} % of one core in the median ({verdict})"


def ratio_lines(rows):
    """`ratio ROW A/B 1.31 [1.20..1.35] 93% [1.24..1.33]`: the median, the range of the rounds, and the median's confidence interval, followed by `level` if that
    includes 1. The same with `cpu`, `p99` and `write-p99`, for every row and pair of sides; also for scripts."""
    found = [(word, row, pair, with_range(ratio)) for row, data in rows.items() for pair, both in data["pairs"].items() for word, ratio in both.items()]
    return "\n".join(f"{word} {row} {pair} {text}" for word, row, pair, text in sorted(found, key=lambda item: list(figures.COMPARED).index(item[0])))


def with_range(ratio):
    """A result of `figures.ratio` as text."""
    low, high = ratio["interval"]
    rounds = f"[{min(ratio['rounds']):.2f}..{max(ratio['rounds']):.2f}]"
    return f"{ratio['median']:.2f} {rounds} {int(ratio['confidence'] * 100)}% [{low:.2f}..{high:.2f}]{' level' if ratio['level'] else ''}"


def first_burst_lines(rows):
    """`first-burst ROW SIDE 8 KiB` for each side of the rows with idle sessions: what a login beside them was granted."""
    lines = []
    for name, row in rows.items():
        for side, data in row["sides"].items():
            if sizes := sorted({measured["first_burst_bytes"] >> 10 for measured in data["rounds"] if "first_burst_bytes" in measured}):
                lines.append(f"first-burst {name} {side} {', '.join(map(str, sizes))} KiB")
    return "\n".join(lines)


def goal_lines(judged):
    """Each target of the project with met, missed, or that it was not measured."""
    words = {True: "met", False: "missed", None: "not measured"}
    return "\n".join(f"target {item['goal']}: {'' if item['value'] is None else format(item['value'], '.2f') + ' '}{words[item['met']]}" for item in judged)


def row_result(sides, order):
    """One row for results.json. `sides`: name -> measurements, one a round; `order`: the sides' order in each round."""
    return {
        "order": order,
        "sides": {
            name: {"rounds": rounds, "summary": figures.summary(rounds), "thread_costs": threads.medians([measured["thread_costs"] for measured in rounds])}
            for name, rounds in sides.items()
        },
        "pairs": figures.ratios(sides),
    }


def write(path, about, rows, complete):
    """Writes results.json; `complete` is false until the last row is in it."""
    judged = figures.judge(rows, about.get("idle"), about.get("controller_kib"), about.get("settings", {}).get("delay"))
    text = json.dumps({"schema": SCHEMA, "complete": complete, **about, "rows": rows, "targets": judged}, indent=1)
    fresh = path.with_suffix(".new")
    fresh.write_text(text + "\n")
    fresh.rename(path)
