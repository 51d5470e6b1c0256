"""Linux hosts with the settings of doc/hosts. They share one guest, in which qa/clients/nbd_server.c executes the load."""

import asyncio
import contextlib
import functools
import re
from collections.abc import AsyncIterator, Iterator, Sequence

import guest
import linux_host
import qa
from nvme_linux import host as nvme
from outages import load as loads
from outages import nbd
from outages.hosts import Setup
from outages.load import Device
from outages.nodes import Nodes
from vm import agent, tap

PORT = 10809
SERVER = "/usr/bin/nbd_server"
# Three hosts have up to 128 MiB in flight each.
MEMORY_MIB = 1536
# The options that doc/hosts/lus-nvme-connect adds to those of `nvme.Host.connect`.
NVME_OPTIONS = "keep_alive_tmo=2"
NOTEWORTHY = re.compile(r"Sense Key : [^[]*|Add\. Sense: .*|timing out command|session recovery timed out|no available path|I/O Error \(sct.*?\)")


class Linux:
    """The guest boots when the first host attaches."""

    def __init__(self) -> None:
        self._machines = contextlib.ExitStack()
        self._guest: nvme.Host | None = None
        self._address = ""
        self._booting = asyncio.Lock()

    @classmethod
    @contextlib.contextmanager
    def lazily(cls) -> Iterator["Linux"]:
        linux = cls()
        with linux._machines:
            yield linux

    def _boot(self, nodes: Nodes) -> nvme.Host:
        host = nvme.Host(self._machines.enter_context(guest.machine("--vstart", nodes.cluster.dir, "--memory", MEMORY_MIB)).folder)
        linux_host.LinuxHost(host, qa.say).install()
        for path, source in ((SERVER, qa.client("nbd_server")), ("/etc/udev/rules.d/60-lus.rules", linux_host.HOSTS / "60-lus.rules")):
            status, _, error = agent.run(host.folder, ["install", "-D", "/dev/fd/0", path], source.read_bytes(), guest.COMMAND_SECONDS)
            qa.require(status == 0, f"cannot install {path} in the guest: {error}")
        host.do("udevadm control --reload; modprobe nvme-tcp")
        agent.start(host.folder, [SERVER, str(PORT)])
        self._address = host.read(f"ip -4 -brief address show {tap.GUEST_INTERFACE}").split()[2].partition("/")[0]
        return host

    async def _host(self, nodes: Nodes) -> nvme.Host:
        async with self._booting:
            if self._guest is None:
                self._guest = await asyncio.to_thread(self._boot, nodes)
            assert self._guest
            return self._guest

    @contextlib.asynccontextmanager
    async def _opened(self, setup: Setup, host: nvme.Host, devices: Sequence[str]) -> AsyncIterator[Sequence[Device]]:
        connect = functools.partial(asyncio.open_connection, self._address, PORT)
        async with contextlib.AsyncExitStack() as stack:
            yield [await stack.enter_async_context(nbd.opened(connect, device, loads.slots(setup.load))) for device in devices]
        # The hosts share the kernel's log, so the first one to detach gets the messages of all.
        setup.notes.update(message.strip() for message in NOTEWORTHY.findall(await asyncio.to_thread(host.read, "dmesg --read-clear")))

    @contextlib.asynccontextmanager
    async def _iscsi(self, setup: Setup, daemons: Sequence[str]) -> AsyncIterator[Sequence[Device]]:
        host = await self._host(setup.nodes)
        multipath = linux_host.LinuxHost(host, qa.say)
        multipath.iqn, node = setup.target, f"iscsiadm -m node -T {setup.target}"

        def devices() -> list[str]:
            paths = multipath.paths()
            if len(paths) < len(daemons) * len(setup.luns) or (len(daemons) > 1 and any(path.state != "active" for path in paths)):
                return []
            by_lun = {path.lun: f"/dev/mapper/{path.map}" if len(daemons) > 1 else f"/dev/{path.device}" for path in paths}
            return [by_lun[lun] for lun in setup.luns]

        records = "".join(f"{node} -p {setup.nodes.floating_portal(id_)} -o new; " for id_ in daemons)
        await asyncio.to_thread(host.do, f"{records}{node} --login; udevadm settle -t 200 || true")
        found = await asyncio.to_thread(qa.await_true, f"the disks of {setup.target} appear", devices, linux_host.LOGIN_SECONDS, 2)
        async with self._opened(setup, host, found) as opened:
            yield opened
        flush = "".join(f"multipath -f {device}; " for device in found if len(daemons) > 1)
        await asyncio.to_thread(host.status, f"set +e; udevadm settle; {flush}{node} --logout; {node} -o delete")

    def one_portal(self, setup: Setup) -> contextlib.AbstractAsyncContextManager[Sequence[Device]]:
        return self._iscsi(setup, setup.paths[:1])

    def multipath(self, setup: Setup) -> contextlib.AbstractAsyncContextManager[Sequence[Device]]:
        return self._iscsi(setup, setup.paths)

    @contextlib.asynccontextmanager
    async def nvme(self, setup: Setup) -> AsyncIterator[Sequence[Device]]:
        host = await self._host(setup.nodes)

        def connect() -> list[str]:
            for portal in map(setup.nodes.nvme_portal, setup.paths):
                # A daemon listens only while a subsystem exists.
                qa.await_true(f"{portal} accepts connections", functools.partial(qa.port_answers, portal), nvme.WAIT_S)
                host.connect(setup.target, portal, NVME_OPTIONS)
            return [host.device(nsid) for nsid in setup.luns]

        async with self._opened(setup, host, await asyncio.to_thread(connect)) as opened:
            yield opened
        await asyncio.to_thread(host.disconnect_all)
