"""The CPU that a target uses at rest, with one session that is logged in and only answers pings."""

import select
import subprocess

import qa
from bench import probe
from bench.sides import Side

_INITIATOR = f"{qa.IQN}:bench-idle"
_LOGIN_S = 60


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
