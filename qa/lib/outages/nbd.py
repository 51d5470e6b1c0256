"""An NBD client, through which the load uses a disk of QEMU or of a guest.

QEMU's server executes at most 16 requests of a connection, so each command in flight has a connection of its own."""

import asyncio
import contextlib
import os
import struct
from collections.abc import AsyncIterator, Awaitable, Callable

from outages.load import IoError

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]
FIXED_NEWSTYLE, NO_ZEROES = 1, 2
OPTION_EXPORT_NAME = 1
REQUEST_MAGIC = 0x25609513
READ, WRITE = 0, 1
# Only guards against a hang.
OPEN_S = 180


class Nbd:
    def __init__(self, connections: list[Connection]) -> None:
        self._idle = connections

    async def read(self, offset: int, size: int) -> bytes:
        return await self._request(READ, offset, size, b"")

    async def write(self, offset: int, data: bytes) -> None:
        await self._request(WRITE, offset, len(data), data)

    async def _request(self, kind: int, offset: int, size: int, data: bytes) -> bytes:
        reader, writer = connection = self._idle.pop()
        try:
            writer.write(struct.pack(">I2xH8xQI", REQUEST_MAGIC, kind, offset, size) + data)
            (error,) = struct.unpack(">4xI8x", await reader.readexactly(16))
            if error:
                raise IoError(os.strerror(error))
            return await reader.readexactly(size if kind == READ else 0)
        except (asyncio.IncompleteReadError, ConnectionError):
            raise IoError("the NBD server has ended") from None
        finally:
            self._idle.append(connection)


@contextlib.asynccontextmanager
async def opened(connect: Callable[[], Awaitable[Connection]], export: str, depth: int) -> AsyncIterator[Nbd]:
    """Waits for the server to listen, and opens `depth` connections."""
    connections: list[Connection] = []
    with contextlib.ExitStack() as stack:
        async with asyncio.timeout(OPEN_S):
            while len(connections) < depth:
                try:
                    reader, writer = await connect()
                except (FileNotFoundError, ConnectionRefusedError):
                    await asyncio.sleep(0.2)
                    continue
                stack.callback(writer.close)
                await reader.readexactly(18)
                writer.write(struct.pack(">I8sII", FIXED_NEWSTYLE | NO_ZEROES, b"IHAVEOPT", OPTION_EXPORT_NAME, len(export)) + export.encode())
                await reader.readexactly(10)
                connections.append((reader, writer))
        yield Nbd(connections)
