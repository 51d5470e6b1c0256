"""A cluster with its rbd-mirror, and the commands that connect two of them."""

import concurrent.futures
import contextlib
import json
import pathlib
import signal
import struct
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import rados

import clusters
import qa

# isort: split
import cluster as vstart  # clusters has added tools/lib to the path
import procs

POOL = "rbd"
# rbd-mirror polls its peers every few seconds, and does so on a busy machine.
MIRRORED_S = 180
# By default, rbd-mirror looks for new images only every 30 s.
EAGER = ("--rbd-mirror-pool-replayers-refresh-interval=2", "--rbd-mirror-image-state-check-interval=2", "--rbd-mirror-delete-retry-interval=2")
# With these, all transfers run at once, and each takes about 10 s for 64 objects over a slow link.
PARALLEL = ("--rbd-mirror-concurrent-image-syncs=64", "--rbd-concurrent-management-ops=2")
SLOW_LINK = {"ms_inject_delay_type": "osd", "ms_inject_delay_max": "0.3"}
# rbd-mirror reacts to a new snapshot of its copy within this time.
REACTION_S = 5
PEER = "client.rbd-mirror-peer"
# Snapshots take effect sooner.
OPTIONS = ("paxos_propose_interval=0.2",)


class Site:
    """One of the two clusters."""

    def __init__(self, name: str, cluster: clusters.Cluster, folder: pathlib.Path) -> None:
        self.name, self.cluster, self.folder = name, cluster, folder
        self.made = vstart.Cluster(cluster.dir)
        self.mirror: subprocess.Popen[bytes] | None = None

    def ceph(self, *words: str | pathlib.Path) -> str:
        return str(qa.run(["ceph", *words], env=self.cluster.env).stdout)

    def start_mirror(self, *flags: str) -> None:
        """Starts the rbd-mirror that fetches the other site's primary images."""
        user, keyring = f"client.rbd-mirror.{self.name}", self.folder / f"{self.name}.keyring"
        self.ceph("auth", "get-or-create", user, "mon", "profile rbd-mirror", "osd", "profile rbd", "-o", keyring)
        env = {key: value for key, value in self.cluster.env.items() if key != "CEPH_ARGS"}
        with open(self.folder / f"{self.name}.rbd-mirror.log", "ab") as log:
            self.mirror = qa.spawn(["rbd-mirror", "-f", "-n", user, "-k", keyring, *EAGER, *flags], env=env, stdout=log, stderr=log)

    def stop_mirror(self, kill: bool = False, patience_s: float = 10) -> None:
        """Ends rbd-mirror, and kills it if its transfers outlast `patience_s`. After a kill, its successor waits for a minute."""
        if self.mirror:
            self.mirror.send_signal(signal.SIGKILL if kill else signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.mirror.wait(patience_s)
            self.mirror.kill()
            qa.end(self.mirror)
            self.mirror = None

    @contextlib.contextmanager
    def pool(self) -> Iterator[rados.Ioctx]:
        """Opens the pool of the images with a new client."""
        keyring = {"keyring": str(self.cluster.dir / "keyring")}
        with rados.Rados(conffile=self.cluster.env["CEPH_CONF"], conf=keyring) as client, client.open_ioctx(POOL) as pool:
            yield pool

    def header(self, image: str) -> str:
        return f"rbd_header.{self.cluster.rbd_json('info', image)['id']}"

    @contextlib.contextmanager
    def seemingly_mirrored(self, image: str) -> Iterator[None]:
        """Watches the image as a second rbd-mirror would, so that a forced promotion waits even after the real one has let go."""
        with self.pool() as pool, contextlib.ExitStack() as watches:
            for name in ("rbd_mirroring", self.header(image)):
                watches.enter_context(pool.watch(name, lambda *_: None))
            yield

    def slow_link(self) -> None:
        """Delays this site's replies to the other site's rbd-mirror."""
        self.ceph("config", "set", PEER, "ms_inject_delay_probability", "1")

    def kill(self) -> None:
        """Ends the whole cluster at once."""
        self.stop_mirror()
        procs.stop([self.made.process(name) for name in self.made.names()], 30, signal.SIGKILL)

    def mirror_snapshots(self, image: str) -> list[dict[str, Any]]:
        """The image's mirror snapshots, oldest first. The list is empty if the image does not exist."""
        listed = self.cluster.rbd("snap", "ls", "--all", image, "--format", "json", check=False)
        snapshots = json.loads(listed.stdout if listed.returncode == 0 else "[]")
        return [snap["namespace"] | {"id": snap["id"]} for snap in snapshots if snap["namespace"]["type"] == "mirror"]

    def await_copy(self, image: str, primary: "Site") -> None:
        """Waits until this site has the newest mirror snapshot of `primary`."""
        newest = primary.mirror_snapshots(image)[-1]["id"]

        def has_arrived() -> bool:
            return any(snap.get("primary_snap_id") == newest and snap.get("complete") for snap in self.mirror_snapshots(image))

        qa.await_true(f"site {self.name} has the last snapshot of {image}", has_arrived, MIRRORED_S, pause=1)

    def is_in_transfer(self, image: str) -> bool:
        return any(not snap["complete"] for snap in self.mirror_snapshots(image))

    def interrupt_promotion(self, image: str) -> None:
        """Runs a forced promotion until it waits for rbd-mirror, as it does for ever if the other site was lost in a transfer."""
        before = self.mirror_snapshots(image)[-1]["id"]
        words = ["rbd", "mirror", "image", "promote", "--force", image]
        with contextlib.nullcontext() if self.is_in_transfer(image) else self.seemingly_mirrored(image):
            command = qa.spawn(words, env=self.cluster.env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

            def has_begun() -> bool:
                return command.poll() is not None or any(snap["id"] > before for snap in self.mirror_snapshots(image))

            qa.await_true(f"the promotion of {image} has begun", has_begun, MIRRORED_S, pause=0.5)
            time.sleep(REACTION_S)
            command.kill()
            qa.end(command)

    def lock_holders(self, image: str) -> list[str]:
        return [lock["address"] for lock in self.cluster.rbd_json("lock", "ls", image)]

    @contextlib.contextmanager
    def live_holder(self, image: str) -> Iterator[str]:
        """A client takes the image's lock, and is killed at the end, as in an interrupted promotion. Yields its address."""
        before = set(self.lock_holders(image))
        words = ["rbd", "bench", "--io-type=write", "--io-size=4K", "--io-total=1T", "--io-threads=1", image]
        command = qa.spawn(words, env=self.cluster.env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            qa.await_true("the client has the lock", lambda: set(self.lock_holders(image)) - before, MIRRORED_S, pause=0.5)
            yield self.lock_holders(image)[0]
        finally:
            command.kill()
            qa.end(command)

    def leave_locks(self, *images: str) -> str:
        """One client takes librbd's locks of all images, and ends without releasing them. Returns its address.

        This calls the OSD's class directly, because librbd locks a non-primary image only for a moment."""

        def text(value: str) -> bytes:
            return struct.pack("<I", len(value)) + value.encode()

        # cls_lock_lock_op: the name, the type "exclusive", the cookie, the tag, and no description, duration or flags.
        request = text("rbd_lock") + b"\x01" + text("auto 1") + text("internal") + text("") + bytes(9)
        with self.pool() as pool:
            for image in images:
                for lock in self.cluster.rbd_json("lock", "ls", image):
                    self.cluster.rbd("lock", "rm", image, lock["id"], lock["locker"])
                pool.execute(self.header(image), "lock", "lock", struct.pack("<BBI", 1, 1, len(request)) + request)
        return self.lock_holders(images[0])[0]


def connect(a: Site, b: Site) -> None:
    """Enables mirroring on the pool, and makes the sites peers."""
    for site in (a, b):
        site.cluster.rbd("mirror", "pool", "enable", POOL, "image")
        for option, value in {"rbd_atime_update_interval": "0", **SLOW_LINK}.items():
            site.ceph("config", "set", PEER, option, value)
    token = a.folder / "token"
    token.write_text(a.cluster.rbd("mirror", "pool", "peer", "bootstrap", "create", "--site-name", "a", POOL).stdout)
    b.cluster.rbd("mirror", "pool", "peer", "bootstrap", "import", "--site-name", "b", "--direction", "rx-tx", POOL, token)


@contextlib.contextmanager
def two_clusters(name: str, lusds: int, options: tuple[str, ...] = ()) -> Iterator[list[clusters.Cluster]]:
    """Starts the clusters of the sites a and b at the same time."""
    qa.run(["rbd-mirror", "--version"])
    with contextlib.ExitStack() as stack:
        with concurrent.futures.ThreadPoolExecutor() as pool:
            made = [pool.submit(stack.enter_context, clusters.Cluster.private(f"{name}-{site}", lusds=lusds, options=OPTIONS + options)) for site in "ab"]
        yield [cluster.result() for cluster in made]
