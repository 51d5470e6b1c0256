"""Four nodes with an OSD each, of which three also run a monitor and a daemon. Ceph has its default timeouts."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from typing import IO, Any

import clusters
import qa
from portals.portal_testbed import Testbed, endpoint

# isort: split
import cluster as vstart  # clusters has added tools/lib to the path
import procs

DAEMONS = "abc"
CODED = "coded"
# These only guard against a hang.
COMMAND_S, SETTLE_S = 120, 300
# TimeoutStopSec of the daemon's unit.
STOP_S = 120
# Characters of an unfinished command's latest errors.
ERRORS_SHOWN = 1000


class Nodes:
    """Runs commands without blocking the loads, and restarts daemons as a service manager does."""

    def __init__(self, cluster: clusters.Cluster) -> None:
        self.cluster, self.bed = cluster, Testbed(cluster)
        self._vstart = vstart.Cluster(cluster.dir)
        self.processes = {name: self._vstart.process(name) for name in self._vstart.names()}
        # The daemons that are meant to be down.
        self._down: set[str] = set()

    @classmethod
    @contextlib.contextmanager
    def private(cls, name: str) -> Iterator["Nodes"]:
        if os.geteuid() != 0 or qa.run(["unshare", "--net", "true"], check=False).returncode != 0:
            raise qa.Skipped("only root can create network namespaces, on a machine that allows them")
        # Each command in flight has a socket.
        procs.raise_file_limit()
        # By default, an OSD exits when it has been marked down six times in ten minutes.
        with clusters.Cluster.private(name, lusds=len(DAEMONS), osds=4, pools=[CODED], nodes=True, options=["osd_max_markdown_count=1000"]) as cluster:
            yield cls(cluster)

    async def prepare(self) -> None:
        """Replaces the pool CODED with an erasure-coded one, and gives each daemon a floating portal."""
        await self.ceph("osd set noout", "osd set-require-min-compat-client luminous", "balancer off")
        await self.ceph(f"osd pool rm {CODED} {CODED} --yes-i-really-really-mean-it", "osd erasure-code-profile set two-two k=2 m=2 crush-failure-domain=osd")
        await self.ceph(f"osd pool create {CODED} 8 8 erasure two-two", f"osd pool set {CODED} allow_ec_overwrites true")
        await self.ceph(f"osd pool application enable {CODED} rbd")
        for number, id_ in enumerate(DAEMONS):
            await self.run(f"lus portal add {self.bed.floating(number)}/24 --prefer {id_}")

    def floating_portal(self, id_: str) -> str:
        return endpoint(self.bed.floating(DAEMONS.index(id_)))

    def own_portal(self, id_: str) -> str:
        return self._vstart.portal(f"lus.{id_}")

    def nvme_portal(self, id_: str) -> str:
        return self._vstart.nvme_portal(f"lus.{id_}")

    async def run(self, command: str, stdin: str = "") -> str:
        return (await asyncio.to_thread(qa.run, command.split(), env=self.cluster.env, timeout=COMMAND_S, stdin=stdin)).stdout

    async def ceph(self, *commands: str) -> None:
        for command in commands:
            await self.run(f"ceph {command}")

    async def query(self, command: str) -> Any:
        return json.loads(await self.run(f"{command} --format json"))

    async def insist(self, command: str) -> None:
        """Repeats a command until it succeeds. During an outage it may time out or be refused. If the caller gives up, prints its errors."""
        with tempfile.TemporaryFile("a+", errors="replace") as errors:
            try:
                while not await self._succeeds(command, errors):
                    await asyncio.sleep(3)
            except asyncio.CancelledError:
                errors.seek(0)
                qa.say(f"    unfinished: {command}\n{errors.read()[-ERRORS_SHOWN:]}")
                raise

    async def _succeeds(self, command: str, errors: IO[str]) -> bool:
        child = qa.spawn(command.split(), patience=1, env=self.cluster.env, stdout=subprocess.DEVNULL, stderr=errors)
        try:
            while child.poll() is None:
                await asyncio.sleep(0.2)
        finally:
            qa.end(child)
        return bool(child.returncode == 0)

    def send(self, number: signal.Signals, *names: str) -> None:
        for name in names:
            self.processes[name].send(number)

    async def stop(self, number: signal.Signals, *names: str) -> None:
        """The daemons stay down until `start`."""
        self._down.update(names)
        self.send(number, *names)
        deadline = time.monotonic() + STOP_S
        while any(self.processes[name].pid() for name in names):
            if time.monotonic() > deadline:
                self.send(signal.SIGKILL, *names)
            await asyncio.sleep(0.05)

    def start(self, *names: str) -> None:
        for name in names:
            self._down.discard(name)
            if not self.processes[name].pid():
                self.processes[name].start(self._vstart.argv(name))

    @contextlib.asynccontextmanager
    async def supervised(self) -> AsyncIterator[None]:
        """Restarts each daemon that exits during the block."""

        async def supervise() -> None:
            while True:
                for name, process in self.processes.items():
                    if name not in self._down and not process.pid():
                        qa.say(f"    {name} has exited, and is restarted")
                        self.start(name)
                await asyncio.sleep(1)

        task = asyncio.create_task(supervise())
        try:
            yield
        finally:
            task.cancel()

    async def place_map(self, has_copy_on_a: bool) -> None:
        group = (await self.query("ceph osd map .lus lus_map"))["pgid"]
        await self.ceph(f"osd pg-upmap {group} {'0 1 2' if has_copy_on_a else '3 2 1'}")

    async def settle(self, owners: dict[str, str]) -> None:
        """Waits until Ceph is clean, each portal is on its daemon, and each disk of `owners` is served by its daemon."""
        deadline = time.monotonic() + SETTLE_S
        while amiss := await self._amiss(owners):
            qa.require(time.monotonic() < deadline, f"the cluster has not settled within {SETTLE_S} s: {amiss}")
            await asyncio.sleep(2)

    async def _amiss(self, owners: dict[str, str]) -> str:
        status = await self.query("ceph status")
        states = {state["state_name"] for state in status["pgmap"]["pgs_by_state"]}
        if len(status["quorum"]) < 3 or status["osdmap"]["num_up_osds"] < 4 or not all(state.startswith("active+clean") for state in states):
            return f"quorum {status['quorum']}, {status['osdmap']}, placement groups {states}"
        for portal in await self.query("lus portal ls"):
            if (portal["state"], portal["holder"]) != ("active", portal["prefer"]):
                # A portal returns by itself only after a delay.
                with contextlib.suppress(qa.Failed):
                    await self.run(f"lus portal move {portal['address']} {portal['prefer']}")
                return f"portal {portal}"
        for disk in await self.query("lus lu ls"):
            if disk["name"] in owners and (disk["state"], disk["owner"]) != ("serving", owners[disk["name"]]):
                with contextlib.suppress(qa.Failed):
                    await self.run(f"lus lu move {disk['name']} {owners[disk['name']]}")
                return f"disk {disk}"
        return ""
