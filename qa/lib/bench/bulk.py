"""Runs and reports `qa/bench/run --bulk`: whether bulk work keeps the OSDs and the cores busy, at a disk's owner and through a forwarder."""

import argparse
import json
import os
import pathlib
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import clusters
import qa
from bench import figures, osd_requests, osds, probe, report
from bench.bulk_work import OBJECTS, PATHS, ROWS, Setup
from bench.delay import Link
from bench.variants import Variant

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import ui

DELAY_MS = 10
# The figures of one measurement, by name.
Figures = dict[str, Any]
# The rounds of each side of each `ROW PATH`.
Results = dict[str, dict[str, list[Figures]]]
# The title of each figure's column, and its digits.
COLUMNS = {
    "mb_per_s": ("MB/s", 1),
    "in_flight": ("in flight", 1),
    "inside_osds": ("inside OSDs", 1),
    "requests": ("requests/obj", 1),
    "round_trips": ("trips/obj", 2),
    "osds_idle_percent": ("OSDs idle %", 0),
    "idle_percent": ("cores idle %", 0),
    "lusd_percent": ("lusd %", 0),
    "osd_percent": ("OSD %", 0),
}


def choose(rows: Sequence[str]) -> list[str]:
    """The rows of `--bulk`, by default all. Raises ValueError."""
    for name in rows:
        if name not in ROWS:
            raise ValueError(f"{name} is none of {', '.join(ROWS)}")
    return list(dict.fromkeys(rows or ROWS))


def restart(cluster: clusters.Cluster, variant: Variant, restarts_osds: bool) -> None:
    """Restarts all daemons under a variant, and waits until they are up."""
    daemons, in_map = cluster.daemons(), clusters.Daemons(cluster)
    before = {daemon.id: in_map.up_from(daemon.id) for daemon in daemons}
    for daemon in daemons:
        daemon.stop()
    if restarts_osds:
        osds.restart(cluster, variant.osd_flags)
    for daemon in daemons:
        daemon.argv = variant.command(daemon.argv)
        daemon.start()
    for name, epoch in before.items():
        in_map.wait_until_up(name, epoch)


def measure(cluster: clusters.Cluster, link: Link, delay_ms: float, work: Callable[[], float], total: int) -> Figures:
    """Runs `work` with the delay. The figures of the cores are in percent of all of them."""
    lusds, osd_pids = [daemon.pid for daemon in cluster.daemons()], osds.pids(cluster)

    def clocks() -> list[float]:
        return [time.monotonic(), sum(probe.machine_seconds()), *(sum(map(probe.cpu_seconds, pids)) for pids in (lusds, osd_pids))]

    with osd_requests.recorded(cluster) as requests, link.delayed(delay_ms):
        before, elapsed_s, after = clocks(), work(), clocks()
    qa.require(len(requests) >= OBJECTS, f"the OSDs have recorded only {len(requests)} requests for {OBJECTS} objects")
    wall, *spent = (end - start for start, end in zip(before, after, strict=True))
    busy, lusd, osd = (100 * seconds / wall / (os.cpu_count() or 1) for seconds in spent)
    cores = {"idle_percent": max(0, 100 - busy), "lusd_percent": lusd, "osd_percent": osd}
    costs = osd_requests.figures(requests, OBJECTS, elapsed_s, delay_ms)
    return {"mb_per_s": total / elapsed_s / 1e6, **costs, **cores, "kinds": osd_requests.kinds(requests, OBJECTS)}


def ratios(results: Results) -> dict[str, dict[str, Any]]:
    """For each row, the throughput of lusd relative to each variant."""

    def relative(mine: list[Figures], theirs: list[Figures]) -> Any:
        return figures.ratio([one["mb_per_s"] / other["mb_per_s"] for one, other in zip(mine, theirs, strict=True)])

    return {
        name: {f"lusd/{side}": relative(row["lusd"], rounds) for side, rounds in row.items() if side != "lusd" and "lusd" in row}
        for name, row in results.items()
    }


def judge(results: Results) -> list[dict[str, Any]]:
    """Each row against the last release, if that is a side."""
    pair, bound = f"lusd/{figures.OLD_SIDE}", figures.OLD_SHARE_MIN
    medians = {name: pairs[pair]["median"] for name, pairs in ratios(results).items() if pair in pairs}
    return [{"goal": f"ratio {name} {pair} >= {bound}", "value": value, "met": value >= bound} for name, value in medians.items()]


def table(results: Results) -> str:
    """A line of medians for each side of each row."""
    lines = []
    for name, row in results.items():
        work = ROWS[name.split()[0]]
        for side, rounds in row.items():
            cells = [f"{statistics.median(each[figure] for each in rounds):,.{digits}f}" for figure, (_, digits) in COLUMNS.items()]
            lines.append([*name.split(), f"{work.size >> 10}k-qd{work.depth}", side, *cells])
    return str(ui.table(["row", "path", "commands", "side", *(title for title, _ in COLUMNS.values())], lines))


def kind_lines(results: Results) -> str:
    """The requests for each object, in the last round."""
    return "\n".join(
        f"requests {name} {side}: {', '.join(f'{count:.2f} {kind}' for kind, count in rounds[-1]['kinds'].items())}"
        for name, row in results.items()
        for side, rounds in row.items()
    )


def run(cluster: clusters.Cluster, link: Link, options: argparse.Namespace, lus_load: pathlib.Path, about: dict[str, Any]) -> list[dict[str, Any]]:
    """Measures, prints the results, writes bulk.json, and returns the judged goals."""
    results: Results = {f"{name} {path}": {side: [] for side in options.sides} for name in options.bulk for path in PATHS}
    restarts_osds = any(variant.osd_flags for variant in options.variants.values())

    def measure_path(name: str, path: str, side: str) -> None:
        rounds = results[f"{name} {path}"][side]
        ROWS[name].work(ROWS[name], Setup(cluster, lus_load, path, lambda work: rounds.append(measure(cluster, link, options.delay, work, ROWS[name].total))))
        qa.say(f"{name} {path}, round {len(rounds)} of {options.rounds}, {side}: {rounds[-1]['mb_per_s']:.1f} MB/s")

    for name in options.bulk:
        for number in range(options.rounds):
            for side in figures.order(options.sides, number):
                if options.variants:
                    restart(cluster, options.variants.get(side.partition("+")[2], Variant()), restarts_osds)
                for path in PATHS:
                    measure_path(name, path, side)
    compared, judged, out = ratios(results), judge(results), options.out / "bulk.json"
    ratio_lines = "\n".join(f"ratio {name} {pair} {report.with_range(ratio)}" for name, pairs in compared.items() for pair, ratio in pairs.items())
    parts = [f"{OBJECTS} objects of 4 MiB, at +{options.delay:g} ms", table(results), kind_lines(results), ratio_lines, report.goal_lines(judged)]
    print("", "\n\n".join(filter(None, parts)), "", sep="\n", flush=True)
    out.write_text(json.dumps({**about, "rows": results, "ratios": compared, "goals": judged}, indent=1) + "\n")
    qa.say(f"wrote {out}")
    return judged
