"""One path to a disk, over iSCSI or NVMe/TCP, with many commands in flight. Only a unit attention makes a path repeat a command."""

import abc
import asyncio
import contextlib
import struct
from collections.abc import AsyncIterator, Callable, Coroutine

import initiator
import nvme_host
import qa

BLOCK = 512
# The default command timeout of Linux and FreeBSD for NVMe, and of Linux for SCSI.
TIMEOUT_S = 30
# More unit attentions in a row than this are an error for Linux and Windows.
ATTENTIONS_MAX = 4
KEEP_ALIVE_S = 5
STATUS_NAMES = {initiator.BUSY: "BUSY", initiator.TASK_SET_FULL: "TASK SET FULL", initiator.TASK_ABORTED: "TASK ABORTED"}
WRITE, READ, KEEP_ALIVE = 0x01, 0x02, 0x18
RESPONSE, H2C_DATA, C2H_DATA, R2T = 5, 6, 7, 9
LAST_PDU = 0x04


class IoError(Exception):
    """A command failed. The message is its status."""


class Path(abc.ABC):
    """Matches responses with commands. After a timeout or a lost connection, every command fails."""

    def __init__(self) -> None:
        self._pending: dict[int, asyncio.Future[tuple[str, bytes]]] = {}
        self._failure = ""

    @abc.abstractmethod
    def connected(self, portal: str, target: str, host: str) -> contextlib.AbstractAsyncContextManager[None]:
        """Connects for the length of a block, without sending a command to the disk."""

    @abc.abstractmethod
    async def read(self, offset: int, size: int) -> bytes: ...

    @abc.abstractmethod
    async def write(self, offset: int, data: bytes) -> None: ...

    async def _request(self, send: Callable[[int], None]) -> tuple[str, bytes]:
        """Calls `send` with a free tag. Returns the error, which is empty after a success, and the data."""
        if self._failure:
            return self._failure, b""
        tag = next(tag for tag in range(len(self._pending) + 1) if tag not in self._pending)
        loop = asyncio.get_running_loop()
        response = self._pending[tag] = loop.create_future()
        timer = loop.call_later(TIMEOUT_S, self._fail, f"no response within {TIMEOUT_S} s")
        send(tag)
        try:
            return await response
        finally:
            timer.cancel()

    def _complete(self, tag: int, error: str, data: bytes) -> None:
        if tag not in self._pending:
            self._fail("a response to no command")
        elif not (response := self._pending.pop(tag)).cancelled():
            response.set_result((error, data))

    def _fail(self, reason: str) -> None:
        self._failure = self._failure or reason
        for tag in list(self._pending):
            self._complete(tag, reason, b"")

    @contextlib.asynccontextmanager
    async def _running(self, *loops: Coroutine[None, None, None]) -> AsyncIterator[None]:
        """Runs the loops of a connection. The path fails when one of them ends."""
        tasks = [asyncio.create_task(loop) for loop in loops]
        for task in tasks:
            task.add_done_callback(lambda ended: self._fail("closed" if ended.cancelled() else f"connection lost ({ended.exception()})"))
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()


class Iscsi(Path):
    """LUN 0, through libiscsi (qa/clients/session.c)."""

    @contextlib.asynccontextmanager
    async def connected(self, portal: str, target: str, host: str) -> AsyncIterator[None]:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(qa.client("session"), f"iscsi://{portal}/{target}/0", host, stdin=pipe, stdout=pipe)
        assert process.stdin and process.stdout
        self._requests = process.stdin
        try:
            async with self._running(self._receive(process.stdout)):
                error, _ = await self._request(lambda _tag: None)
                qa.require(not error, f"{host} cannot log in: {error}")
                yield
        finally:
            process.stdin.close()
            await asyncio.sleep(0)
            await process.communicate()
            with contextlib.suppress(ConnectionError):
                await process.stdin.wait_closed()

    async def read(self, offset: int, size: int) -> bytes:
        return await self._execute(struct.pack(">BxQI2x", 0x88, offset // BLOCK, size // BLOCK), size=size)

    async def write(self, offset: int, data: bytes) -> None:
        await self._execute(struct.pack(">BxQI2x", 0x8A, offset // BLOCK, len(data) // BLOCK), data)

    async def compare_and_write(self, offset: int, old: bytes, new: bytes) -> None:
        await self._execute(struct.pack(">BxQI2x", 0x89, offset // BLOCK, len(new) // BLOCK), old + new)

    async def _execute(self, cdb: bytes, data: bytes = b"", size: int = 0) -> bytes:
        for _ in range(ATTENTIONS_MAX + 1):
            error, received = await self._request(lambda tag: self._requests.write(struct.pack("=5I16s", tag, 0, len(cdb), len(data), size, cdb) + data))
            if not error:
                return received
            if not error.startswith("sense 06/"):
                break
        raise IoError(error)

    async def _receive(self, responses: asyncio.StreamReader) -> None:
        while True:
            tag, status, key, code, size = struct.unpack("=5I", await responses.readexactly(20))
            names = {**STATUS_NAMES, initiator.GOOD: "", initiator.CHECK_CONDITION: f"sense {key:02x}/{code >> 8:02x}/{code & 0xFF:02x}"}
            self._complete(tag, names.get(status, f"status {status:#04x}"), await responses.readexactly(size))


class Nvme(Path):
    """Namespace 1, through the I/O queue of a `nvme_host.Controller`."""

    @contextlib.asynccontextmanager
    async def connected(self, portal: str, target: str, host: str) -> AsyncIterator[None]:
        controller = await asyncio.to_thread(nvme_host.Controller, portal, target, nvme_host.Host(host))
        self._max_data_pdu = controller.io.max_data_pdu
        # IOCCSZ counts units of 16 bytes, and includes the command.
        self._max_in_capsule = struct.unpack_from("<I", controller.identity, 1792)[0] * 16 - 64
        self._outgoing: dict[int, bytes] = {}
        events, self._admin = await asyncio.open_connection(sock=controller.admin.socket)
        responses, self._io = await asyncio.open_connection(sock=controller.io.socket)
        with contextlib.closing(self._admin), contextlib.closing(self._io):
            async with self._running(self._receive(responses), self._renew_event_requests(events), self._keep_alive()):
                yield

    async def read(self, offset: int, size: int) -> bytes:
        return await self._execute(READ, offset, size, b"")

    async def write(self, offset: int, data: bytes) -> None:
        await self._execute(WRITE, offset, len(data), data)

    async def use_namespace(self, nsid: int) -> None:
        """Reads a block of another namespace."""
        await self._execute(READ, 0, BLOCK, b"", nsid)

    async def _execute(self, opcode: int, offset: int, size: int, data: bytes, nsid: int = 1) -> bytes:
        return await self.command(opcode, (offset // BLOCK, 0, size // BLOCK - 1), data, size, nsid)

    async def command(self, opcode: int, dwords: tuple[int, ...], data: bytes = b"", size: int = 0, nsid: int = 1) -> bytes:
        """Sends `data` or receives `size` bytes. `dwords` begin at dword 10."""

        def send(tag: int) -> None:
            self._outgoing[tag] = data
            self._io.write(nvme_host.capsule(tag, opcode, nsid, dwords, data if len(data) <= self._max_in_capsule else b"", len(data) or size))

        error, received = await self._request(send)
        if error:
            raise IoError(error)
        return received

    async def _receive(self, responses: asyncio.StreamReader) -> None:
        incoming: dict[int, bytes] = {}
        while True:
            kind, body = await _pdu(responses)
            if kind == RESPONSE:
                tag, status = struct.unpack("<12xHH", body)
                code = status >> 1 & 0x7FF
                self._complete(tag, f"status {code:#05x}" if code else "", incoming.pop(tag, b""))
                continue
            qa.require(kind in (C2H_DATA, R2T), f"unexpected PDU of type {kind}")
            tag, transfer, offset, size = struct.unpack_from("<HHII", body)
            if kind == C2H_DATA:
                incoming[tag] = incoming.get(tag, b"") + body[-size:]
            else:
                self._send_data(tag, transfer, offset, offset + size)

    def _send_data(self, tag: int, transfer: int, start: int, end: int) -> None:
        for offset in range(start, end, self._max_data_pdu):
            data = self._outgoing[tag][offset : min(end, offset + self._max_data_pdu)]
            flags = LAST_PDU if offset + len(data) == end else 0
            self._io.write(struct.pack("<BBBBIHHII4x", H2C_DATA, flags, 24, 24, 24 + len(data), tag, transfer, offset, len(data)) + data)

    async def _renew_event_requests(self, events: asyncio.StreamReader) -> None:
        while True:
            _, body = await _pdu(events)
            if struct.unpack_from("<H", body, 12)[0] == nvme_host.EVENT_REQUEST:
                self._admin.write(nvme_host.capsule(nvme_host.EVENT_REQUEST, nvme_host.EVENT_REQUEST, 0))

    async def _keep_alive(self) -> None:
        while True:
            await asyncio.sleep(KEEP_ALIVE_S)
            self._admin.write(nvme_host.capsule(KEEP_ALIVE, KEEP_ALIVE, 0))


async def _pdu(stream: asyncio.StreamReader) -> tuple[int, bytes]:
    """The type of the next PDU, and what follows its common header."""
    kind, length = struct.unpack("<B3xI", await stream.readexactly(8))
    return kind, await stream.readexactly(length - 8)
