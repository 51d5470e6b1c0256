"""A proxy that delays a host's data, and still delivers it after the host has gone."""

import contextlib
import pathlib
import socket
import threading

import qa
from relay import Relay

SCSI_RESPONSE, HEADER_BYTES = 0x21, 48
# A trickle delivers one piece in each interval, which is far shorter than any timeout of the daemon.
INTERVAL_S = 0.2
WAIT_S = 90
TCP_ESTABLISHED = "01"


def _is_unread(ports: set[int]) -> bool:
    """Whether the established IPv4 connection between these ports has data in a queue of either end."""
    for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()[1:]:
        _, local, remote, state, queues = line.split()[:5]
        if state == TCP_ESTABLISHED and {int(end[-4:], 16) for end in (local, remote)} == ports and queues.strip("0:"):
            return True
    return False


class SlowRelay(Relay):
    """Relays at full speed until the host sends a marker. The target never learns that the host has closed a connection."""

    def __init__(self, portal: str, address: str = "127.0.0.1") -> None:
        self._marker, self._piece_bytes = b"", 0
        self._reached, self._released = threading.Event(), threading.Event()
        # The ports of the connection to the target, once the relay has sent the delayed data on it, or has failed to.
        self._sent_on: set[int] = set()
        super().__init__(portal, address)

    def slow_down(self, marker: bytes, piece_bytes: int) -> None:
        """The connection that next carries `marker` delivers `piece_bytes` in each interval, until `release`. With 0 it is silent."""
        self._reached.clear()
        self._released.clear()
        self._sent_on = set()
        self._piece_bytes, self._marker = piece_bytes, marker

    def await_marker(self) -> None:
        qa.require(self._reached.wait(WAIT_S), "the host's write has not reached the relay")

    def release(self) -> None:
        self._marker = b""
        self._released.set()

    def await_consumed(self) -> None:
        """Waits until the target has read the delayed data, or has closed the connection. The target must be in this network namespace."""
        qa.await_true("the target reads the delayed data", lambda: self._sent_on and not _is_unread(self._sent_on), WAIT_S, pause=INTERVAL_S)

    def responses(self) -> list[tuple[int, bytes]]:
        """The status and the sense data of each SCSI Response so far. The relay must carry one iSCSI connection without digests."""
        stream, at, found = bytes(self.said["target"]), 0, []
        while at + HEADER_BYTES <= len(stream):
            start, length = at + HEADER_BYTES, int.from_bytes(stream[at + 5 : at + 8])
            if stream[at] == SCSI_RESPONSE:
                found.append((stream[at + 3], stream[start + 2 : start + length]))
            at = start + length + -length % 4
        return found

    def _pump(self, source: socket.socket, sink: socket.socket, who: str) -> None:
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            (self._to_target if who == "initiator" else self._to_host)(source, sink)

    def _to_target(self, host: socket.socket, target: socket.socket) -> None:
        ports = {target.getsockname()[1], int(self.there[1])}
        while data := host.recv(1 << 20):
            if self._marker and self._marker in data:
                self._reached.set()
                try:
                    while data and not self._released.wait(INTERVAL_S):
                        target.sendall(data[: self._piece_bytes])
                        data = data[self._piece_bytes :]
                    target.sendall(data)
                finally:
                    self._sent_on = ports
            else:
                target.sendall(data)

    def _to_host(self, target: socket.socket, host: socket.socket) -> None:
        while data := target.recv(1 << 20):
            self.said["target"] += data
            with contextlib.suppress(OSError):
                host.sendall(data)
        host.shutdown(socket.SHUT_WR)

    def __exit__(self, *details: object) -> None:
        super().__exit__(*details)
        for end in self.ends:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        self.release()
