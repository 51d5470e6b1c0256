"""
Inject random faults under host I/O and admin commands
"""

import contextlib
import errno
import logging
import pathlib
import random
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import gevent
from teuthology import misc
from teuthology.exceptions import CommandFailedError, ConfigError
from teuthology.orchestra import run

from tasks import ceph, lusd  # type: ignore[attr-defined]  # ceph is that of ceph.git, or of qa/lib/teuth/standins

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import native  # noqa: E402
import path_rounds  # noqa: E402
import qa  # noqa: E402
import remote_client  # noqa: E402
import thrash  # noqa: E402
from nvme_linux import load, testbed  # noqa: E402
from portals import (
    floating,  # noqa: E402
    single_path,  # noqa: E402
)

log = logging.getLogger(__name__)

DEFAULTS = {
    "client": "client.0",
    "seconds": 600,
    "rounds": None,
    "disks": 8,
    "writers": 3,
    "portals": 3,
    "addresses": None,
    "nvme": True,
    "prove": True,
    "seed": None,
}
IQN = "iqn.2026-11.io.lus.qa:thrash"
IMAGE = "rbd/qa-thrash-%d"
CREATED_PREFIX = "rbd/qa-thrash-made-"
SIZE_MIB = 16
# Few blocks, so that overwrites and COMPARE AND WRITE hit each one often.
BLOCKS = 512
# The job fails if a command completes on no path within this time.
IO_TIMEOUT_SECONDS = 90
# The delay between two admin commands, and how long a failed one is retried.
PAUSE_SECONDS = 0.5
RETRY_SECONDS = 60
HEALTHY = {"wait-for-healthy": False}


def task(ctx: Any, config: Any) -> None:
    """
    Kill daemons, stop them, cut them off from hosts, from Ceph or from each other, drain
    and restart them, move LUs, kill OSDs and the monitor, at random and several at once,
    while a host with a path to every daemon writes, and an administrator creates, maps,
    resizes and removes LUs. Each floating portal has one more host, QEMU with a single path
    and its own disk, and `lus portal move` is one of the faults.

    One daemon and two replicas always stay up, so no error may reach a host; no
    acknowledged write may be lost, undone, torn or misplaced, and none may land late or
    twice; the LUs and LUNs match the admin commands; and after each round every daemon is
    up, every LU served and every portal active within two minutes (qa/lib/thrash.py).
    Some of the hosts' reads must be native.

    For example::

        overrides:
          lusd:
            cuts: true
        tasks:
        - install:
        - ceph:
        - lusd:
        - lus_thrash:
            seconds: 3600

    Keys, all optional; `overrides: lus_thrash:` is merged into them:

        client: client.0        where the client runs
        seconds: 600            no round starts after this time
        rounds: unlimited       the maximum number of rounds
        disks: 8
        writers: 3              for each disk, each with one command in flight
        portals: 3              floating portals, each with a single-path host
        addresses: [ADDRESS/PREFIX]     for these portals: unused addresses of the hosts'
                                network. qa/run needs none
        nvme: true              a Linux guest also runs fio over NVMe/TCP, with native multipath
        prove: true             first corrupt blocks, to test the verifier
        seed: QA_SEED or random determines all faults and commands; it is logged
    """
    config = lusd.merged(ctx, config, "lus_thrash", DEFAULTS)
    role = config["client"]
    (remote,) = ctx.cluster.only(role).remotes
    seed = qa.seed() if config["seed"] is None else int(config["seed"])
    log.info("seed %d", seed)
    # The single-path hosts' disks follow those of the multipath host.
    images = [IMAGE % number for number in range(config["disks"] + config["portals"])]
    portals = ",".join(lusd.portal(ctx, id_) for id_ in lusd.daemon_ids(ctx))
    where = [portals, IQN, ",".join(str(lun) for lun in range(config["disks"]))]
    daemons = lusd.Daemons(ctx)
    if len(daemons.ids()) < 2:
        raise ConfigError("task lus_thrash: at least two daemons are required")
    with _reporting_seed(seed), remote_client.compiled(ctx, remote, role, "multipath") as folder, remote_client.disks(remote, IQN, images, SIZE_MIB):
        administrator = thrash.Administrator(_RetryingLus(daemons.lus), IQN, CREATED_PREFIX, images, seed)
        thrasher = thrash.Thrasher(daemons, _Ceph(ctx), administrator, seed, log.info)
        host = remote_client.Host(remote, folder, "multipath", config["seconds"] * 2 + RETRY_SECONDS * 10)
        with remote_client.kept(ctx, remote, role, folder, "multipath") as path, _in_background(administrator):
            rounds = path_rounds.Rounds(host, where, path, log.info, ["--noop", "1", "--noop-timeout", "2", "--replacement-timeout", "1"])
            options = ["--blocks", BLOCKS, "--patience", IO_TIMEOUT_SECONDS]
            if config["prove"]:
                rounds.prove(*options)
                rounds.prove_doubled(*options)
            writing = ["--writers", config["writers"], "--seconds", host.seconds, "--swaps", "--every-path"]
            with _single_path_hosts(ctx, config, remote, thrasher), _nvme_host(ctx, config, thrasher), native.expected(daemons, log.info) as meter:
                numbers = _round_numbers(config["seconds"], config["rounds"], meter)
                rounds.run(thrasher, numbers, random.Random(seed), *options, *writing)
        log.info("seed %d: %d rounds, recovered within %.1f s; %d changes by the administrator", seed, thrasher.number, thrasher.slowest, administrator.count)


@contextlib.contextmanager
def _single_path_hosts(ctx: Any, config: Any, remote: Any, thrasher: thrash.Thrasher) -> Iterator[None]:
    """
    Add the floating portals, and run a host on each for the duration of the block
    """
    hosts = contextlib.ExitStack()

    def spawn(words: list[str]) -> Any:
        # The shell prints the pid, because closing its input does not end a QEMU that waits for I/O.
        process = remote.run(args=["sh", "-c", 'echo $$; exec "$@"', "sh", *words], stdin=run.PIPE, stdout=run.PIPE, wait=False, check_status=False)
        hosts.callback(end, process, int(process.stdout.readline()))
        return process

    def end(process: Any, pid: int) -> None:
        if not process.finished:
            remote.run(args=["kill", "-KILL", str(pid)], check_status=False)
        process.wait()

    addresses = floating.addresses(ctx, config["addresses"], config["portals"])
    with floating.portals(_RetryingLus(thrasher.daemons.lus), addresses) as portals, hosts:
        thrasher.portals = list(portals)
        for lun, portal in enumerate(portals.values(), config["disks"]):
            options = f"driver=iscsi,transport=tcp,portal={portal},target={IQN},lun={lun},initiator-name={IQN}-host{lun}"
            host = single_path.Host(f"the host at {portal}", spawn(single_path.command(options)))
            thrasher.single_path_hosts.append(hosts.enter_context(host.running(log.info)))
        yield
    log.info("%d floating portals, moved %d times by command", len(portals), thrasher.portal_moves)


@contextlib.contextmanager
def _nvme_host(ctx: Any, config: Any, thrasher: thrash.Thrasher) -> Iterator[None]:
    """
    Run the NVMe host for the duration of the block. Its disk is one of those that the thrasher moves
    """
    if not config["nvme"]:
        yield
        return
    guest = testbed.started(lusd.Daemons(ctx), pathlib.Path(ctx.archive), log.info, kernel="6.12")
    with guest as bed, bed.subsystem("thrash"), load.running(bed, config["prove"]) as await_progress:
        # The thrasher shares this list with the administrator.
        thrasher.images.extend(bed.images)
        thrasher.after_round.append(await_progress)
        yield


def _round_numbers(seconds: float, rounds_max: int | None, meter: native.Meter) -> Iterator[int]:
    """
    Yield round numbers until a limit is reached. The meter is sampled after each round, because the
    next one may restart daemons
    """
    end = time.monotonic() + seconds
    number = 0
    while time.monotonic() < end and number != rounds_max:
        number += 1
        yield number
        meter.sample()


@contextlib.contextmanager
def _reporting_seed(seed: int) -> Iterator[None]:
    """
    Add the command that reproduces the run to any exception
    """
    try:
        yield
    except Exception as error:
        again = f"echo 'overrides: {{lus_thrash: {{seed: {seed}}}}}' >seed.yaml && qa/run lus/thrash --override seed.yaml"
        raise RuntimeError(f"seed {seed}: {error}\nTo reproduce: {again}") from error


@contextlib.contextmanager
def _in_background(administrator: thrash.Administrator) -> Iterator[None]:
    """
    Run admin commands in the background for the duration of the block, and propagate their failures
    """

    def work() -> None:
        while True:
            administrator.step()
            time.sleep(PAUSE_SECONDS)

    worker = gevent.spawn(work)
    try:
        yield
        if worker.ready():
            worker.get()
    finally:
        worker.kill()
        administrator.remove()


class _RetryingLus:
    """
    Retry a failed `lus` command. Each command is idempotent, except a removal that is stored but unconfirmed
    """

    def __init__(self, lus: Callable[..., str]) -> None:
        self.lus = lus

    def __call__(self, *words: str) -> str:
        end = time.monotonic() + RETRY_SECONDS
        while True:
            try:
                return self.lus(*words)
            except CommandFailedError as error:
                if time.monotonic() > end:
                    raise
                log.info("`lus %s` is retried: %s", " ".join(words), error)
                if error.exitstatus == errno.EAGAIN and words[1] in ("rm", "unmap") and "--if-exists" not in words:
                    words = (*words, "--if-exists")
            time.sleep(PAUSE_SECONDS)


class _Ceph:
    """
    The implementation of `thrash.Ceph` for teuthology
    """

    def __init__(self, ctx: Any) -> None:
        self.ctx = ctx

    def osds(self) -> list[str]:
        return [f"osd.{id_}" for id_ in misc.all_roles_of_type(self.ctx.cluster, "osd")]

    def kill(self, role: str) -> None:
        self._daemon(role).stop()

    def start(self, role: str) -> None:
        self._daemon(role).restart()

    def await_recovery(self) -> None:
        ceph.healthy(self.ctx, HEALTHY)

    def _daemon(self, role: str) -> Any:
        _, type_, id_ = misc.split_role(role)
        return self.ctx.daemons.get_daemon(type_, id_)
