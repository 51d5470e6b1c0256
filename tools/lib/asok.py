"""Asks a daemon of Ceph by its admin socket."""

import json
import pathlib
import socket
import struct
from typing import Any

_SECONDS = 10.0


def ask(path: pathlib.Path, prefix: str, **arguments: object) -> Any:
    """The answer to a command, decoded; None where no daemon listens or it has no answer yet."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_SECONDS)
            connection.connect(str(path))
            connection.sendall(json.dumps({"prefix": prefix, "format": "json", **arguments}).encode() + b"\0")
            with connection.makefile("rb") as answer:
                (length,) = struct.unpack(">I", answer.read(4))
                return json.loads(answer.read(length))
    except (OSError, struct.error, ValueError):
        return None


def osd_is_up(path: pathlib.Path) -> bool:
    """Whether the very process that listens there is the one that the OSD map shows as up.

    Its address does not tell: since Ceph 18 the nonce in it is drawn by lot, and was the process id before."""
    status = ask(path, "status")
    return isinstance(status, dict) and status.get("state") == "active"
