"""Connections that show whether the daemons accept a host with certain keys."""

import contextlib
import itertools
import time
from collections.abc import Iterator

import qa
from admin_model.ledger import Kind, Login, Pair, is_nvme, secret_kind
from admin_model.nvme_multipath import KATO_MS
from admin_model.world import World
from initiator import RETRY_S, Lost, Session
from nvme_host import READ, Controller, Host, NvmeError, Rejected

# The number of a host's newest keys of one kind that are tried. A daemon delays a name after 8 failures in a row.
KEYS_MAX = 6
TEST_UNIT_READY, KEEP_ALIVE = bytes(6), 0x18
_serials = itertools.count()


class Refused(Exception):
    """`needs_secret` is false if no secret can change the result."""

    def __init__(self, why: str, needs_secret: bool) -> None:
        super().__init__(why)
        self.needs_secret = needs_secret


class IscsiConnection:
    def __init__(self, portal: str, pair: Pair, login: Login) -> None:
        deadline = time.monotonic() + RETRY_S
        while True:
            try:
                self._session = Session(portal, *pair, login.secret or None)
                return
            except Lost as lost:
                # The rate limit says nothing about the secret.
                if "Service unavailable" not in str(lost):
                    raise Refused(str(lost), needs_secret=True) from None
                qa.require(time.monotonic() < deadline, f"{portal} turns {pair[1]} away: {lost}")
            time.sleep(1)

    def answers(self) -> list[bool]:
        with contextlib.suppress(Lost):
            if not self._session.has_ended():
                self._session.execute(0, TEST_UNIT_READY, b"", 0)
                return [True]
        return [False]

    def close(self) -> None:
        # The pipes of a session that was lost are closed already.
        with contextlib.suppress(ValueError):
            self._session.close()


class NvmeConnection:
    def __init__(self, portal: str, pair: Pair, login: Login) -> None:
        host = Host(pair[1], key=login.secret, tls_key=login.tls_key, kato_ms=KATO_MS, id_suffix=f"probe{next(_serials)}")
        try:
            self._controller = Controller(portal, pair[0], host, scan=False)
        except (OSError, Rejected, NvmeError) as error:
            raise Refused(str(error), needs_secret="authentication" in str(error)) from None

    def answers(self) -> list[bool]:
        """Whether each queue answers, with any status."""
        found = []
        for queue, opcode in ((self._controller.admin, KEEP_ALIVE), (self._controller.io, READ)):
            try:
                queue.execute(opcode, 0)
                found.append(True)
            except OSError:
                found.append(False)
        return found

    def close(self) -> None:
        self._controller.close()


Connection = IscsiConnection | NvmeConnection


def portals_of(world: World, target: str) -> list[str]:
    return world.known_nvme_portals if is_nvme(target) else world.site.portals


def connect(portal: str, pair: Pair, login: Login) -> Connection:
    return (NvmeConnection if is_nvme(pair[0]) else IscsiConnection)(portal, pair, login)


def accepted_logins(world: World, pair: Pair, portal: str) -> Iterator[Login]:
    """Tries the host's present and former keys. A secret counts only if the daemon asks for one.

    The model's host must be logged in if it is admitted. Otherwise the daemons would take the probe's logout for the host's."""

    def texts(kind: Kind) -> list[str]:
        return ["", *(key.text for key in world.ledger.keys_of(pair, kind)[-KEYS_MAX:])]

    for tls_key in texts(Kind.TLS):
        for secret in texts(secret_kind(pair[0])):
            world.site.checked["logins"] += 1
            try:
                connect(portal, pair, Login(secret, tls_key)).close()
            except Refused as refused:
                if refused.needs_secret:
                    continue
                break
            yield Login(secret, tls_key)
            if not secret:
                break
