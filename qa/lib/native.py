"""The counters of native reads, from `native status` on the admin socket. A test that does not assert on them could pass on librbd alone."""

import collections
import contextlib
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Protocol

import qa

# The key of the native reads in `Counts`. The other keys are the reasons why librbd served a read.
NATIVE = "native"
# Longer than the time limit of a fence proof.
PROOF_S = 60

Counts = collections.Counter[str]
Status = Mapping[str, Any]


class Daemons(Protocol):
    def ids(self) -> Iterable[str]: ...

    def run_beside(self, id_: str, *words: str) -> str:
        """Runs a command on the daemon's node, and returns its stdout."""


class LocalDaemons:
    """The daemons that are up. They must run on this machine."""

    def __init__(self, cluster: qa.Cluster) -> None:
        self._cluster = cluster

    def ids(self) -> list[str]:
        return [daemon["id"] for daemon in self._cluster.lus_json("daemon", "ls") if daemon["state"] == "up"]

    def run_beside(self, id_: str, *words: str) -> str:
        # In teuthology, a workunit runs as another user than the daemons.
        return qa.run([*(["sudo"] if "CEPH_REF" in self._cluster.env else []), *words], env=self._cluster.env).stdout


def counts_of(status: Status) -> Counts:
    return Counts({NATIVE: status["reads"]["native"], **status["reads"]["librbd"]})


def describe(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items(), key=lambda item: -item[1]) if count) or "no reads"


def enabled_statuses(daemons: Daemons) -> dict[str, Status]:
    """Returns the status of each daemon that has native reads enabled. Releases up to 0.2 lack the command."""
    statuses = {}
    for id_ in daemons.ids():
        ask = (id_, "ceph", "daemon", f"client.lus.{id_}")
        if "native status" in json.loads(daemons.run_beside(*ask, "help")):
            statuses[id_] = json.loads(daemons.run_beside(*ask, "native", "status"))
    return {id_: status for id_, status in statuses.items() if status["mode"] != "off"}


class Meter:
    """Counts the reads of several daemons from now on. A restart loses the reads since the last sample."""

    def __init__(self, statuses: Callable[[], Mapping[str, Status]]) -> None:
        self._statuses = statuses
        self._last = {id_: counts_of(status) for id_, status in statuses().items()}
        self.total = Counts()

    def sample(self) -> Counts:
        """Returns the reads since the last sample, and adds them to `total`."""
        new = Counts()
        for id_, status in self._statuses().items():
            last, now = self._last.get(id_, Counts()), counts_of(status)
            has_restarted = bool(last - now)
            new += now if has_restarted else now - last
            self._last[id_] = now
        self.total += new
        return new

    def forget(self, id_: str) -> None:
        """Notes that a daemon's counters start again at zero."""
        self._last.pop(id_, None)

    @property
    def has_daemons(self) -> bool:
        return bool(self._last)


def _has_proof(status: Status) -> bool:
    """Whether the proof at a daemon's start has ended. Daemons before 1.0.0-rc.2, which lack the counter `clock_skew`, run none."""
    return "clock_skew" not in status["reads"]["librbd"] or any(proof["result"] != "not_run" for proof in status["fence_proofs"])


@contextlib.contextmanager
def expected(daemons: Daemons, say: Callable[[str], None], share: float = 0) -> Iterator[Meter]:
    """Requires that more than `share` of the block's reads are native, unless no daemon has native reads enabled.

    All daemons must be running at both ends of the block, and whenever the meter is sampled."""
    qa.await_true("the daemons' first fence proofs have ended", lambda: all(map(_has_proof, enabled_statuses(daemons).values())), PROOF_S, pause=1)
    meter = Meter(lambda: enabled_statuses(daemons))
    is_enabled = meter.has_daemons
    yield meter
    if not is_enabled:
        say("native reads are not checked: no daemon has them enabled")
        return
    meter.sample()
    if meter.total[NATIVE] <= share * meter.total.total():
        raise qa.Failed(f"{f'at most {share:.0%} of the reads were' if share else 'no read was'} native: {describe(meter.total)}")
    say(f"{meter.total[NATIVE] / meter.total.total():.1%} of the reads were native: {describe(meter.total)}")


def expected_locally(share: float = 0) -> contextlib.AbstractContextManager[object]:
    """Like `expected`, for the cluster of the environment. The disk of QA_URL may belong to another gateway, so it is not checked."""
    return contextlib.nullcontext() if os.environ.get("QA_URL") else expected(LocalDaemons(qa.Cluster.given()), qa.say, share)
