"""Sessions that are logged in and only answer pings: the CPU that a target uses with one, and many beside a measurement."""

import contextlib
import pathlib
import select
import subprocess
from collections.abc import Iterator

import qa
from bench import probe
from bench.sides import Side

_INITIATOR = f"{qa.IQN}:bench-idle"
_LOGIN_S = 60


@contextlib.contextmanager
def sessions(lus_load: pathlib.Path, side: Side, count: int) -> Iterator[None]:
    """That many hosts are logged in during the block. Each has its own name."""
    words = ["--iodepth=0", f"--sessions={count}", "--runtime=3600", f"--initiator={_INITIATOR}-%"]

    def await_connections(wanted: int, child: subprocess.Popen[bytes] | None = None) -> None:
        def are_there() -> bool:
            qa.require(child is None or child.poll() is None, f"{side.name}: the idle sessions were lost")
            return bool(probe.connections(side.pid, side.portal) == wanted)

        qa.await_true(f"{side.name} has {wanted} connections", are_there, _LOGIN_S)

    # An earlier session that ended later would leave its large first burst to the measured one.
    await_connections(0)
    child = qa.spawn([lus_load, side.url, *words], stdout=subprocess.DEVNULL)
    try:
        await_connections(count, child)
        yield
    finally:
        qa.end(child)
    await_connections(0)


def measure(side: Side, seconds: float) -> float:
    """The CPU use of the side's process over `seconds`, in percent of one core. qa.Failed unless the session lasted, and was the only one."""
    side.resume()
    if side.nvme_host:
        try:
            return side.nvme_host.idle_percent(side.pid, seconds)
        finally:
            side.pause()
    session = qa.spawn([qa.client("session"), side.url, _INITIATOR], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        # The client prints a response once it is logged in.
        qa.require(select.select([session.stdout], [], [], _LOGIN_S)[0] and session.stdout.read(1), f"{side.name}: the idle session cannot log in")
        percent = 100 * probe.cpu_rate(side.pid, seconds)
        connections = probe.connections(side.pid, side.portal)
        qa.require(session.poll() is None, f"{side.name}: the idle session was lost")
        qa.require(connections == 1, f"{side.name}: {connections} connections at {side.portal}, not only the idle session")
        session.communicate(timeout=_LOGIN_S)  # the client logs out at the end of its input
        return percent
    finally:
        qa.end(session)
        session.stdin.close()
        session.stdout.close()
        side.pause()
