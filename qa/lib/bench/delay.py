"""Delays the traffic to the OSDs of a cluster, and counts its bytes. qa/clients/osd_delay.c does both inside each OSD."""

import contextlib
import mmap
import os
import pathlib
import socket
import struct
import time
from collections.abc import Iterator
from unittest import mock

import clusters
import qa

_FIELD = struct.Struct("=Q")
_DELAY_AT, _RECEIVED_AT = 0, _FIELD.size
_PROOF_MS = 200
_TIMEOUT_S = 30
_DELAY_MS_MAX = 1000


def milliseconds(text: str) -> float:
    """Parses a delay. Raises ValueError."""
    if not 0 <= float(text) <= _DELAY_MS_MAX:
        raise ValueError(text)
    return float(text)


class Link:
    """The link to all OSDs. It has no delay at first."""

    def __init__(self, path: pathlib.Path) -> None:
        path.write_bytes(bytes(2 * _FIELD.size))
        with open(path, "r+b") as file:
            self._shared = mmap.mmap(file.fileno(), 0)

    @property
    def received(self) -> int:
        """The bytes that the OSDs have received, from clients and from each other."""
        return int(_FIELD.unpack_from(self._shared, _RECEIVED_AT)[0])

    @contextlib.contextmanager
    def delayed(self, delay_ms: float) -> Iterator[None]:
        """Adds this time to each round trip during the block."""
        _FIELD.pack_into(self._shared, _DELAY_AT, round(delay_ms * 1e6))
        try:
            yield
        finally:
            _FIELD.pack_into(self._shared, _DELAY_AT, 0)

    def prove(self, cluster: clusters.Cluster) -> None:
        """Fails unless each OSD takes the delay to answer a new connection."""
        for osd in cluster.ceph("osd", "dump")["osds"]:
            address, _, port = osd["public_addrs"]["addrvec"][0]["addr"].rpartition(":")
            with self.delayed(_PROOF_MS), socket.create_connection((address, int(port)), _TIMEOUT_S) as connection:
                begun = time.monotonic()
                # The OSD closes the connection when it has read this in place of a banner.
                connection.sendall(bytes(64))
                with contextlib.suppress(ConnectionError):
                    while connection.recv(4096):
                        pass
                qa.require(time.monotonic() - begun >= _PROOF_MS / 1e3, f"the traffic to osd.{osd['osd']} is not delayed")


@contextlib.contextmanager
def link(is_wanted: bool) -> Iterator[Link | None]:
    """The link to every OSD that starts during the block, also after a restart."""
    if not is_wanted:
        yield None
        return
    path = qa.scratch("bench-delay") / "shared"
    made = Link(path)
    with mock.patch.dict(os.environ, LD_PRELOAD=str(qa.preloaded("osd_delay")), QA_DELAY_FILE=str(path)):
        yield made


def during(made: Link | None, delay_ms: float | None) -> contextlib.AbstractContextManager[None]:
    """Delays the link, if there is one."""
    return made.delayed(delay_ms or 0) if made else contextlib.nullcontext()
