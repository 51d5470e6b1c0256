"""Shared by the checks that produce the causes of health codes on a real cluster. health_inventory.py lists those causes."""

import argparse
import contextlib
import os
import socket
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import clusters
import qa

# A daemon's report reaches the manager every 5 s, and some causes must last 10 s first.
RAISED_S = 60
# Some codes clear only after 20 s without the fault.
CLEARED_S = 60

# A health code, and a text that one of its detail lines contains.
Finding = tuple[str, str]
Scenario = Callable[[clusters.Cluster], None]
Subject = TypeVar("Subject")


def lines(cluster: clusters.Cluster) -> list[tuple[str, str]]:
    """The detail lines of `lus health`, each with its code."""
    checks = cluster.lus_json("health", "detail")["checks"]
    return [(code, line["message"]) for code, check in checks.items() for line in check["detail"]]


def _matches(finding: Finding, shown: Sequence[tuple[str, str]]) -> list[str]:
    return [line for code, line in shown if code == finding[0] and finding[1] in line]


def await_raised(cluster: clusters.Cluster, *findings: Finding, meanwhile: Callable[[], object] = lambda: None, seconds: float = RAISED_S) -> list[str]:
    """Waits until health has shown each finding, and returns their lines. `meanwhile` runs before each poll."""
    seen: dict[Finding, str] = {}

    def all_seen() -> bool:
        meanwhile()
        shown = lines(cluster)
        seen.update({finding: line for finding in findings for line in _matches(finding, shown)})
        return len(seen) == len(findings)

    try:
        qa.await_true("health shows all causes", all_seen, seconds, pause=1)
    except qa.Failed as failure:
        raise qa.Failed(f"{failure}; missing: {[finding for finding in findings if finding not in seen]}; shown: {lines(cluster)}") from None
    for finding in findings:
        qa.say(f"{finding[0]}: {seen[finding]}")
    return [seen[finding] for finding in findings]


def await_cleared(cluster: clusters.Cluster, *findings: Finding, seconds: float = CLEARED_S) -> None:
    """Waits until health shows none of the findings."""

    def left() -> list[str]:
        shown = lines(cluster)
        return [line for finding in findings for line in _matches(finding, shown)]

    try:
        qa.await_true("health clears", lambda: not left(), seconds, pause=1)
    except qa.Failed as failure:
        raise qa.Failed(f"{failure}; left: {left()}") from None
    qa.say(f"cleared: {', '.join(code for code, _ in findings)}")


def tool(cluster: clusters.Cluster, *words: object) -> str:
    """Runs one of Ceph's commands and returns its output."""
    return qa.run(words, env=cluster.env).stdout


def await_serving(cluster: clusters.Cluster, name: str) -> None:
    """Waits until a logical unit is served."""
    qa.await_true(f"{name} is served", lambda: any(lu["name"] == name and lu["state"] == "serving" for lu in cluster.lus_json("lu", "ls")), RAISED_S, pause=0.5)


def leader_and_other(cluster: clusters.Cluster) -> tuple[clusters.Lusd, clusters.Lusd]:
    """The two daemons of a cluster, the leader first."""

    def leader() -> str | None:
        return next((entry["id"] for entry in cluster.lus_json("daemon", "ls") if entry["leader"] and entry["state"] == "up"), None)

    id_ = qa.await_true("a daemon leads", leader, RAISED_S, pause=0.5)
    first, second = sorted(cluster.daemons(), key=lambda daemon: daemon.id != id_)
    return first, second


def start_with(daemon: clusters.Lusd, variable: str, *flags: object, wait: bool = True) -> None:
    """Starts a daemon with one more environment variable."""
    usual, daemon.argv = daemon.argv, ["env", variable, *daemon.argv]
    daemon.start(*flags, wait=wait)
    daemon.argv = usual


@contextlib.contextmanager
def managed(daemon: clusters.Lusd, *flags: object) -> Iterator[None]:
    """Restarts a daemon as a service manager would, so that it retries a start that fails. After the block it runs as before."""
    daemon.stop()
    address = f"lus-qa-notify-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{address}")
        # A full socket would block the daemon. It holds ten messages, which is about three attempts to start.
        reader = threading.Thread(target=lambda: list(iter(lambda: manager.recv(4096), b"")))
        reader.start()
        try:
            start_with(daemon, f"NOTIFY_SOCKET=@{address}", *flags, wait=False)
            yield
        finally:
            manager.shutdown(socket.SHUT_RD)
            reader.join()
    daemon.stop()
    daemon.start()


def connect(portal: str, source: str = "") -> socket.socket:
    """A TCP connection to a portal, from the address `source` if that is given."""
    host, port = portal.rsplit(":", 1)
    return socket.create_connection((host, int(port)), timeout=RAISED_S, source_address=(source, 0))


def log_in(portal: str, initiator: str, target: str, isid: int = 1, source: str = "") -> socket.socket:
    """Sends a login with a fixed ISID and waits for the response (RFC 7143 11.12). libiscsi's tools choose a random ISID."""
    text = f"InitiatorName={initiator}\0TargetName={target}\0SessionType=Normal\0".encode()
    # Immediate, and a transit from the operational stage to the full feature phase.
    header = struct.pack(">BB2xI4sH34x", 0x43, 0x87, len(text), b"\x00\x02\x3d\x00", isid)
    connection = connect(portal, source)
    connection.sendall(header + text + bytes(-len(text) % 4))
    connection.recv(4096)
    return connection


@contextlib.contextmanager
def running(*words: object) -> Iterator[None]:
    """Runs a client in the background for the length of a block."""
    child = qa.spawn(words, patience=1, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        qa.end(child)


def chosen(description: str | None, scenarios: Sequence[Callable[[Subject], None]]) -> list[Callable[[Subject], None]]:
    """The scenarios that the command line names, or all of them."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    by_name = {scenario.__name__: scenario for scenario in scenarios}
    parser.add_argument("scenario", nargs="*", help=f"run only these: {', '.join(by_name)}")
    names = parser.parse_args().scenario
    if unknown := set(names) - by_name.keys():
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    return [scenario for name, scenario in by_name.items() if name in names or not names]
