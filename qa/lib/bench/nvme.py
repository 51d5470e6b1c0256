"""The NVMe/TCP parts of the benchmark: SPDK's nvmf_tgt, and lus-load as the host that prepares disks and holds idle controllers."""

import contextlib
import os
import pathlib
import subprocess
import time
from collections.abc import Iterator, Sequence

import nvme_tls
import qa
from bench import probe
from bench.rows import SIZE
from bench.spdk import Rpc, Spdk

NQN = "nqn.2026-11.io.lus.qa"
CONNECTIONS = 2  # of a controller: the admin queue and one I/O queue
_DEFAULT_HOST = "nqn.2026-11.io.lus:load"
_IDLE_CONTROLLERS = 60  # a daemon allows 64 for one host
_CONNECT_S = 60
_SETTLE_S = 2
_NAMESPACE = {"bdev_name": "disk", "nsid": 1}
# Each command of a row fits one capsule or one R2T, as with lusd. A queue holds one command less than its size.
_TRANSPORT = {"trtype": "TCP", "max_queue_depth": 129, "max_io_size": 1 << 20, "in_capsule_data_size": 8192}


class NvmfTgt(Spdk):
    """One nvmf_tgt with one namespace. The namespace keeps its image open, so it is removed while the process is stopped: another client would break the
    image's lock, and blocklist SPDK."""

    _is_paused = False

    @property
    def url(self) -> str:
        return f"nvme://{self.portal}/{self.iqn}/1"

    def _set_up(self, rpc: Rpc, kind: str, size: int, image: str | None) -> None:
        self._create_disk(rpc, kind, size, image)
        host, port = self.portal.split(":")
        rpc.call("nvmf_create_transport", **_TRANSPORT)
        rpc.call("nvmf_create_subsystem", nqn=self.iqn, allow_any_host=True)
        rpc.call("nvmf_subsystem_add_ns", nqn=self.iqn, namespace=_NAMESPACE)
        rpc.call("nvmf_subsystem_add_listener", nqn=self.iqn, listen_address={"trtype": "TCP", "adrfam": "IPv4", "traddr": host, "trsvcid": port})

    def pause(self) -> None:
        self._call("nvmf_subsystem_remove_ns", nqn=self.iqn, nsid=1)
        self._is_paused = True
        super().pause()

    def resume(self) -> None:
        super().resume()
        if self._is_paused:
            self._is_paused = False
            self._call("nvmf_subsystem_add_ns", nqn=self.iqn, namespace=_NAMESPACE)

    def _has_connections(self) -> bool:
        return bool(self._call("nvmf_subsystem_get_qpairs", nqn=self.iqn))


def require_tls(target: qa.Target, folder: pathlib.Path) -> list[str]:
    """Gives a key to lus-load's default host, and returns the options with which lus-load uses it."""
    path = folder / "tls.key"
    path.write_text(nvme_tls.new_key())
    target.cluster.lus("host", "add", target.iqn, _DEFAULT_HOST)
    target.cluster.lus("host", "tls", "set", target.iqn, _DEFAULT_HOST, "-i", path)
    return [f"--tls-key={path}"]


class Host:
    """lus-load on one namespace of the target at `url`."""

    def __init__(self, lus_load: pathlib.Path, url: str, options: Sequence[str] = ()) -> None:
        self._argv = [lus_load, url, *options, f"--size={SIZE}", "--runtime=3600"]
        self._portal = url.split("/")[2]

    def await_namespace(self) -> None:
        write = [*self._argv, "--rw=write", "--number-ios=1"]
        qa.await_true(f"{self._argv[1]} accepts a write", lambda: qa.run(write, check=False).returncode == 0, _CONNECT_S)

    def fill(self) -> None:
        qa.run([*self._argv, "--rw=write", "--bs=256k", "--iodepth=8", f"--number-ios={SIZE // (256 << 10)}"])

    def warm_up(self) -> None:
        """Reads from every object, with a controller for each shard, at other offsets than a measurement."""
        cores = os.cpu_count() or 1
        qa.run([*self._argv, "--iodepth=4", f"--sessions={cores}", f"--number-ios={256 * cores}", f"--seed={time.time_ns()}"])

    def idle_percent(self, pid: int, seconds: float) -> float:
        """The target's CPU use with one controller that only sends Keep Alive, in percent of one core."""
        with self._controllers(pid, 1, "--iodepth=0"):
            return 100 * probe.cpu_rate(pid, seconds)

    def controller_kib(self, pid: int) -> float:
        """The target's resident memory for each controller. Each reads once a second, so that buffers which are allocated on first use count."""
        before = _anonymous_kib(pid)
        with self._controllers(pid, _IDLE_CONTROLLERS, "--rate-iops=1"):
            return (_anonymous_kib(pid) - before) / _IDLE_CONTROLLERS

    @contextlib.contextmanager
    def _controllers(self, pid: int, count: int, option: str) -> Iterator[None]:
        child = qa.spawn([*self._argv, f"--sessions={count}", option], stdout=subprocess.DEVNULL)

        def connected() -> bool:
            qa.require(child.poll() is None, f"the controllers at {self._portal} were lost")
            return probe.connections(pid, self._portal) == count * CONNECTIONS

        try:
            qa.await_true(f"{count} controllers are connected to {self._portal}", connected, _CONNECT_S)
            time.sleep(_SETTLE_S)
            yield
            qa.require(connected(), f"the number of connections at {self._portal} has changed")
        finally:
            qa.end(child)


def _anonymous_kib(pid: int) -> int:
    return int(pathlib.Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0])
