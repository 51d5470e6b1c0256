"""The hosts of the drill, and what they see. A host stays logged in, and logs in again by itself after a reset."""

import abc
import contextlib
import dataclasses
import hashlib
import struct
import threading
import time
from collections.abc import Iterator

import cdbs
import initiator
import nvme_host
import qa
from recovery.site import Site

BLOCK = cdbs.BLOCK
# A disk has data in each of its two objects. Tests of access and a host's continuous writes have blocks of their own.
DATA_LBAS, DATA_BLOCKS = (0, 8192), 8
PROBE_LBA, STREAM_LBA = 100, 101
RETRY_S, RETRY_PAUSE_S = 60, 0.25
# The floating portal of a lost site does not answer a logout.
LOGOUT_S = 10
GOOD, READ_ONLY, FENCED, NO_DISK = "good", "write-protected", "a reservation conflict", "no such disk"
# Every other outcome begins with these words.
_ERROR = "the error"
_SENSE = {(0x5, 0x2500): NO_DISK}
_RESERVATION_CONFLICT = 0x18
_NVME_STATUS = {0x20: READ_ONLY, 0x83: FENCED, 0x0B: NO_DISK}
_NVME_NOT_READY = 0x82


class Again(Exception):
    """A host would repeat the login or the command."""


@dataclasses.dataclass(frozen=True)
class Disk:
    """What a host gets under one LUN on one path."""

    identity: str
    # A hash, or the outcome of the failed read.
    data: str
    write: str

    def error(self) -> str | None:
        return next((it for it in (self.data, self.write) if it.startswith(_ERROR)), None)


class Host(abc.ABC):
    """A host with one session on each of its paths."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.paths: dict[str, str] = {}
        self._lock = threading.RLock()

    @abc.abstractmethod
    def log_in(self, site: Site) -> None:
        """From now on, the host uses this site's portals."""

    @abc.abstractmethod
    def _close(self) -> None: ...

    @abc.abstractmethod
    def _scan(self, path: str) -> dict[int, str]: ...

    @abc.abstractmethod
    def _transfer(self, path: str, lun: int, lba: int, blocks: int, data: bytes) -> tuple[str, bytes]:
        """One write, or one read if there is no data."""

    def log_out(self) -> None:
        with self._lock:
            self._close()
            self.paths = {}

    def abandon(self) -> None:
        """Opens no further connection. Unlike `log_out`, this does not wait for a command in flight."""
        self.paths = {}

    def _portal(self, path: str) -> str:
        if portal := self.paths.get(path):
            return portal
        raise Again("the host is logged out")

    def _attempts(self) -> Iterator[contextlib.AbstractContextManager[None]]:
        """Yields a block for each attempt, until the caller returns."""
        deadline = time.monotonic() + RETRY_S

        @contextlib.contextmanager
        def attempt() -> Iterator[None]:
            try:
                with self._lock:
                    yield
            except Again:
                if time.monotonic() > deadline or not self.paths:
                    raise
                time.sleep(RETRY_PAUSE_S)

        while True:
            yield attempt()

    def transfer(self, lun: int, lba: int, blocks: int = 1, data: bytes = b"", path: str | None = None) -> tuple[str, bytes]:
        try:
            for attempt in self._attempts():
                with attempt:
                    return self._transfer(path or next(iter(self.paths)), lun, lba, blocks, data)
        except Again as last:
            return f"{_ERROR} of waiting for {RETRY_S} s ({last})", b""
        raise AssertionError

    def write_once(self, lun: int, lba: int, data: bytes) -> bool:
        """Writes on each path without a scan or a retry. Returns whether a write has succeeded."""
        outcomes = []
        with self._lock:
            for path in self.paths:
                with contextlib.suppress(Again):
                    outcomes.append(self._transfer(path, lun, lba, 1, data)[0])
        return GOOD in outcomes

    def scan(self, path: str) -> dict[int, str]:
        """The identity of each LUN's disk. Raises `Again` if the host does not get in."""
        for attempt in self._attempts():
            with attempt:
                return self._scan(path)
        raise AssertionError

    def is_admitted(self, site: Site) -> bool:
        """Whether one login at each of the site's portals gets the host any disk."""
        self.log_in(site)
        try:
            for path in self.paths:
                with contextlib.suppress(Again):
                    if self._scan(path):
                        return True
            return False
        finally:
            self.log_out()

    def disks(self, path: str, errors: dict[int, str]) -> dict[int, Disk]:
        """`errors` collects the LUNs that have failed. They are not tried again, because each attempt may take a minute."""

        def transfer(lun: int, lba: int, blocks: int, data: bytes = b"") -> tuple[str, bytes]:
            outcome, received = (errors[lun], b"") if lun in errors else self.transfer(lun, lba, blocks, data, path)
            if outcome.startswith(_ERROR):
                errors[lun] = outcome
            return outcome, received

        found = {}
        for lun, identity in self.scan(path).items():
            reads = [transfer(lun, lba, DATA_BLOCKS) for lba in DATA_LBAS]
            digest = hashlib.sha256(b"".join(data for _, data in reads)).hexdigest()[:12]
            data = next((outcome for outcome, _ in reads if outcome != GOOD), digest)
            found[lun] = Disk(identity, data, transfer(lun, PROBE_LBA, 1, bytes([1]) * BLOCK)[0])
        return found


class IscsiHost(Host):
    def __init__(self, name: str, target: str, has_secret: bool = True, floating: bool = False) -> None:
        super().__init__(name)
        self.target, self.iqn, self._floating = target, f"{qa.IQN}.host:{name}", floating
        self.secret = f"Secret-of-{name}" if has_secret else None
        self._sessions: dict[str, initiator.Session] = {}

    def log_in(self, site: Site) -> None:
        self.paths = {name: portal for name, portal in site.portals().items() if self._floating or name.startswith("lus.")}

    def _close(self) -> None:
        while self._sessions:
            session = self._sessions.popitem()[1]
            timeout = threading.Timer(LOGOUT_S, session.kill)
            timeout.start()
            session.close()
            timeout.cancel()

    def _execute(self, path: str, lun: int, cdb: bytes, data: bytes = b"", size: int = 0) -> tuple[str, bytes]:
        try:
            session = self._sessions.pop(path, None) or initiator.Session(self._portal(path), self.target, self.iqn, self.secret, "--same-isid")
            status, key, code, received = session.execute(lun, cdb, data, size)
        except initiator.Lost as lost:
            raise Again(str(lost)) from None
        self._sessions[path] = session
        if status in (initiator.GOOD, _RESERVATION_CONFLICT):
            return FENCED if status else GOOD, received
        outcome = f"status {status:#04x}, sense {key:02x}/{code >> 8:02x}/{code & 0xFF:02x}"
        if initiator.is_temporary(status, key, code):
            raise Again(outcome)
        return READ_ONLY if key == initiator.DATA_PROTECT else _SENSE.get((key, code), f"{_ERROR} {outcome}"), b""

    def _transfer(self, path: str, lun: int, lba: int, blocks: int, data: bytes) -> tuple[str, bytes]:
        return self._execute(path, lun, struct.pack(">BxIxHx", 0x2A if data else 0x28, lba, blocks), data, 0 if data else blocks * BLOCK)

    def _scan(self, path: str) -> dict[int, str]:
        def page(lun: int, code: int) -> bytes:
            return self._execute(path, lun, struct.pack(">BBBHx", 0x12, 1, code, 1024), size=1024)[1][4:]

        listed = self._execute(path, 0, struct.pack(">B5xI2x", 0xA0, 4096), size=4096)[1]
        found = {}
        for lun in listed[9 : 8 + int.from_bytes(listed[:4], "big") : 8]:
            designators = page(lun, 0x83)
            while designators:
                if designators[1] & 0x3F == 0x03:
                    found[lun] = f"WWN {designators[4 : 4 + designators[3]].hex()}, serial {page(lun, 0x80).decode().strip()}"
                designators = designators[4 + designators[3] :]
        return found

    def reserve(self, lun: int, action: int, key: int, other_key: int, every_path: bool = False) -> None:
        """PERSISTENT RESERVE OUT, of the type "write exclusive, registrants only" and with APTPL, as fence_scsi sends it."""
        for path in list(self.paths)[: None if every_path else 1]:
            for attempt in self._attempts():
                with attempt:
                    outcome = self._execute(path, lun, *cdbs.reserve_out(action, 5, key, other_key, flags=1))[0]
                    qa.require(outcome == GOOD, f"{self.name}: the reservation command {action} ended with {outcome}")
                    break


class NvmeHost(Host):
    def __init__(self, name: str, subsystem: str, key: str, tls_key: str) -> None:
        super().__init__(name)
        self.target = subsystem
        self.keys = nvme_host.Host(f"nqn.2026-11.io.lus.qa.host:{name}", key, tls_key=tls_key, kato_ms=0)
        self._controllers: dict[str, nvme_host.Controller] = {}

    def log_in(self, site: Site) -> None:
        self.paths = site.nvme_portals()

    def _close(self) -> None:
        while self._controllers:
            self._controllers.popitem()[1].close()

    def _execute(self, path: str, admin: bool, opcode: int, nsid: int, dwords: tuple[int, ...], data: bytes = b"", length: int = 0) -> tuple[str, bytes]:
        try:
            if path not in self._controllers:
                self._controllers[path] = nvme_host.Controller(self._portal(path), self.target, self.keys)
            controller = self._controllers[path]
            return GOOD, controller.command(controller.admin if admin else controller.io, opcode, nsid, dwords, data, length)
        except (OSError, nvme_host.Rejected) as lost:
            if path in self._controllers:
                self._controllers.pop(path).abort()
            raise Again(str(lost)) from None
        except nvme_host.NvmeError as error:
            if error.status >> 8 == nvme_host.PATH_ERROR_TYPE or error.status == _NVME_NOT_READY:
                raise Again(str(error)) from None
            return _NVME_STATUS.get(error.status, f"{_ERROR} status {error.status:#05x}"), b""

    def _transfer(self, path: str, lun: int, lba: int, blocks: int, data: bytes) -> tuple[str, bytes]:
        return self._execute(path, False, nvme_host.WRITE if data else nvme_host.READ, lun, (lba, 0, blocks - 1), data, blocks * BLOCK)

    def _scan(self, path: str) -> dict[int, str]:
        def identify(cns: int, nsid: int) -> bytes:
            return self._execute(path, True, nvme_host.IDENTIFY, nsid, (cns,), length=4096)[1]

        return {nsid: "descriptors " + identify(3, nsid).rstrip(b"\0").hex() for (nsid,) in struct.iter_unpack("<I", identify(2, 0)) if nsid}


class Stream:
    """A host's application, which keeps writing to one LUN until the host logs out. It never looks which disk is there."""

    MARK = b"stream "

    def __init__(self, host: Host, lun: int) -> None:
        self._host, self._lun = host, lun
        self._stop = threading.Event()
        self.rounds = 0
        # The number in the newest write that has succeeded.
        self.acknowledged = 0
        self._copied: int | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.wait(0.5) and self._host.paths:
            self.rounds += 1
            if self._host.write_once(self._lun, STREAM_LBA, (self.MARK + b"%d" % self.rounds).ljust(BLOCK)):
                self.acknowledged = self.rounds

    def mark_copied(self) -> None:
        """The disk is about to be copied to another cluster, which may lack all later writes."""
        self._copied = self.acknowledged

    def durable(self) -> int:
        """The number of the newest write that must survive the loss."""
        return self.acknowledged if self._copied is None else self._copied

    def is_running(self) -> bool:
        return self._thread.is_alive()

    def end(self) -> None:
        self._stop.set()
        self._thread.join()
