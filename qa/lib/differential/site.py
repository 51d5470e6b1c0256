"""The administrator's programs on one cluster, as coroutines."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from typing import Any

import clusters
import qa
from native_reads.native_testbed import admin_socket

# isort: split
import asok

# This only guards against a hang.
WAIT_S = 300


class Site:
    def __init__(self, cluster: clusters.Cluster) -> None:
        self.cluster = cluster

    async def run(self, line: str, stdin: bytes = b"") -> bytes:
        """Runs a command whose words contain no spaces, and returns its output."""
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*line.split(), env=self.cluster.env, stdin=pipe, stdout=pipe, stderr=pipe)
        try:
            output, message = await asyncio.wait_for(process.communicate(stdin), WAIT_S)
        except TimeoutError:
            raise qa.Failed(f"`{line}` did not end within {WAIT_S} s") from None
        finally:
            if process.returncode is None:
                process.kill()
                await process.communicate()
        qa.require(process.returncode == 0, f"`{line}` exited with {process.returncode}: {message.decode(errors='replace').strip()}")
        return output

    async def json(self, line: str) -> Any:
        return json.loads(await self.run(f"{line} --format json"))

    async def await_current_map(self) -> None:
        epoch = (await self.json("lus dump"))["epoch"]
        sockets = [admin_socket(self.cluster, daemon.id) for daemon in self.cluster.daemons()]

        def is_current() -> bool:
            return all((asok.ask(socket, "status") or {}).get("map_epoch", 0) >= epoch for socket in sockets)

        await until(f"the daemons have epoch {epoch}", lambda: asyncio.to_thread(is_current))

    async def export(self, image: str, command: str = "export") -> bytes:
        # With a new access time, `lus` would take the image for one that is still being read.
        return await self.run(f"rbd {command} --no-progress --rbd-atime-update-interval 0 {image} -")


async def until(what: str, condition: Callable[[], Awaitable[bool]]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not await condition():
        qa.require(time.monotonic() < deadline, f"{what}: not within {WAIT_S} s")
        await asyncio.sleep(1)
