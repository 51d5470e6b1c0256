"""Stale writes. A relay holds write X and disconnects the host. Linux repeats X on another path at once, then writes Y. The relay releases X.

The block must still read Y. The log gives each write's age: beyond the stall bound, a round says nothing about the writer rules."""

import contextlib
import time
from collections.abc import Callable, Iterator

import qa
from nvme_linux.host import BLOCK, FIRST, IO_PORT, NQN, SECOND, Identity, await_value, write_command
from nvme_linux.relay import HoldingRelay, is_event_request
from nvme_linux.testbed import Testbed

STALL_BOUND_S = 3
# A released write may wait this long in the target.
SETTLE_S = STALL_BOUND_S + 0.5


class _Round:
    """Paths through relays. The first relay that sees X starts to hold."""

    def __init__(self, bed: Testbed, nqn: str, holds_answer: bool) -> None:
        self.bed, self.nqn, self.holds_answer = bed, nqn, holds_answer
        self.relays: list[HoldingRelay] = []
        self._path_of_x: int | None = None

    def add_path(self, portal: str, identity: Identity = FIRST, keep_alive_s: int = 60) -> None:
        """With the default timeout, the abandoned controller outlives the round."""
        path = len(self.relays)
        self.relays.append(HoldingRelay(portal, lambda pdu: self._triggers(path, pdu)))
        self.bed.host.connect(self.nqn, self.relays[-1].portal, f"keep_alive_tmo={keep_alive_s}", identity)
        await_value("the number of paths", lambda: len(self.bed.host.paths()), len(self.relays))

    def _triggers(self, path: int, pdu: bytes) -> bool:
        if self._path_of_x is None and b"X" * BLOCK in pdu:
            self._path_of_x = path
        return self._path_of_x == path and (not self.holds_answer or is_event_request(pdu))

    def run(self, name: str, steps: str = "WXY", wanted: str = "Y", before_release: Callable[[], object] = lambda: None) -> None:
        """Each step is a letter to write, or a number of seconds to sleep."""
        host = self.bed.host
        device = host.device()
        script = "; ".join(f"sleep {step}" if step.isdigit() else write_command(device, step) for step in steps)
        host.do(f"udevadm settle; {script}")
        before_release()
        ages = [time.monotonic() - relay.held_since for relay in self.relays if relay.held_since]
        for relay in self.relays:
            relay.release()
        qa.require(len(ages) == 1, f"{name}: no relay held a PDU")
        time.sleep(SETTLE_S)
        if wanted == "X":
            await_value(f"{name}: the block", host.letters, wanted)
        found = host.letters()
        qa.require(found == wanted, f"{name}: the block reads {found!r} after a write of {ages[0]:.1f} s ago was released")
        self.bed.say(f"{name}: released after {ages[0]:.1f} s; the block reads {found}")


@contextlib.contextmanager
def _round(bed: Testbed, *portals: str, nqn: str = "", holds_answer: bool = False) -> Iterator[_Round]:
    round_ = _Round(bed, nqn or bed.nqn, holds_answer)
    try:
        for portal in portals:
            round_.add_path(portal)
        yield round_
    finally:
        bed.host.disconnect_all()
        for relay in round_.relays:
            relay.close()


def control(bed: Testbed) -> None:
    """The kernel's own target has no guard, so the stale write must land there."""
    nqn = f"{NQN}:nvmet"
    address = bed.host.read("ip -4 -brief address show eth1").split()[2].partition("/")[0]
    bed.host.do(
        f"""modprobe -a nvmet-tcp loop; mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config
        cd /sys/kernel/config/nvmet; s=subsystems/{nqn}; mkdir -p $s/namespaces/1 ports/1; echo 1 >$s/attr_allow_any_host
        truncate -s 1M /run/nvmet; losetup -f --show /run/nvmet >$s/namespaces/1/device_path; echo 1 >$s/namespaces/1/enable
        for pair in trtype=tcp adrfam=ipv4 traddr={address} trsvcid={IO_PORT}; do echo ${{pair#*=}} >ports/1/addr_${{pair%=*}}; done
        ln -s $PWD/$s ports/1/subsystems/"""
    )
    try:
        portal = f"{address}:{IO_PORT}"
        with _round(bed, portal, portal, nqn=nqn) as round_:
            round_.run("the kernel's target", wanted="X")
    finally:
        bed.host.do("cd /sys/kernel/config/nvmet; rm ports/1/subsystems/*; rmdir ports/1 subsystems/*/namespaces/1 subsystems/*; losetup -D")


def held_write(bed: Testbed) -> None:
    """X is held on the path that the host has been writing on."""
    for name, ids in {"owner, then forwarder": "ab", "two paths to the owner": "aa", "two forwarders": "bc"}.items():
        with _round(bed, *(bed.portals[id_] for id_ in ids)) as round_:
            round_.run(name)


def held_first_write(bed: Testbed) -> None:
    """X is the first write of a new path. The relay holds X itself, or the answer to the ping that X causes."""
    for name, holds_answer in {"first write": False, "late answer": True}.items():
        with _round(bed, bed.portals["b"], holds_answer=holds_answer) as round_:
            bed.host.write("W")
            round_.add_path(bed.portals["a"])
            round_.run(name, "XY")


def held_across_move(bed: Testbed) -> None:
    """The disk moves between Y and the release. The new owner has never seen the host write."""
    with _round(bed, bed.portals["a"], bed.portals["b"]) as round_:
        round_.run("move", before_release=lambda: bed.move("c"))


def held_two_hosts(bed: Testbed) -> None:
    """Another host writes Y after the stall bound. The first host's keep-alive timeout must not matter."""
    for keep_alive_s in (5, 30):
        with _round(bed) as round_:
            round_.add_path(bed.portals["a"], keep_alive_s=keep_alive_s)
            round_.add_path(bed.portals["b"], SECOND)
            round_.run(f"two hosts, keep-alive timeout {keep_alive_s} s", f"WX{STALL_BOUND_S}Y")
