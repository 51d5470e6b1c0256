"""Where a target's time goes: `perf` on its process during one more measurement, which counts nowhere."""

import collections
import re
import shutil

import qa

from bench.measurement import measure

_HERTZ = 999
_MARGIN_S = 60
_SAMPLE = re.compile(r"^(?P<comm>\S.*?)\s+\d+(/\d+)?\s")


def record(row, side, load, runtime, osds, folder):
    """Records the side's process for `runtime` seconds of a measurement of three times that, and reports it as `perf-ROW-SIDE` in `folder`; returns the paths."""
    base = folder / f"perf-{row.name}-{side.name}"
    measure(row, side, load, runtime * 3, osds, lambda pid: watch(pid, runtime, base))
    return report(base)


def watch(pid, seconds, base):
    """Records a process, for `report`."""
    qa.require(shutil.which("perf"), "perf is not installed; run: apt-get install linux-perf")
    words = ["perf", "record", "-q", "-F", _HERTZ, "-g", "-p", pid, "-o", base.with_suffix(".data"), "--", "sleep", seconds]
    qa.run(words, timeout=seconds + _MARGIN_S)


def report(base):
    """Writes `.top` (functions by their share), `.folded` (stacks with their counts, for flame graphs) and `.parts` (shares by thread and library); returns the paths."""
    data = base.with_suffix(".data")
    top = qa.run(["perf", "report", "-i", data, "--stdio", "--no-children", "-g", "none", "--percent-limit", "0.3"], timeout=300).stdout
    parts = qa.run(["perf", "report", "-i", data, "--stdio", "--no-children", "-g", "none", "--sort", "comm,dso"], timeout=300).stdout
    script = qa.run(["perf", "script", "-i", data, "-F", "comm,tid,ip,sym"], timeout=300).stdout
    stacks = fold(script)
    qa.require(stacks, f"perf saw nothing for {base.name}")
    paths = [base.with_suffix(".top"), base.with_suffix(".folded"), base.with_suffix(".parts")]
    paths[0].write_text(top)
    paths[1].write_text("".join(f"{stack} {count}\n" for stack, count in sorted(stacks.items())))
    paths[2].write_text(parts)
    data.unlink()
    return paths


def fold(script):
    """The stacks of `perf script -F comm,tid,ip,sym` with how often each was seen: `thread;outermost;...;innermost`."""
    stacks = collections.Counter()
    comm, frames = None, []
    for line in [*script.splitlines(), ""]:
        if not line.strip():
            if comm is not None:
                stacks[";".join([comm, *reversed(frames)])] += 1
            comm, frames = None, []
        elif comm is None:
            found = _SAMPLE.match(f"{line.strip()} ")
            comm = found["comm"] if found else line.strip()
        else:
            frames.append(line.strip().partition(" ")[2].replace(";", ":") or "[unknown]")
    return stacks
