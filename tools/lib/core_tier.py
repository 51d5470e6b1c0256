"""The core: the steps of `tools/check --full` that must pass on the final source of a release. It aims at under an hour on two cores."""

import dataclasses
from collections.abc import Sequence

import tiers
from schedule import Stage
from steps import Step

_BASE = (
    *("tests", "tests data path", "tests simulation", "cluster tests", "cluster tests of lus", "mgr module", "hostile peers"),
    *("qa kill", "qa round-trip", "qa stale-write", "qa released", "qa interfaces", "suite conformance"),
)
_DATA = (
    *("qa differential", "qa native-faults", "qa native-stalls", "qa full-pool", "qa group-snapshots", "qa operations", "qa zero-detection"),
    *("qa slow-path", "qa paused-host", "qa moved-copy", "qa site-loss", "qa rbd-commands", "suite durability", "suite stale-write"),
    *("qa map-backup", "qa recovery-sample", "qa other-clients", "qa site-oracle", "qa mirror-restarts"),
)
_AVAILABILITY = ("qa outages", "qa partitions", "qa two-daemons", "qa crashing-disk", "qa hung-data-pool", "qa many-lus", "suite failover")
_ACCESS = ("qa revocation", "qa confirmations", "qa address-rules", "qa withdrawn-keys", "qa admission", "suite auth", "suite admin-model")
_LINUX = ("suite thrash", "suite upgrade")
# Without the builds and the cluster that these steps need.
STEPS = frozenset((*_BASE, *_DATA, *_AVAILABILITY, *_ACCESS, *_LINUX))


def defer_last_release(steps: Sequence[Step]) -> list[Step]:
    """Only a guest needs the last release, so its build gets the CPU time that the checks leave. In --full, the lints take that time."""
    return [dataclasses.replace(step, stage=Stage.CHECKS, background=True) if step.name == tiers.BUILD_LAST_RELEASE else step for step in steps]
