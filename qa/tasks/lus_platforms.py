"""
Scenarios with the storage tools of OpenStack, libvirt and Pacemaker
"""

import contextlib
import logging
import pathlib
import signal
import sys
from collections.abc import Iterator
from typing import Any

from teuthology.exceptions import ConfigError

from tasks import lusd

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import qa  # noqa: E402
from platforms import libvirt, names, openstack, testbed, watchdogs  # noqa: E402
from portals import floating  # noqa: E402

log = logging.getLogger(__name__)

DEFAULTS: dict[str, Any] = {"scenarios": [], "addresses": None}
SCENARIOS = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (
        *(names.one_name, names.resize, watchdogs.watchdogs),
        *(openstack.os_brick_one_path, openstack.os_brick_multipath, openstack.os_brick_nvme),
        *(libvirt.libvirt_direct_pool, libvirt.libvirt_kernel_pool),
    )
}


class Ceph:
    """
    Ceph as qa/lib/platforms takes it
    """

    def __init__(self, ctx: Any) -> None:
        self._ctx = ctx

    def run(self, *words: str) -> None:
        lusd._first_mon(self._ctx).run(args=["sudo", *words])

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        daemons = [daemon for role in ("mon", "osd") for daemon in self._ctx.daemons.iter_daemons_of_role(role)]
        try:
            for daemon in daemons:
                daemon.signal(signal.SIGSTOP)
            yield
        finally:
            for daemon in daemons:
                daemon.signal(signal.SIGCONT)


def task(ctx: Any, config: Any) -> None:
    """
    Boot one Linux guest, and run scenarios of qa/lib/platforms in it, each with a target
    of its own. A failed scenario does not stop the others.

    The task needs daemons with `cuts: true`. It runs only under qa/run, because it attaches
    the guest to the bridge of tools/vstart.

    Keys; `overrides: lus_platforms:` is merged into them:

        scenarios: [one-name, os-brick-multipath]
        addresses: null         a floating address for each daemon, as ADDRESS/PREFIX; by default from tools/vstart
    """
    config = lusd.merged(ctx, config, "lus_platforms", DEFAULTS)
    if not config["scenarios"] or not set(config["scenarios"]) <= set(SCENARIOS):
        raise ConfigError(f"task lus_platforms: the scenarios are some of {', '.join(SCENARIOS)}")
    if not getattr(ctx, "local", None):
        raise ConfigError("task lus_platforms runs only under qa/run")
    daemons, failures = lusd.Daemons(ctx), []
    addresses = floating.addresses(ctx, config["addresses"], len(daemons.ids()))
    with testbed.started(daemons, Ceph(ctx), addresses, pathlib.Path(ctx.archive), pathlib.Path(ctx.local["cluster"]), log.info) as bed:
        for name in config["scenarios"]:
            try:
                with bed.scenario(name):
                    SCENARIOS[name](bed)
                log.info("%s passed", name)
            except qa.Failed as error:
                log.exception("%s failed", name)
                failures.append(f"{name}: {error}")
    qa.require(not failures, "\n".join(failures))
