"""A guest with further QEMU options, which can migrate live to a new QEMU process on this machine."""

import contextlib
import json
import pathlib
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ui import Failure
from vm import agent, machine
from vm.image import image

MEMORY_MIB = 256
MIGRATION_S = 300
POLL_S = 0.2


class Machine:
    """`folder` always leads to the folder of the QEMU process that runs the guest."""

    def __init__(self, home: pathlib.Path, options: Sequence[str]) -> None:
        self.folder = home / "current"
        self._home, self._options, self._image = home, options, image()
        self._processes = 0
        self._accelerator = ""

    @contextlib.contextmanager
    def running(self) -> Iterator["Machine"]:
        # The source and the destination of a migration must share the changes of the root disk.
        overlay = ["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", self._image / "root.img", self._home / "root.qcow2"]
        try:
            first = self._new_folder()
            subprocess.run([str(word) for word in overlay], check=True)
            machine._boot_first(first, ["kvm", "tcg"] if machine._kvm_may_work() else ["tcg"], self._words, None)
            self.folder.symlink_to(first.name)
            yield self
        finally:
            for number in range(self._processes):
                machine.down(self._home / str(number))

    def migrate(self) -> None:
        """Both processes have the guest's disks open until the guest runs in the new one."""
        source, destination = self.folder.resolve(), self._new_folder()
        agent.make_line(destination)
        with (destination / "qemu.log").open("wb") as log:
            words = [*self._words(self._accelerator), "-incoming", "unix:migration"]
            subprocess.Popen(words, cwd=destination, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        _await(f"QEMU in {destination} listens", (destination / "migration").exists)
        _monitor(source, "migrate-set-parameters", {"max-bandwidth": 1 << 32, "downtime-limit": 2000})
        _monitor(source, "migrate", {"uri": f"unix:../{destination.name}/migration"})
        _await(f"the migration from {source} ends", lambda: _monitor(source, "query-migrate")["status"] in ("completed", "failed"))
        if (result := _monitor(source, "query-migrate"))["status"] != "completed":
            raise Failure(f"the migration from {source} has failed: {result}")
        _await(f"the guest runs in {destination}", lambda: _monitor(destination, "query-status")["running"])
        self.folder.unlink()
        self.folder.symlink_to(destination.name)
        machine.down(source)

    def _new_folder(self) -> pathlib.Path:
        folder = self._home / str(self._processes)
        folder.mkdir(parents=True)
        self._processes += 1
        return folder

    def _words(self, accelerator: str) -> list[str]:
        self._accelerator = accelerator
        words = map(str, machine._words(self._image, accelerator, MEMORY_MIB, None, False, False))
        root = "if=none,id=root,format=qcow2,cache.no-flush=on,file=../root.qcow2"
        return [*(root if word.startswith("if=none,id=root,") else word for word in words), *self._options]


def _await(what: str, condition: Callable[[], object]) -> None:
    end = time.monotonic() + MIGRATION_S
    while not condition():
        if time.monotonic() > end:
            raise Failure(f"not within {MIGRATION_S} s: {what}")
        time.sleep(POLL_S)


def _monitor(folder: pathlib.Path, command: str, arguments: dict[str, object] | None = None) -> Any:
    """Runs a QMP command, and returns its result."""
    with machine._connected(folder) as connection, connection.makefile("rb") as lines:
        connection.settimeout(MIGRATION_S)
        replies = (message for message in map(json.loads, lines) if "return" in message or "error" in message)
        for request in ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments or {}}):
            connection.sendall(json.dumps(request).encode())
            reply = next(replies, {"error": "QEMU has ended"})
            if "error" in reply:
                raise Failure(f"{command} in {folder}: {reply['error']}")
        return reply["return"]
