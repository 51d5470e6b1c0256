"""The second host of a `-busy` row. It keeps 128 writes of 1 MiB in flight to another disk of the same target."""

import contextlib
import json
import pathlib
import subprocess
import time
from collections.abc import Iterator

import qa
from bench.load import PATIENCE_S
from bench.rows import DEPTH_MAX

# The host starts this long before a measurement, and ends this long after it.
MARGIN_S = 2


@contextlib.contextmanager
def writing(lus_load: pathlib.Path, url: str, runtime_s: int) -> Iterator[dict[str, float]]:
    """Writes during a block that takes `runtime_s`, and then puts its `mb_per_s` into the dictionary. qa.Failed if a write fails, or the
    block outlasts the writes."""
    result: dict[str, float] = {}
    words = ["--format=json", "--rw=write", "--bs=1m", f"--iodepth={DEPTH_MAX}", f"--runtime={runtime_s + 2 * MARGIN_S}", f"--initiator={qa.IQN}:busy"]
    child = qa.spawn([lus_load, url, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        time.sleep(MARGIN_S)
        yield result
        has_lasted = child.poll() is None
        report, errors = child.communicate(timeout=PATIENCE_S)
        qa.require(child.returncode == 0, f"the busy host failed: {errors}")
        qa.require(has_lasted, "the busy host ended before the measurement did")
        result["mb_per_s"] = json.loads(report)["jobs"][0]["write"]["bw_bytes"] / 1e6
    finally:
        qa.end(child)
