"""The cluster under test: its commands, its REST API and its daemons."""

import collections
import contextlib
import dataclasses
import os
import pathlib
import pty
import subprocess
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import qa
from admin_model.images import Images
from rest_api import rest

# These only guard against a hang.
COMMAND_S, ADMIN_SOCKET_S = 300, 60
API_USER = "lus-model"
NATIVE_PATHS = "erasure"


class Daemons(Protocol):
    def kill(self, id_: str) -> None: ...
    def stop(self, id_: str) -> None: ...
    def start(self, id_: str) -> None: ...
    def native_status(self, id_: str) -> dict[str, Any]: ...
    def set_native_io(self, id_: str, mode: str) -> None: ...
    def swap_native_paths(self, id_: str, paths: str) -> str: ...


@dataclasses.dataclass(frozen=True)
class Result:
    ok: bool
    output: str


class Process:
    """A command that runs in the background. Its stderr is a terminal, so that it shows progress."""

    def __init__(self, argv: list[str], env: dict[str, str]) -> None:
        terminal, other_end = pty.openpty()
        self.child = subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stdout=other_end, stderr=other_end)
        os.close(other_end)
        self._output = b""
        # Set when it reports progress, or has ended.
        self.progress = threading.Event()
        self._reader = threading.Thread(target=self._read, args=(terminal,), daemon=True)
        self._reader.start()

    def _read(self, terminal: int) -> None:
        with contextlib.suppress(OSError):
            while received := os.read(terminal, 4096):
                self._output += received
                if b"% complete" in self._output:
                    self.progress.set()
        os.close(terminal)
        self.progress.set()

    def result(self) -> Result:
        try:
            self.child.wait(COMMAND_S)
        except subprocess.TimeoutExpired:
            self.child.kill()
            raise qa.Failed(f"{self.child.args!r} did not end within {COMMAND_S} s: {self._output[-500:]!r}") from None
        self._reader.join()
        lines = (line.rpartition("\r")[2] for line in self._output.decode(errors="replace").split("\r\n"))
        return Result(self.child.returncode == 0, "\n".join(lines).strip())


def _retried(request: Callable[..., Any], *arguments: str) -> Any:
    """A daemon's admin socket refuses requests for a moment after the map shows the daemon as up."""
    deadline = time.monotonic() + ADMIN_SOCKET_S
    while time.monotonic() < deadline:
        with contextlib.suppress(qa.Failed):
            return request(*arguments)
        time.sleep(0.2)
    return request(*arguments)


class Site:
    """`daemons` is None if other tests use the cluster too. Commands that affect the whole cluster are then left out."""

    def __init__(self, cluster: qa.Cluster, pools: list[str], data_pools: list[str], daemons: Daemons | None) -> None:
        self.cluster, self.pools, self.data_pools, self.daemons = cluster, pools, data_pools, daemons
        self.portals: list[str] = cluster.portals
        self.daemon_ids: list[str] = sorted(daemon["id"] for daemon in cluster.lus_json("daemon", "ls"))
        self.folder: pathlib.Path = qa.scratch(f"admin-model-{os.getpid()}")
        self.images = Images()
        self.namespace = "model"
        # How often each verb succeeded and was refused.
        self.counts: dict[str, collections.Counter[bool]] = collections.defaultdict(collections.Counter)
        # How often each oracle that depends on a drawn situation has had something to check.
        self.checked: collections.Counter[str] = collections.Counter()
        # The value of lus_native_paths that each daemon had before the test.
        self._native_paths: dict[str, str] = {}
        self._api: rest.Api | None = None

    @contextlib.contextmanager
    def prepared(self) -> Iterator[None]:
        for pool in self.pools:
            self.cluster.rbd("namespace", "create", f"{pool}/{self.namespace}", check=False)
            self.cluster.rbd("mirror", "pool", "enable", pool, "image")
        keyring = self.folder / "api.keyring"
        caps = ", ".join(f"profile rbd pool={pool}" for pool in (*self.pools, *self.data_pools))
        self._ceph("auth", "get-or-create", f"client.{API_USER}", "mon", "profile rbd", "osd", f"{caps}, allow rwx pool=.lus", "-o", keyring)
        self._api = rest.Api(self.cluster, API_USER, keyring, f"{self.folder.name}/api")
        modes = {id_: _retried(self.daemons.native_status, id_)["mode"] for id_ in self.daemon_ids} if self.daemons else {}
        try:
            self._api.start()
            if self.daemons:
                # Otherwise the daemons that the test kills would be held back as flapping.
                self.cluster.lus("set", "noout")
                self.set_native_io("reads")
            yield
        finally:
            self.images.close()
            if self._api.process:
                qa.end(self._api.process)
            if self.daemons:
                self.cluster.lus("unset", "noout")
            self._ceph("auth", "rm", f"client.{API_USER}")
            for id_, mode in modes.items():
                # A daemon that has crashed must not hide the test's own failure.
                with contextlib.suppress(qa.Failed):
                    self.set_native_io(mode, id_, self._native_paths.get(id_, NATIVE_PATHS))

    def set_native_io(self, mode: str, only: str | None = None, paths: str = NATIVE_PATHS) -> None:
        assert self.daemons
        for id_ in [only] if only else self.daemon_ids:
            _retried(self.daemons.set_native_io, id_, mode)
            self._native_paths.setdefault(id_, _retried(self.daemons.swap_native_paths, id_, paths))

    def native_reads(self) -> int:
        """The number of native reads since the daemons started."""
        assert self.daemons
        return sum(_retried(self.daemons.native_status, id_)["reads"]["native"] for id_ in self.daemon_ids)

    def _ceph(self, *words: object) -> None:
        qa.run(["ceph", *words], env=self.cluster.env)

    def start(self, verb: str, *words: object) -> Process:
        """`verb` includes the program: `lus lu flatten`."""
        return Process([*verb.split(), *map(str, words)], self.cluster.env)

    def rest(self, verb: str, *names: object, **fields: str) -> Result:
        """`verb` is the method and the route: `PUT clientlun`."""
        assert self._api
        method, route = verb.split()
        status, answer = self._api.ask(method, "/".join(("", route, *(urllib.parse.quote(str(name)) for name in names))), **fields)
        qa.require(status in (200, 400), f"{verb} has the status {status}: {answer}")
        return Result(status == 200, answer.get("message", ""))
