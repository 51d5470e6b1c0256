"""
Disturb daemons under a host with several paths
"""
import contextlib
import itertools
import json
import logging
import pathlib
import random
import signal
import sys
import time

from tasks import lusd
from teuthology import misc
from teuthology.exceptions import CommandFailedError, ConfigError

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import faults  # noqa: E402
import mixed_versions  # noqa: E402
import path_rounds  # noqa: E402
import qa  # noqa: E402
import remote_client  # noqa: E402
from nvme_linux import load, testbed  # noqa: E402

log = logging.getLogger(__name__)

DEFAULTS = {
    "client": "client.0",
    "fault": "kill",
    "rounds": 3,
    "disks": 6,
    "seconds": 60,
    "before": "0466af5",
    "all_hosts": False,
    "writers": 4,
    "largest": 96,
    "seed": None,
    "limits": {"noop": 1, "noop-timeout": 2, "replacement-timeout": 1},
}
BUILD_RELEASED = str(pathlib.Path(__file__).resolve().parents[1] / "lib" / "build-released")
IQN = "iqn.2026-11.io.lus.qa:failover"
IMAGE = "rbd/qa-failover-%d"
SIZE_MIB = 16
# What the client writes to of each: few enough blocks that they are rewritten often.
BLOCKS = 2048
CLIENT_SECONDS = 3600
# Busy processes for each processor.
BUSY = 4
# As many as are looked at.
EVENTS = 1000
# An OSD stands still for so many seconds, in turn: less than the grace of a daemon, more than that, and more than RADOS keeps a silent watch.
OSD_STOPS = (1, 4, 7)
# And all of them run for so many between.
OSD_RUNS = 2
# One deep scrub of all placement groups takes no longer, seconds.
SCRUB_SECONDS = 300


def task(ctx, config):
    """
    Disturb the daemon that owns most LUs, again and again, while a host with a path to
    every daemon writes to all of them: nothing may be lost, and no error may reach it.

    The client (qa/clients/multipath.c, compiled on the client's machine) goes by the path
    whose target port group is in the best state, as dm-multipath does, and logs what it
    submitted and what was acknowledged. First it is proved that this can fail: losses of
    each kind are planted past the log, and each must be found. Then it writes without a
    break through all rounds, and every block is compared with the log.

    For example::

        tasks:
        - install:
        - ceph:
        - lusd:
        - lus_failover:
            fault: stop
            rounds: 20

    Keys, all optional; `overrides: lus_failover:` is merged into them:

        client: client.0        where the client runs
        fault: kill             what befalls the daemon, each round:
            restart             SIGTERM, a clean end, start
            crash               SIGKILL, and a start at once
            kill                SIGKILL; started when its LUs went on by other paths
            stop                SIGSTOP; SIGCONT when they did
            move                `lus lu move` of each of its LUs
            drain               `lus daemon drain`; `lus daemon in` when they did
            cut-ceph            cut off from Ceph, silently; healed when they did
            cut-both            from Ceph and from hosts; healed when they did
            cut-public          from hosts, for 10 s: its LUs stay with it, and wait
                                cuts need `overrides: {lusd: {cuts: true}}`
            osd-pause           `ceph osd pause` for `seconds`: nothing may come of it. The
                                client's limit give-up must be longer
            osd-stop            one OSD after the other gets SIGSTOP, and SIGCONT some seconds
                                later, for `seconds`: nothing may come of it
            deep-scrub          of all placement groups, again and again for `seconds`:
                                nothing may come of it
            upgrade             `before` runs everywhere; each round restarts the next daemon
                                with the version that is tested, as `lus upgrade status`
                                says, then each with `before` again, and so on
            overload            four busy processes for each processor of each machine with
                                a daemon, for `seconds`: nothing may come of it
        seconds: 60             of osd-pause, osd-stop, deep-scrub and overload
        before: 0466af5         the commit of an earlier version, which is built (ten minutes)
        all_hosts: false        for an upgrade from 0.5 or later, under qa/run: a Linux guest
                                also runs fio over NVMe/TCP, and hosts of both protocols write
                                through every daemon, with an owner of each version in turn
        rounds: 3
        disks: 6
        writers: 4              of each disk, with a command each
        largest: 96             blocks of 4 KiB of the largest write; four in five have one
        seed: QA_SEED or random of the moments and of what is written; it is logged
        limits:                 the client's (its first lines name them), in seconds.
          noop: 1               With these the figures are LUS' own, and not how long a host
          noop-timeout: 2       waits for a daemon that is gone. They stay as they are
          replacement-timeout: 1    where only others are given

    How long it takes until the first GOOD by another path, and the longest time without a
    GOOD, are logged for each round. They are figures: none is too long, but that an LU
    that does not go on at all fails the job.
    """
    config = _merged(ctx, config)
    role = config["client"]
    (remote,) = ctx.cluster.only(role).remotes
    dice = random.Random(_seed(config))
    images = [IMAGE % number for number in range(config["disks"])]
    limits = [word for name, value in config["limits"].items() for word in ("--" + name, str(value))]
    options = ["--blocks", BLOCKS]
    where = [",".join(lusd.portal(ctx, id_) for id_ in lusd.daemon_ids(ctx)), IQN, ",".join(str(lun) for lun in range(len(images)))]
    with remote_client.compiled(ctx, remote, role, "multipath") as folder, remote_client.disks(remote, IQN, images, SIZE_MIB):
        seconds = CLIENT_SECONDS + config["rounds"] * config["seconds"]
        host = remote_client.Host(remote, folder, "multipath", seconds)
        fault = make_fault(ctx, config["fault"], images, config["seconds"])
        if isinstance(fault, Upgrade):
            fault.go_back(ctx, config["before"])
        with remote_client.kept(ctx, remote, role, folder, "multipath") as path:
            rounds = path_rounds.Rounds(host, where, path, log.info, limits)
            rounds.prove(*options)
            with contextlib.ExitStack() as stack:
                if config["all_hosts"]:
                    options.append("--every-path")
                    bed = stack.enter_context(testbed.started(fault.daemons, pathlib.Path(ctx.archive), log.info, kernel="6.12"))
                    stack.enter_context(bed.subsystem("upgrade"))
                    hosts = load.running(bed, prove=False), mixed_versions.running(fault.daemons.lus, log.info)
                    fault.after_restart = [stack.enter_context(running) for running in hosts]
                rounds.run(fault, config["rounds"], dice, *options, "--writers", config["writers"], "--largest", config["largest"], "--seconds", seconds)


def _merged(ctx, config):
    config = lusd.merged(ctx, config, "lus_failover", DEFAULTS)
    config["limits"] = dict(DEFAULTS["limits"], **config["limits"])
    if config["fault"] not in FAULTS:
        raise ConfigError("task lus_failover: the fault is one of %s, not %s" % (", ".join(FAULTS), config["fault"]))
    if config["all_hosts"] and config["fault"] != "upgrade":
        raise ConfigError("task lus_failover: all_hosts needs the fault upgrade")
    return config


def make_fault(ctx, name, images, seconds, victims=()):
    """
    A fault by its name; `victims` as in qa/lib/faults.py
    """
    if len(lusd.daemon_ids(ctx)) < 2:
        raise ConfigError("there is no other daemon")
    kind = FAULTS[name]
    made = kind(lusd.Daemons(ctx), images, victims)
    if issubclass(kind, Calm):
        made.ctx, made.seconds = ctx, seconds
    return made


def _seed(config):
    seed = qa.seed() if config["seed"] is None else int(config["seed"])
    log.info("seed %d", seed)
    return seed


class Calm(faults.Fault):
    """
    What nobody may be judged for, and no LU may go elsewhere
    """

    moves = False
    # Of `lus events`.
    kinds = ("verdict", "failover", "move", "fence", "register", "retire")

    # Set by `make_fault`.
    ctx = None
    seconds = None

    def strike(self, mark):
        self.happened = self.events()
        return super().strike(mark)

    def heal(self):
        super().heal()
        new = [event for event in self.events() if event not in self.happened]
        if new:
            raise path_rounds.Broken("the daemons were %s, and this came of it: %s" % (self.name, new))
        log.info("nothing came of it: no verdict, no LU elsewhere")

    def events(self):
        """
        What happened so far, but for who leads
        """
        events = json.loads(self.daemons.lus("events", str(EVENTS), "-f", "json"))
        return [(event["epoch"], event["kind"], event["subject"], event["reason"]) for event in events if event["kind"] in self.kinds]

    def ceph(self, *words: str) -> str:
        (mon,) = self.ctx.cluster.only(misc.get_first_mon(self.ctx, {}, "ceph")).remotes
        return mon.sh(["sudo", "ceph", "--cluster", "ceph", *words])


class OsdPause(Calm):
    """
    RADOS stands still, for everybody
    """

    name = "without an answer of RADOS"

    def befall(self, id_, luns):
        self.ceph("osd", "pause")
        time.sleep(self.seconds)

    def undo(self, id_, before):
        self.ceph("osd", "unpause")


class OsdStop(Calm):
    """
    OSDs are slow, and not so slow that Ceph takes them for down. The map and the leader's lease are on one of them
    """

    name = "served by OSDs that stood still"

    def befall(self, id_: str, luns: list[int]) -> None:
        osds = list(self.ctx.daemons.iter_daemons_of_role("osd"))
        end = time.monotonic() + self.seconds
        for seconds in itertools.cycle(OSD_STOPS):
            for osd in osds:
                osd.signal(signal.SIGSTOP)
                try:
                    time.sleep(seconds)
                finally:
                    osd.signal(signal.SIGCONT)
                time.sleep(OSD_RUNS)
            if time.monotonic() > end:
                return


class DeepScrub(Calm):
    """
    OSDs read and compare all that they have, the map too
    """

    name = "served by OSDs that scrubbed"

    def befall(self, id_: str, luns: list[int]) -> None:
        end = time.monotonic() + self.seconds
        while time.monotonic() < end:
            before, late = self.stamps(), time.monotonic() + SCRUB_SECONDS
            self.ceph("osd", "deep-scrub", "all")
            while left := before & self.stamps():
                if time.monotonic() > late:
                    raise path_rounds.Broken("not scrubbed within %d s: %s" % (SCRUB_SECONDS, sorted(left)))
                time.sleep(2)
            log.info("all %d placement groups were scrubbed", len(before))

    def stamps(self) -> set[tuple[str, str]]:
        """
        Each placement group, and when its last deep scrub ended
        """
        return {(pg["pgid"], pg["last_deep_scrub_stamp"]) for pg in json.loads(self.ceph("pg", "ls", "-f", "json"))["pg_stats"]}


class Overload(Calm):
    """
    The daemons' machines have more to do than they can
    """

    name = "short of processors"

    def befall(self, id_, luns):
        remotes = {}
        for id_ in lusd.daemon_ids(self.ctx):
            remote = self.ctx.lusd[id_]["remote"]
            # Remotes may be one machine.
            remotes[remote.sh(["cat", "/proc/sys/kernel/random/boot_id"])] = remote
        # Each in a session of its own: Linux shares the processors among sessions first.
        busy = "setsid -w timeout %d sh -c 'while :; do :; done'" % self.seconds
        script = "for i in $(seq $((%d * $(nproc)))); do %s & done; wait" % (BUSY, busy)
        for proc in [remote.run(args=["sh", "-c", script], wait=False) for remote in remotes.values()]:
            proc.wait()


class Upgrade(faults.Fault):
    """
    Daemons of two versions serve side by side
    """

    name = "restarted with another version"
    moves = False

    old = None
    new = "lusd"
    # From a daemon's start until the next one may end, at most, and where nobody is asked.
    ready_seconds = 120
    settle_seconds = 10
    # Functions that check further hosts.
    after_restart = ()

    def go_back(self, ctx, commit):
        """
        All daemons run the version of `commit`
        """
        remote = ctx.lusd[self.daemons.ids()[0]]["remote"]
        self.old = remote.sh([BUILD_RELEASED, commit]).strip()
        for id_ in self.daemons.ids():
            self._restart(id_, self.old)
        self.daemons.lus("upgrade", "start")
        self.left = self.daemons.ids()
        self.program = self.new

    def strike(self, mark):
        if not self.left:
            self.left = self.daemons.ids()
            self.program = self.old if self.program == self.new else self.new
        self.victims = {}
        id_ = self._next()
        mark()
        self._restart(id_, self.program)
        self.left.remove(id_)
        return []

    def heal(self) -> None:
        super().heal()
        for check in self.after_restart:
            check()

    def _next(self):
        """
        The daemon that may end now, the leader last
        """
        if self.program == self.old:
            # Nobody is asked: those that run the old version have no links, and are no replacement for one that has.
            time.sleep(self.settle_seconds)
            return self.left[0]
        end = time.monotonic() + self.ready_seconds
        while True:
            leader = faults.leader(self.daemons)
            for id_ in sorted(self.left, key=lambda id_: id_ == leader):
                if self._ok_to_stop(id_):
                    return id_
            if time.monotonic() > end:
                raise path_rounds.Broken("lus daemon ok-to-stop lets none of %s end" % ", ".join(self.left))
            time.sleep(1)

    def _ok_to_stop(self, id_):
        try:
            self.daemons.lus("daemon", "ok-to-stop", id_)
        except CommandFailedError:
            return False
        return True

    def _restart(self, id_, program):
        self.daemons.stop(id_)
        self.daemons.run_program(id_, program)
        self.daemons.start(id_)


FAULTS = {**faults.FAULTS, "upgrade": Upgrade, "osd-pause": OsdPause, "osd-stop": OsdStop, "deep-scrub": DeepScrub, "overload": Overload}
