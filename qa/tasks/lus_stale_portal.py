"""
Move a floating portal while a write is pending behind its old holder
"""

import logging
import pathlib
import sys
from typing import Any

from teuthology.exceptions import ConfigError

from tasks import lusd

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import native  # noqa: E402
import remote_client  # noqa: E402
from portals import (
    floating,  # noqa: E402
    stale_portal_rounds,  # noqa: E402
)

log = logging.getLogger(__name__)

DEFAULTS = {"client": "client.0", "kind": "stop", "rounds": 8, "addresses": None}
IQN = "iqn.2026-11.io.lus.qa:stale-portal"
IMAGE = "rbd/qa-stale-portal"
CLIENT_SECONDS = 300
ROUNDS_PER_MIB = 16


def task(ctx: Any, config: Any) -> None:
    """
    A host with one path writes through a floating portal, and the write is held back on the
    holder's node. The portal moves. The host reconnects, repeats the write at once and writes
    newer data. Then the old write is released: the newer data must stand.

    A holder that fails forwards in half of the rounds, and owns the disk in the others. The host
    changes its ISID in every other round. A control round without a floating portal first shows
    that the released write does overwrite newer data there, and that this is detected.

    The task needs three daemons, `overrides: {lusd: {cuts: true}}`, and iproute2 on their
    nodes. Ceph's network must be IPv4.

    Keys, all optional; `overrides: lus_stale_portal:` is merged into them:

        client: client.0    where the host runs
        kind: stop          why the portal moves:
            stop            the holder gets SIGSTOP
            cut             the holder is cut off from all networks, or from Ceph
            kill            the holder gets SIGKILL
            move            `lus portal move`, while a forwarder or its link to the owner stalls
                            for 2 s. The link stalls at least until the newer data is written
            move-brief      `lus portal move`, while the link stalls only until the newer data is
                            written. This is usually too short for any timeout to discard the write
        rounds: 8
        addresses: [ADDRESS/PREFIX]     an unused address of the hosts' network. qa/run needs none
    """
    config = _merged(ctx, config)
    role = config["client"]
    (remote,) = ctx.cluster.only(role).remotes
    daemons = lusd.Daemons(ctx)
    if len(daemons.ids()) != 3:
        raise ConfigError("task lus_stale_portal needs three daemons")
    prefixed = floating.addresses(ctx, config["addresses"], 1)
    address = prefixed[0].partition("/")[0]
    with (
        remote_client.compiled(ctx, remote, role, "stale") as checker_folder,
        remote_client.compiled(ctx, remote, role, "reconnect") as folder,
        remote_client.disks(remote, IQN, [IMAGE], config["rounds"] // ROUNDS_PER_MIB + 1),
        remote_client.kept(ctx, remote, role, folder, "reconnect") as path,
    ):
        writer = remote_client.Host(remote, folder, "reconnect", CLIENT_SECONDS)
        checker = remote_client.Host(remote, checker_folder, "stale", CLIENT_SECONDS)
        setup = stale_portal_rounds.Setup(daemons, writer, checker, lambda: _export(remote, f"{folder}/image"), IQN, IMAGE, address, log.info)
        rounds = stale_portal_rounds.Rounds(setup)
        rounds.prove(path)
        with floating.portals(daemons.lus, prefixed), native.expected(daemons, log.info):
            rounds.run(config["kind"], config["rounds"], path)


def _merged(ctx: Any, config: Any) -> Any:
    config = lusd.merged(ctx, config, "lus_stale_portal", DEFAULTS)
    if config["kind"] not in stale_portal_rounds.KINDS:
        raise ConfigError(f"task lus_stale_portal: the kind is one of {', '.join(stale_portal_rounds.KINDS)}, not {config['kind']}")
    if config["rounds"] < 1:
        raise ConfigError("task lus_stale_portal: rounds must be at least 1")
    return config


def _export(remote: Any, path: str) -> str:
    remote.run(args=["rm", "-f", "--", path])
    remote.run(args=["sudo", "rbd", "--cluster", "ceph", "export", "--no-progress", IMAGE, path])
    remote.run(args=["sudo", "chmod", "a+r", "--", path])
    return path
