"""One measurement: a load on one side, and what it cost whom."""

import contextlib
import time

import qa
from relay import Switch

from bench import idle, neighbour, nvme, probe, syscalls, threads
from bench.rows import RBD_BACKENDS, ROWS
from bench.sides import Side

# By Little's law the load had this many requests in flight (IOPS times mean latency); below this share of the depth it was not the row that was measured.
DEPTH_SHARE_MIN = 0.5
RATE_SHARE_MIN = 0.8  # of a fixed rate; a side that achieves less is overloaded
_PATIENCE_S = 10
_FIRST_BURST_DEFAULT = 64 << 10  # RFC 7143 13.14
_POLL_SAMPLE_S = 0.2
# What a login settles that a figure depends on. Sides must agree on the first two; where they differ in others it is said.
_DIGESTS = ("HeaderDigest", "DataDigest")
_LOGIN = (*_DIGESTS, "InitialR2T", "ImmediateData", "MaxOutstandingR2T", "MaxBurstLength", "FirstBurstLength", "MaxRecvDataSegmentLength")


def agreed(made, load):
    """What each side with a portal and the load agree on at a login, read from the wire: name -> key -> value, None for what was not said (the RFC's default). qa.Failed
    where one side has to compute digests and another has not."""
    result = {}
    for side in made:
        if not side.portal or side.nvme_host:
            continue
        side.resume()
        result[side.name] = _login(side, load)
        side.pause()
    for key in _LOGIN:
        values = {name: login[key] for name, login in result.items()}
        if len(set(values.values())) > 1:
            qa.require(key not in _DIGESTS, f"the sides do not compute the same digests: {key} is {values}")
            qa.say(f"the sides differ in {key}: {values}")
    return result


def _login(side, load):
    """What the side answers to one more login of the load."""
    with Switch(side.portal) as relay:
        load.probe(ROWS[0], Side(f"{side.name} through a relay", side.pid, side.url.replace(side.portal, relay.portal)))
        # Ends the relay's accept(). Otherwise a SIGCHLD from pausing SPDK can restart it on the next relay's socket, which reuses the descriptor.
        relay.cut()
        return {key: relay.agreed(key) for key in _LOGIN}


def measure(row, side, load, runtime, osds, watch=None, counts_syscalls: bool = False):
    """Runs `row` on `side`; its figures, one value each (figures.METRICS, and what explains them). `osds`: pids of the OSDs. qa.Failed if it is not what the row says."""
    side.configure(row)
    side.resume()
    try:
        if not row.idle:
            return _measure(row, side, load, runtime, osds, watch, counts_syscalls)
        with idle.sessions(load.lus_load(), side, row.idle):
            first_burst = int(_login(side, load)["FirstBurstLength"] or _FIRST_BURST_DEFAULT)
            return {**_measure(row, side, load, runtime, osds, watch, counts_syscalls), "first_burst_bytes": first_burst}
    finally:
        side.pause()


def _measure(row, side, load, runtime, osds, watch, counts_syscalls):
    seen = {}

    def look(pid):
        target = side.pid or pid
        seen["connections"] = _connections(side, row.idle + row.busy) if side.portal else 0
        seen["threads"] = probe.threads(target)
        if watch:
            watch(target)

    load.prepare(row, side)
    if row.backend in RBD_BACKENDS:
        side.warm_up()
    if side.portal:
        gone = lambda: probe.connections(side.pid, side.portal) == row.idle  # noqa: E731
        qa.await_true(f"{side.name} has no connection left of the load before", gone, _PATIENCE_S)
    poll_rate = probe.cpu_rate(side.pid, _POLL_SAMPLE_S) if side.polls else 0.0
    counters = side.counters()
    with neighbour.writing(load.binary, side.busy_url, runtime) if row.busy else contextlib.nullcontext({}) as large:
        threads_before = threads.snapshot(side.pid) if side.pid else {}
        with syscalls.counting(side.pid) if counts_syscalls and side.pid else contextlib.nullcontext({}) as calls:
            before = _snapshot(side, osds)
            outcome = load.run(row, side, runtime, look)
            spent = {name: value - before[name] for name, value in _snapshot(side, osds).items()}
        threads_after = threads.snapshot(side.pid) if side.pid else {}
    jobs = [outcome.job[direction] for direction in row.directions]
    qa.require(all(job["total_ios"] > 0 for job in jobs), f"{row.name} on {side.name}: no request ended")
    ios, iops, bytes_per_s = (sum(job[key] for job in jobs) for key in ("total_ios", "iops", "bw_bytes"))
    latency, runtime_s = jobs[0]["lat_ns"], jobs[0]["runtime"] / 1e3  # a mixed row shows the latency of its reads
    sessions = (row.sessions + row.busy + row.idle) * (nvme.CONNECTIONS if side.nvme_host else 1) if side.portal else 0
    qa.require(seen["connections"] == sessions, f"{row.name} on {side.name}: {seen['connections']} connections at {side.portal}, not {sessions}")
    depth = sum(job["iops"] * job["lat_ns"]["mean"] for job in jobs) / 1e9
    wanted = row.depth * row.sessions
    qa.require(depth >= wanted * DEPTH_SHARE_MIN or wanted == 1 or row.rate, f"{row.name} on {side.name}: {depth:.1f} requests in flight in the mean, not {wanted}")
    qa.require(iops >= row.rate * row.sessions * RATE_SHARE_MIN, f"{row.name} on {side.name}: only {iops:.0f} IOPS; name a row with a lower rate")
    cpu = spent["target"] if side.pid else outcome.cpu_s
    if side.polls:
        cpu -= poll_rate * (spent["wall"] - runtime_s)  # it polls while the load starts and ends, too
        qa.require(cpu > 0, f"{row.name} on {side.name}: the load's start and end outweigh its I/O; use a longer --runtime")
    others = spent["busy"] - spent["target"] - outcome.cpu_s - spent["osds"]
    return {
        "iops": iops,
        "mb_per_s": bytes_per_s / 1e6,
        "p50_us": latency["percentile"]["50.000000"] / 1e3,
        "p99_us": latency["percentile"]["99.000000"] / 1e3,
        "write_p99_us": jobs[-1]["lat_ns"]["percentile"]["99.000000"] / 1e3 if "write" in row.directions else None,
        "mean_us": latency["mean"] / 1e3,
        "cpu_us": cpu * 1e6 / ios,
        "fio_cpu_us": outcome.cpu_s * 1e6 / ios,
        "osd_cpu_us": spent["osds"] * 1e6 / ios if osds else None,
        "sleeps": threads.sleeps_between(threads_before, threads_after) / ios if side.pid else None,
        "syscalls": calls["count"] / ios if calls else None,
        "large_mb_per_s": large.get("mb_per_s"),
        "iops_per_core": ios / cpu,
        "steal_percent": spent["steal"] * 100 / spent["wall"],
        "other_percent": max(0.0, others) * 100 / spent["wall"],
        "ios": ios,
        "depth_mean": depth,
        "runtime_s": runtime_s,
        "connections": seen["connections"],
        "threads": seen["threads"],
        "thread_costs": threads.per_io(threads_before, threads_after, ios),
        "osds": len(osds),
        "native_percent": None,
        "busy_percent": None,
        **side.figures(row, counters, runtime_s),
    }


def _connections(side, others):
    """The connections at the side's portal, once there are more than `others`. On a busy machine the load can start late."""
    end = time.monotonic() + _PATIENCE_S
    while (count := probe.connections(side.pid, side.portal)) <= others and time.monotonic() < end:
        time.sleep(0.05)
    return count


def _snapshot(side, osds):
    busy, steal = probe.machine_seconds()
    target = probe.cpu_seconds(side.pid) if side.pid else 0.0
    return {"wall": time.monotonic(), "busy": busy, "steal": steal, "target": target, "osds": sum(map(probe.cpu_seconds, osds))}
