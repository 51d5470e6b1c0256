"""Takes mirror snapshots and enables mirroring, with the librbd calls of Ceph's manager and of `rbd`.

One child process makes all calls, because a start of `rbd` for each would cost more than the rest of the check. It is a process, and not a
thread, because a call can hang: after the site's loss, and when the lock's holder has died."""

import concurrent.futures
import contextlib
import dataclasses
import errno
import itertools
import json
import pathlib
import subprocess
import sys
import threading

import rados
import rbd

import qa

# A call that takes longer ends the process.
HUNG_S = 60


@dataclasses.dataclass(frozen=True)
class Reply:
    error: int = 0
    # The ID of the newest mirror snapshot after the call, and how many the peer had not released before it.
    newest: int = 0
    backlog: int = 0


class Schedule:
    """The parent's side. The process starts with the first call, and again after its end."""

    def __init__(self, cluster: qa.Cluster, pool: str, log: pathlib.Path) -> None:
        self._cluster, self._pool, self._log = cluster, pool, log
        self._process: subprocess.Popen[str] | None = None
        self._waiting: dict[int, concurrent.futures.Future[Reply]] = {}
        self._lock, self._numbers, self._is_closed = threading.Lock(), itertools.count(), False

    def call(self, verb: str, image: str) -> Reply:
        """`verb` is "snapshot" or "enable"."""
        reply: concurrent.futures.Future[Reply] = concurrent.futures.Future()
        with self._lock:
            if self._is_closed:
                return Reply(errno.ESHUTDOWN)
            process = self._process = self._process or self._start()
            self._waiting[number := next(self._numbers)] = reply
            with contextlib.suppress(BrokenPipeError):
                print(number, verb, image, file=process.stdin, flush=True)
        try:
            result = reply.result(HUNG_S)
        except TimeoutError:
            result = Reply(errno.ETIMEDOUT)
        # A blocklisted client stays so.
        if result.error in (errno.ETIMEDOUT, errno.ESHUTDOWN):
            process.kill()
        return result

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            if self._process:
                self._process.kill()

    def _start(self) -> subprocess.Popen[str]:
        argv = [sys.executable, "-Bs", "-m", __name__, self._pool]
        with open(self._log, "ab") as log:
            options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log, "text": True}
            process: subprocess.Popen[str] = qa.spawn(argv, env=self._cluster.env, cwd=qa.QA / "lib", **options)
        threading.Thread(target=self._receive, args=(process,), daemon=True).start()
        return process

    def _receive(self, process: subprocess.Popen[str]) -> None:
        for line in process.stdout or ():
            number, *fields = json.loads(line)
            self._waiting.pop(number).set_result(Reply(*fields))
        with self._lock:
            self._process = None
            while self._waiting:
                self._waiting.popitem()[1].set_result(Reply(errno.EINTR))


def _linked(image: rbd.Image) -> list[int]:
    return [snapshot["id"] for snapshot in image.list_snaps() if snapshot.get("mirror", {}).get("mirror_peer_uuids")]


def _execute(pool: rados.Ioctx, verb: str, name: str) -> Reply:
    backlog = 0
    try:
        with rbd.Image(pool, name) as image:
            backlog = len(_linked(image))
            if verb == "enable":
                image.mirror_image_enable(rbd.RBD_MIRROR_IMAGE_MODE_SNAPSHOT)
                return Reply(0, max(_linked(image), default=0), backlog)
            return Reply(0, image.mirror_image_create_snapshot(), backlog)
    except rbd.Error as error:
        return Reply(getattr(error, "errno", None) or errno.EIO, 0, backlog)


def _serve(pool_name: str) -> None:
    client = rados.Rados(conffile="")
    client.conf_parse_env()
    client.connect()
    pool, lock = client.open_ioctx(pool_name), threading.Lock()

    def answer(number: str, verb: str, name: str) -> None:
        reply = _execute(pool, verb, name)
        with lock:
            print(json.dumps([int(number), *dataclasses.astuple(reply)]), flush=True)

    for line in sys.stdin:
        threading.Thread(target=answer, args=line.split(), daemon=True).start()


if __name__ == "__main__":
    _serve(sys.argv[1])
