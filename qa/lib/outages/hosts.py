"""What a trial needs of a host, and the hosts that are QEMU: with its iSCSI driver, and with its RBD driver."""

import asyncio
import collections
import contextlib
import dataclasses
import functools
import math
import pathlib
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence

import qa
from outages import load as loads
from outages import nbd
from outages.load import Device
from outages.nodes import Nodes
from outages.plan import Load

# NVMe has no namespace 0.
FIRST_LUN = 1


@dataclasses.dataclass(frozen=True)
class Setup:
    """A load, and the target that has its disks."""

    nodes: Nodes
    load: Load
    target: str
    disks: Sequence[str]
    twins: Sequence[str]
    # What the host has retried or logged, to explain its errors.
    notes: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)

    @property
    def luns(self) -> range:
        return range(FIRST_LUN, FIRST_LUN + len(self.disks))

    @property
    def paths(self) -> tuple[str, str]:
        """The daemons to which a host with multipath is connected. No event hits lus.c."""
        return self.load.first_path, "c"


@dataclasses.dataclass(frozen=True)
class Host:
    description: str
    # Provides one device for each LUN.
    attach: Callable[[Setup], contextlib.AbstractAsyncContextManager[Sequence[Device]]]
    target_prefix: str = qa.IQN
    # After this long, the host's own timeouts fail a command even on a disk that only waits.
    patience_s: float = math.inf


@contextlib.asynccontextmanager
async def _qemu_nbd(setup: Setup, images: Sequence[str], notes: collections.Counter[str]) -> AsyncIterator[Sequence[Device]]:
    """qemu-nbd has the block layer and the drivers of a virtual machine's QEMU."""
    with tempfile.TemporaryDirectory(prefix="lus-nbd.") as name, (pathlib.Path(name) / "log").open("w+") as log:
        async with contextlib.AsyncExitStack() as stack:
            devices = []
            for number, options in enumerate(images):
                socket = f"{name}/{number}"
                argv = ["qemu-nbd", "--persistent", "--shared=0", "--cache=none", f"--socket={socket}", "--image-opts", options]
                server = qa.spawn(argv, patience=5, env=setup.nodes.cluster.env, stderr=log)
                stack.push_async_callback(asyncio.to_thread, qa.end, server)
                try:
                    connect = functools.partial(asyncio.open_unix_connection, socket)
                    devices.append(await stack.enter_async_context(nbd.opened(connect, "", loads.slots(setup.load))))
                except (OSError, asyncio.IncompleteReadError):
                    raise qa.Failed(f"QEMU cannot open {options}: {pathlib.Path(log.name).read_text()}") from None
            yield devices
            # Without the numbers of commands and retries, equal messages can be counted.
            notes.update(line.partition(" (retry")[0].rpartition(": ")[2] for line in pathlib.Path(log.name).read_text().splitlines())


def qemu_rbd(setup: Setup) -> contextlib.AbstractAsyncContextManager[Sequence[Device]]:
    conf = setup.nodes.cluster.env["CEPH_CONF"]
    return _qemu_nbd(setup, [f"driver=rbd,pool=rbd,image={twin.removeprefix('rbd/')},conf={conf}" for twin in setup.twins], collections.Counter())


def qemu_iscsi(setup: Setup) -> contextlib.AbstractAsyncContextManager[Sequence[Device]]:
    portal = setup.nodes.floating_portal(setup.load.first_path)
    options = f"driver=iscsi,transport=tcp,portal={portal},target={setup.target},initiator-name={setup.target}-host"
    return _qemu_nbd(setup, [f"{options},lun={lun}" for lun in setup.luns], setup.notes)
