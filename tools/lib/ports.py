"""The blocks of ports that clusters take. A block is a hundred ports from its base on; clusters of one machine share the range."""

import collections.abc
import socket
import time

from ui import Failure

STEP = 100
BASE = 13200
# Linux hands out ports from 32768 on to clients; a base must end below.
LAST_BASE = 32600
PORTALS = 10
NVME_PORTALS = 36
OTHERS = 50
MAX_LUSDS = 26
# Only guards against a hang: `find` holds a block that is in use for a few system calls.
_HOLD_SECONDS = 60


def free(port: int, address: str = "127.0.0.1") -> bool:
    """Whether nobody listens there."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address.strip("[]"), port))
            return True
        except OSError:
            return False


def connects(address: str, port: int) -> bool:
    """Whether somebody listens there."""
    try:
        socket.create_connection((address.strip("[]"), port), 1).close()
        return True
    except OSError:
        return False


def hold(base: int) -> socket.socket | None:
    """Keeps the block from clusters that look for a free one, until the result is closed; None where another process holds it."""
    # The name lives in the network namespace, as the ports do, and ends with this process.
    held = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        held.bind(f"\0lus-vstart-{base}")
        return held
    except OSError:
        held.close()
        return None


def hold_running(base: int) -> socket.socket:
    """Holds the block of a running cluster, so that its daemons can stop and start again on the same ports."""
    deadline = time.monotonic() + _HOLD_SECONDS
    while (held := hold(base)) is None:
        if time.monotonic() > deadline:
            raise Failure(f"another process holds the ports from {base}", "see `ss -xap | grep lus-vstart`")
        time.sleep(0.01)
    return held


def find(first: int, addresses: collections.abc.Set[str]) -> tuple[int, socket.socket]:
    """The first base from `first` on whose fixed ports are free at these addresses, and what holds it."""
    for base in range(first, LAST_BASE + 1, STEP):
        held = hold(base)
        if held is None:
            continue
        ports = [base, *range(base + PORTALS, base + OTHERS)]
        if all(free(port, address) for port in ports for address in addresses):
            return base, held
        held.close()
    raise Failure(f"no free block of ports from {first} to {LAST_BASE}", "give a lower --port-base")
