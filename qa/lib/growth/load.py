"""The verified load that runs throughout: about 40 small commands a second, from hosts with and without multipath."""

import collections
import contextlib
import itertools
import os
import pathlib
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence

import clusters
import kill_rounds
import local_client
import nvme_host
import path_rounds
import qa
from admin_model.nvme_multipath import KATO_MS
from cut_off import hosts
from portals import single_path

TARGET, SUBSYSTEM = f"{qa.IQN}:soak", "nqn.2026-11.io.lus.qa:soak"
# One disk of each protocol for each daemon, in the order of their LUNs. The last one is for the host at the floating portal.
ISCSI_DISKS, NVME_DISKS = ([f"rbd/soak-{protocol}{number}" for number in range(3)] for protocol in ("iscsi", "nvme"))
SINGLE_PATH_DISK = "rbd/soak-single-path"
DISKS = [*ISCSI_DISKS, *NVME_DISKS, SINGLE_PATH_DISK]
NVME_BLOCKS = 256
PATIENCE_S = 180
# The writer ends when it is told to. Its own default is an hour.
WRITER_OPTIONS = ("--seconds", "31536000", "--writers", "1", "--largest", "8", "--pause", "0.2", "--blocks", "512", "--swaps", "--every-path")
TIMEOUTS = ("--patience", str(PATIENCE_S), "--noop", "1", "--noop-timeout", "2", "--replacement-timeout", "1")


def nvme_portals(cluster: clusters.Cluster) -> list[str]:
    return str(cluster.env["LUS_NVME_PORTALS"]).split()


def create_disks(cluster: clusters.Cluster) -> None:
    cluster.lus("lu", "create", *DISKS, "16M")
    for target, disks in ((TARGET, [*ISCSI_DISKS, SINGLE_PATH_DISK]), (SUBSYSTEM, NVME_DISKS)):
        cluster.lus("target", "create", target, "--open")
        cluster.lus("lun", "map", target, *disks)


class _NvmePath(hosts.NvmePath):
    def __init__(self, portal: str, name: str) -> None:
        self._controller = nvme_host.Controller(portal, SUBSYSTEM, nvme_host.Host(f"{SUBSYSTEM}:{name}", kato_ms=KATO_MS), scan=False)


class _NvmeHost(hosts.Host):
    """Verifies each block before it writes it again, which is after more than a round of faults."""

    def __init__(self, portals: Sequence[str], disk: int) -> None:
        super().__init__(f"host{disk}", _NvmePath, [*portals[disk:], *portals[:disk]], disk, 0)
        # Sends the host back to its first portal. Otherwise all hosts would end up at the daemon that never fails.
        self.fail_back = threading.Event()
        self._written: dict[int, bytes] = {}

    def run(self) -> None:
        try:
            for self._block in itertools.cycle(range(NVME_BLOCKS)):
                if self._ending.wait(hosts.PAUSE_S):
                    break
                if self.fail_back.is_set() and self.paths_lost % len(self._portals):
                    self._drop_path()
                    self.paths_lost = 0
                self.fail_back.clear()
                qa.require(self._complete(b"") in (self._written.get(self._block, bytes(hosts.BLOCK)), None), f"block {self._block} has wrong data")
                self._written[self._block] = os.urandom(hosts.BLOCK)
                self._complete(self._written[self._block])
        except Exception as error:
            self.error = error
        self._drop_path()

    def await_progress(self) -> None:
        before = self.progressed
        qa.await_true(f"the NVMe {self.name} goes on", lambda: self.error or self.progressed > before, PATIENCE_S)
        qa.require(not self.error, f"the NVMe {self.name} failed: {self.error!r}")


@contextlib.contextmanager
def running(cluster: clusters.Cluster, floating_portal: str, log: pathlib.Path, seed: int) -> Iterator[Callable[[], None]]:
    """Yields a function that fails once for each host that has stopped working. The iSCSI hosts verify all their blocks at the end."""
    multipath = local_client.Host("multipath", log)
    where = [",".join(cluster.portals), TARGET, ",".join(map(str, range(len(ISCSI_DISKS)))), str(log)]
    writer = multipath.begin(["write", *where, *WRITER_OPTIONS, *TIMEOUTS, "--seed", str(seed)])
    options = f"driver=iscsi,transport=tcp,portal={floating_portal},target={TARGET},lun={len(ISCSI_DISKS)},initiator-name={TARGET}-single-path"
    qemu = single_path.Host("QEMU", qa.spawn(single_path.command(options), stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    nvme = [_NvmeHost(nvme_portals(cluster), disk) for disk in range(len(NVME_DISKS))]

    def check_writer() -> None:
        if writer.ended():
            raise qa.Failed(f"the multipath host has ended: {writer.result()}")

    working = collections.deque([check_writer, qemu.await_progress, *(host.await_progress for host in nvme)])

    def check() -> None:
        # A host that has failed leaves the queue.
        for _ in range(len(working)):
            check_host = working.popleft()
            check_host()
            working.append(check_host)
        for host in nvme:
            host.fail_back.set()

    with contextlib.ExitStack() as stack:
        stack.enter_context(qemu.running(qa.say))
        for host in nvme:
            host.start()
            stack.callback(host.end)
        check()
        yield check
        check()
    qa.say(f"the NVMe hosts: {sum(len(host.completions) for host in nvme)} commands, no error, no wrong data")
    writer.tell("end")
    status, out, errors = writer.result()
    qa.require(status == 0 and not any(kill_rounds.report(out)[kind] for kind in path_rounds.AMISS), f"the multipath host ended with {status}: {out}{errors}")
    checked, found, errors = multipath.run(["check", *where]).result()
    qa.require(checked == 0, f"the multipath host's data is damaged: {found}{errors}")
    qa.say(f"the multipath host: {kill_rounds.report(out)['acknowledged']} writes, no error, data intact")
