"""What goes to one TCP port of the loopback, as the network carries it. The kernel hands out no other packet."""

import contextlib
import ctypes
import socket
import struct
from collections.abc import Callable, Iterator

ETH_P_IP = 0x0800
SO_ATTACH_FILTER = 26
PACKET_BYTES = 1 << 17
KEPT_BYTES = 16 << 20


def _filter(port: int) -> bytes:
    """tcpdump's `ip and tcp dst port PORT` in classic BPF: code, jump if true, jump if false, operand."""
    program = [
        (0x30, 0, 0, 9),  # the protocol
        (0x15, 0, 4, socket.IPPROTO_TCP),
        (0xB1, 0, 0, 0),  # the length of IP's header
        (0x48, 0, 0, 2),  # behind it, the destination port
        (0x15, 0, 1, port),
        (0x06, 0, 0, PACKET_BYTES),
        (0x06, 0, 0, 0),
    ]
    return b"".join(struct.pack("HBBI", *step) for step in program)


@contextlib.contextmanager
def to_port(port: int) -> Iterator[Callable[[], bytes]]:
    """Gives a function that returns the packets since it was last called, one behind the other. Takes root."""
    # It gets nothing before it is bound, and then it has its filter.
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, 0) as tap:
        program = _filter(port)
        steps = ctypes.create_string_buffer(program)
        tap.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(program) // 8, ctypes.addressof(steps)))
        tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, KEPT_BYTES)
        tap.bind(("lo", ETH_P_IP))
        tap.setblocking(False)

        def packets() -> bytes:
            came = []
            with contextlib.suppress(BlockingIOError):
                while True:
                    came.append(tap.recv(PACKET_BYTES))
            return b"".join(came)

        yield packets
