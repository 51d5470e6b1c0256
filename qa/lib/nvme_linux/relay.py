"""Relays that hold back a host's PDUs, as a congested network would, and deliver them after the host has abandoned the controller."""

import contextlib
import socket
import struct
import threading
import time
from collections.abc import Callable

# The common header of a PDU: type, flags, header length, data offset, total length.
HEADER = struct.Struct("<BBBBI")
CAPSULE_COMMAND = 0x04
ASYNC_EVENT_REQUEST = 0x0C


def is_event_request(pdu: bytes) -> bool:
    return pdu[0] == CAPSULE_COMMAND and pdu[HEADER.size] == ASYNC_EVENT_REQUEST


class HoldingRelay:
    """Relays one controller's connections until `trigger` accepts a PDU of the host.

    The relay then holds that PDU and all later ones, and closes only the host's side. The target notices nothing."""

    def __init__(self, target: str, trigger: Callable[[bytes], bool]) -> None:
        address, _, port = target.rpartition(":")
        self._target, self._trigger = (address, int(port)), trigger
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._host_ends: list[socket.socket] = []
        self._target_ends: list[socket.socket] = []
        self._released = threading.Event()
        self.portal = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.held_since: float | None = None
        threading.Thread(target=self._accept, daemon=True).start()

    def release(self) -> None:
        self._released.set()

    def close(self) -> None:
        ends = (self._listener, *self._host_ends, *self._target_ends)
        _shut_down(*ends)
        self.release()
        for end in ends:
            end.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                host, _ = self._listener.accept()
                self._host_ends.append(host)
                target = socket.create_connection(self._target)
                self._target_ends.append(target)
                for end in (host, target):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for pump in (self._to_target, self._to_host):
                    threading.Thread(target=pump, args=(host, target), daemon=True).start()

    def _to_target(self, host: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError), host.makefile("rb") as stream:
            while len(header := stream.read(HEADER.size)) == HEADER.size:
                pdu = header + stream.read(HEADER.unpack(header)[-1] - HEADER.size)
                if self.held_since is None and self._trigger(pdu):
                    self.held_since = time.monotonic()
                    _shut_down(self._listener, *self._host_ends)
                if self.held_since is not None:
                    self._released.wait()
                target.sendall(pdu)
        if self.held_since is None:
            _shut_down(target)

    def _to_host(self, host: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := target.recv(1 << 18):
                with contextlib.suppress(OSError):
                    host.sendall(data)
        _shut_down(host)


def _shut_down(*ends: socket.socket) -> None:
    for end in ends:
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
