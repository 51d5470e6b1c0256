"""TLS for the NVMe host in Python. `openssl s_client` carries the connection, because Python has pre-shared keys only from 3.13."""

import base64
import hmac
import os
import socket
import subprocess
import threading
import zlib


def new_key() -> str:
    secret = os.urandom(32)
    return f"NVMeTLSkey-1:01:{base64.b64encode(secret + zlib.crc32(secret).to_bytes(4, 'little')).decode()}:"


def _secret(key: str) -> bytes:
    return base64.b64decode(key.split(":")[2])[:-4]


def _derive(secret: bytes, label: str, context: str) -> bytes:
    """HKDF-Extract without a salt, then HKDF-Expand-Label (RFC 8446 section 7.1)."""
    fields = b"".join(bytes([len(field)]) + field for field in (f"tls13 {label}".encode(), context.encode()))
    return hmac.digest(hmac.digest(b"", secret, "sha256"), b"\0\x20" + fields + b"\1", "sha256")


def _psk(key: str, host: str, subsystem: str) -> tuple[str, bytes]:
    """The identity of version 0, as SPDK sends it, and its secret."""
    identity = f"NVMe0R01 {host} {subsystem}"
    return identity, _derive(_derive(_secret(key), "HostNQN", host), "nvme-tls-psk", identity)


def reveals(text: str, key: str, host: str, subsystem: str) -> bool:
    """Whether the text has the start of the key or of its derived secret: in Base64, in hex, or as a list of numbers."""
    packed = "".join(text.split()).lower()
    starts = (_secret(key)[:12], _psk(key, host, subsystem)[1][:12])
    return any(form in packed for it in starts for form in (base64.b64encode(it).decode().lower(), it.hex(), ",".join(map(str, it))))


def connect(portal: str, key: str, host: str, subsystem: str, timeout: float) -> socket.socket:
    """A socket for the plain text. A refused handshake closes it."""
    identity, secret = _psk(key, host, subsystem)
    words = ["openssl", "s_client", "-connect", portal, "-tls1_3", "-psk_identity", identity, "-psk", secret.hex(), "-quiet", "-no_ign_eof", "-nocommands"]
    ours, theirs = socket.socketpair()
    with theirs:
        child = subprocess.Popen(words, stdin=theirs.fileno(), stdout=theirs.fileno(), stderr=subprocess.DEVNULL)
    threading.Thread(target=child.wait, daemon=True).start()
    ours.settimeout(timeout)
    return ours
