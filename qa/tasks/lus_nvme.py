"""
Scenarios with the NVMe/TCP host of the Linux kernel
"""

import logging
import pathlib
import sys
from typing import Any

from teuthology.exceptions import ConfigError

from tasks import lusd

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import qa  # noqa: E402
from nvme_linux import access, copies, disk, multipath, procedures, protocols, stale, stas, testbed, tls  # noqa: E402

log = logging.getLogger(__name__)

DEFAULTS: dict[str, Any] = {"kernel": None, "cpus": 1, "systemd": False, "scenarios": []}
SCENARIOS = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (
        *(disk.protocol, disk.commands, disk.events, disk.discovery_events, disk.limits, disk.file_system, disk.administration),
        *(access.reservations, access.authentication, tls.tls_lifecycle, tls.tls_reboot, tls.tls_clients, protocols.properties),
        *(procedures.host_files, procedures.other_site, procedures.access_changes),
        *(stale.control, stale.held_write, stale.held_first_write, stale.held_across_move, stale.held_two_hosts),
        *(multipath.policies, multipath.dirty_disconnect, multipath.pauses, multipath.no_path, copies.copy, stas.stas),
    )
}


def task(ctx: Any, config: Any) -> None:
    """
    Boot one Linux guest, and run scenarios of qa/lib/nvme_linux in it, each with a subsystem
    of its own. A failed scenario does not stop the others.

    The task needs the daemons a, b and c with `cuts: true`. It runs only under qa/run,
    because it attaches the guest to the bridge of tools/vstart.

    Keys; `overrides: lus_nvme:` is merged into them:

        scenarios: [protocol, held-write]
        kernel: "6.12"          by default, Debian's default kernel; trixie and forky are guests of those releases
        cpus: 1                 Linux connects one I/O queue for each
        systemd: false          whether the guest runs systemd
    """
    config = lusd.merged(ctx, config, "lus_nvme", DEFAULTS)
    if not config["scenarios"] or not set(config["scenarios"]) <= set(SCENARIOS):
        raise ConfigError(f"task lus_nvme: the scenarios are some of {', '.join(SCENARIOS)}")
    if not getattr(ctx, "local", None):
        raise ConfigError("task lus_nvme runs only under qa/run")
    failures = []
    guest = {"kernel": config["kernel"], "cpus": config["cpus"], "systemd": config["systemd"], "vstart": pathlib.Path(ctx.local["cluster"])}
    with testbed.started(lusd.Daemons(ctx), pathlib.Path(ctx.archive), log.info, **guest) as bed:
        for name in config["scenarios"]:
            try:
                with bed.subsystem(name):
                    SCENARIOS[name](bed)
                log.info("%s passed", name)
            except qa.Failed as error:
                log.exception("%s failed", name)
                failures.append(f"{name}: {error}")
    qa.require(not failures, "\n".join(failures))
