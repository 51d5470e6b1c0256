"""An iSCSI host and an NVMe host that send each command over their next path, so that daemons of two versions forward to each other.

A real multipath driver prefers the owner's path, and would hardly use a forwarder during an upgrade."""

import contextlib
import functools
import json
import os
import struct
import threading
from collections.abc import Callable, Iterator
from typing import Any

import faults
import qa
from admin_model.nvme_multipath import NvmeHost
from initiator import Initiator

TARGET, SUBSYSTEM = f"{qa.IQN}:mixed", "nqn.2026-11.io.lus.qa:mixed"
IMAGES = {TARGET: "rbd/qa-mixed-iscsi", SUBSYSTEM: "rbd/qa-mixed-nvme"}
BLOCK, BLOCKS = 512, 8
PAUSE_S = 0.02


class _Writer(threading.Thread):
    """Repeats `step`, which writes the given data and reads it back. `step` returns the portal that took the write, and what it read."""

    def __init__(self, protocol: str, portals: list[str], step: Callable[[bytes], tuple[str, bytes]]) -> None:
        super().__init__(name=protocol, daemon=True)
        self.writes = dict.fromkeys(portals, 0)
        self.stopping = threading.Event()
        self._step = step
        self._error: Exception | None = None

    def run(self) -> None:
        try:
            while not self.stopping.wait(PAUSE_S):
                data = os.urandom(BLOCKS * BLOCK)
                portal, found = self._step(data)
                qa.require(found == data, f"a write through {portal} was acknowledged, but the next read returned other data")
                self.writes[portal] += 1
        except Exception as error:
            self._error = error

    def require_no_error(self) -> None:
        qa.require(self._error is None, f"the {self.name} host failed: {self._error!r}")

    def await_every_path(self) -> None:
        before = dict(self.writes)

        def has_advanced() -> bool:
            self.require_no_error()
            # The first write may have begun before this call.
            return all(self.writes[portal] > count + 1 for portal, count in before.items())

        qa.await_true(f"the {self.name} host writes on every path", has_advanced, faults.SERVED_S)


def _iscsi_step(host: Initiator, data: bytes) -> tuple[str, bytes]:
    host.execute("WRITE", 0, struct.pack(">B6xHx", 0x2A, BLOCKS), data)
    return host.last_portal, host.execute("READ", 0, struct.pack(">B6xHx", 0x28, BLOCKS), size=len(data))


def _nvme_step(host: NvmeHost, data: bytes) -> tuple[str, bytes]:
    host.write(1, BLOCK, data)
    return host.last_portal, host.read(1, BLOCK, len(data))


@contextlib.contextmanager
def running(lus: Callable[..., str], say: Callable[[str], None]) -> Iterator[Callable[[], None]]:
    """Runs both hosts on three daemons. Yields a function that makes a daemon of each version the owner, and waits for writes on every path.

    The block fails unless old and new daemons have forwarded to each other."""
    pairs: set[tuple[str, str]] = set()

    def of_daemons(field: str) -> dict[str, Any]:
        return {daemon["id"]: daemon.get(field) for daemon in json.loads(lus("daemon", "ls", "-f", "json"))}

    def move_disks(owner: str) -> None:
        ids, images = list(of_daemons("id")), list(IMAGES.values())
        for image in images:
            lus("lu", "move", image, owner)
        qa.await_true(f"lus.{owner} serves both disks", lambda: len(faults.served(lus, ids, images)[owner]) == len(images), faults.SERVED_S, pause=0.3)

    def rotate_owners() -> None:
        versions = of_daemons("version")
        for version, owner in {version: id_ for id_, version in versions.items()}.items():
            move_disks(owner)
            for writer in writers:
                writer.await_every_path()
            forwarders = sorted({other for id_, other in versions.items() if id_ != owner})
            pairs.update((other, version) for other in forwarders if other != version)
            say(f"iSCSI and NVMe writes reach an owner of {version} directly, and through forwarders of {' and '.join(forwarders)}")

    with contextlib.ExitStack() as stack:
        for target, image in IMAGES.items():
            for noun, name, *more in (("lu", image, "4M"), ("target", target)):
                lus(noun, "create", name, *more)
                stack.callback(lus, noun, "rm", name, "--yes-i-really-mean-it")
            lus("lun", "map", target, image)
            lus("host", "add", target, f"{target}-host")
        move_disks(min(of_daemons("id")))
        qa.await_true("all daemons have NVMe portals", lambda: all(of_daemons("nvme_portals").values()), faults.SERVED_S, pause=0.3)
        portals, nvme_portals = ([listed[0] for listed in of_daemons(field).values()] for field in ("portals", "nvme_portals"))
        iscsi, nvme = Initiator(portals, TARGET, f"{TARGET}-host"), NvmeHost(lambda: nvme_portals, SUBSYSTEM, f"{SUBSYSTEM}-host")
        stack.callback(iscsi.log_out)
        stack.callback(nvme.disconnect)
        writers = [_Writer("iSCSI", portals, functools.partial(_iscsi_step, iscsi)), _Writer("NVMe", nvme_portals, functools.partial(_nvme_step, nvme))]
        for writer in writers:
            writer.start()
            stack.callback(writer.join)
            stack.callback(writer.stopping.set)
        yield rotate_owners
    for writer in writers:
        writer.require_no_error()
        say(f"the {writer.name} host verified these writes: {writer.writes}")
    qa.require(len(pairs) == 2, f"two versions have not forwarded to each other, only {sorted(pairs)}")
