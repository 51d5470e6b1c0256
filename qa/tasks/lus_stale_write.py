"""
Let a daemon go on with writes that its host gave up on
"""
import json
import logging
import pathlib
import random
import signal
import sys
import time

from tasks import lusd
from teuthology.exceptions import ConfigError

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import faults  # noqa: E402
import kill_rounds  # noqa: E402
import native  # noqa: E402
import qa  # noqa: E402
import remote_client  # noqa: E402
import stale_rounds  # noqa: E402

log = logging.getLogger(__name__)

DEFAULTS = {
    "client": "client.0",
    "kind": "inside",
    "forwarded": False,
    "rounds": 1,
    "disks": 5,
    "depth": 8,
    "seed": None,
}
IQN = "iqn.2026-11.io.lus.qa:stale"
IMAGE = "rbd/qa-stale-%d"
SIZE_MIB = 4
CLIENT_SECONDS = 600
# Longer than the pauses after which RADOS' messengers connect anew (15 s), and TCP sends again.
SETTLE_SECONDS = 20
# A fence is for years.
FENCED_DAYS = 365
POLL_SECONDS = 0.3
# Within which fences that are gone have to stand again.
FENCES_BACK_SECONDS = 8


def task(ctx, config):
    """
    Let the daemon that owns most LUs stand still, or cut it off from Ceph, with writes
    inside; write newer data to the same blocks through the other daemon, which took the
    LUs over; let the old one go on: the newer data must stand.

    The client (qa/clients/stale.c, compiled on the client's machine) holds the old
    connection all the while: it must end, or each write must be refused. What stands is read
    through the new daemon and by `rbd export`. The RADOS client by which the old daemon
    held each LU must be on the blocklist, for years. First it is proved that an old write
    would be found: one is planted. No daemon is moved to meanwhile (`lus set nomove`).
    Some of the reads must be native.

    For example::

        tasks:
        - install:
        - ceph:
        - lusd:
        - lus_stale_write:
            kind: librbd
            rounds: 20

    Keys, all optional; `overrides: lus_stale_write:` is merged into them:

        client: client.0        where the client runs
        kind: inside            where the writes are:
            socket              in the socket: SIGSTOP, and then they are sent
            inside              anywhere: SIGSTOP at a random moment of a load
            librbd              in librbd, which cannot send them: cut off from Ceph, and
                                SIGSTOP once they are there
            cut                 anywhere, and the daemon runs on: cut off from Ceph at a
                                random moment of a load
                                these two need `overrides: {lusd: {cuts: true}}`
            cleared             as inside, and before the daemon goes on somebody clears the
                                blocklist: the other daemon has to put the fences back
            restart             anywhere: killed at a random moment of a load, and started
            given-up            in a daemon that sends them on to the owner and stands still
            parted              on the way between such a daemon and the owner, which are cut
                                off from each other (needs `cuts`, too)
        forwarded: false        whether the old connection is to the daemon that does not own
                                the LUs; always so for the last two kinds
        rounds: 1
        disks: 5
        depth: 8                blocks of each disk; there is one write to each
        seed: QA_SEED or random of the moments; it is logged
    """
    config = _merged(ctx, config)
    role = config["client"]
    (remote,) = ctx.cluster.only(role).remotes
    seed = qa.seed() if config["seed"] is None else int(config["seed"])
    log.info("seed %d", seed)
    images = [IMAGE % number for number in range(config["disks"])]
    with remote_client.compiled(ctx, remote, role, "stale") as folder, remote_client.disks(remote, IQN, images, SIZE_MIB):
        host = remote_client.Host(remote, folder, "stale", CLIENT_SECONDS)
        gateway = _Gateway(ctx, remote, images, folder, config)
        remote_client.lus(remote, "set", "nomove")
        try:
            with remote_client.kept(ctx, remote, role, folder, "stale") as path, native.expected(lusd.Daemons(ctx), log.info):
                rounds = stale_rounds.Rounds(host, gateway, IQN, path, log.info)
                rounds.run(config["kind"], config["rounds"], random.Random(seed), config["depth"])
        finally:
            remote_client.lus(remote, "unset", "nomove")


def _merged(ctx, config):
    config = lusd.merged(ctx, config, "lus_stale_write", DEFAULTS)
    if config["kind"] not in stale_rounds.KINDS:
        raise ConfigError("task lus_stale_write: the kind is one of %s, not %s" % (", ".join(stale_rounds.KINDS), config["kind"]))
    return config


class _Gateway:
    """
    Two daemons, as the rounds of qa/lib take them
    """

    def __init__(self, ctx, remote, images, folder, config):
        if len(lusd.daemon_ids(ctx)) != 2:
            raise ConfigError("task lus_stale_write takes two daemons")
        self.ctx = ctx
        self.remote = remote
        self.images_of_luns = images
        self.folder = folder
        self.strikes_forwarder = config["kind"] in stale_rounds.OF_FORWARDERS
        self.is_forwarded = config["forwarded"] or self.strikes_forwarder
        self.victim = None
        self.luns = []
        self.holders = []
        self.before = 0

    def begin(self):
        owners = self._served()
        owner, forwarder = sorted(owners, key=lambda id_: -len(owners[id_]))
        self.victim = forwarder if self.strikes_forwarder else owner
        self.luns = owners[owner]
        self.before = lusd.up_from(self.ctx, self.victim)
        infos = [json.loads(remote_client.lus(self.remote, "lu", "info", self.images_of_luns[lun], "-f", "json")) for lun in self.luns]
        self.holders = sorted({info["record"]["holder"]["addr"] for info in infos})
        log.info("lus.%s has the LUNs %s, by %s", owner, self.luns, ", ".join(self.holders))
        return lusd.portal(self.ctx, forwarder if self.is_forwarded else owner), self.luns

    def stop(self):
        lusd.signal_daemon(self.ctx, self.victim, signal.SIGSTOP)

    def resume(self):
        lusd.signal_daemon(self.ctx, self.victim, signal.SIGCONT)

    def cut(self):
        lusd.cut_daemon(self.ctx, self.victim, "ceph")

    def part(self):
        lusd.cut_daemon(self.ctx, self.victim, "peers")

    def heal(self):
        lusd.heal_daemon(self.ctx, self.victim)

    def kill(self):
        lusd.kill_daemon(self.ctx, self.victim)

    def start(self):
        lusd.start_daemon(self.ctx, self.victim)

    def clear(self):
        self.remote.run(args=["sudo", "ceph", "--cluster", "ceph", "osd", "blocklist", "clear"])
        time.sleep(FENCES_BACK_SECONDS)

    def other(self):
        (other,) = [id_ for id_ in lusd.daemon_ids(self.ctx) if id_ != self.victim]
        end = time.monotonic() + faults.SERVED_S
        while not set(self.luns) <= set(self._served()[other]):
            if time.monotonic() > end:
                raise kill_rounds.Broken("the LUNs %s do not go on at lus.%s" % (self.luns, other))
            time.sleep(POLL_SECONDS)
        return lusd.portal(self.ctx, other)

    def settle(self):
        if not self.strikes_forwarder:
            # It finds that it was declared down, and registers anew.
            lusd.wait_until_up(self.ctx, self.victim, self.before)
        time.sleep(SETTLE_SECONDS)
        # A forwarder that was declared down again and again takes its time.
        lusd.wait_until_up(self.ctx, self.victim)

    def images(self):
        files = []
        for lun in self.luns:
            files.append("%s/image.%d" % (self.folder, lun))
            self.remote.run(args=["rm", "-f", "--", files[-1]])
            self.remote.run(args=["sudo", "rbd", "--cluster", "ceph", "export", "--no-progress", self.images_of_luns[lun], files[-1]])
            self.remote.run(args=["sudo", "chmod", "a+r", "--", files[-1]])
        return files

    def fenced(self):
        if self.strikes_forwarder:
            return
        listed = self.remote.sh(["sudo", "ceph", "--cluster", "ceph", "osd", "blocklist", "ls", "-f", "json"])
        # A second list follows, of networks.
        fences, _ = json.JSONDecoder().raw_decode(listed.lstrip())
        until = {fence["addr"]: fence["until"] for fence in fences}
        least = time.strftime("%Y-%m-%d", time.gmtime(time.time() + FENCED_DAYS * 86400))
        for holder in self.holders:
            if until.get(holder, "") < least:
                raise kill_rounds.Broken("the client %s of the old daemon is not fenced: %s" % (holder, until))
        log.info("fenced: %s", {holder: until[holder] for holder in self.holders})

    def _served(self):
        return remote_client.served(self.remote, lusd.daemon_ids(self.ctx), self.images_of_luns)
