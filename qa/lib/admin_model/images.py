"""Reads images through librbd, without the daemons. Starting `rbd` for each check would take most of the test's time."""

import contextlib
from collections.abc import Iterator
from typing import Any

import rados
import rbd

import qa

OPTIONS = {
    "rbd_cache": "false",
    # Schedules wait for a reader that updates the access time.
    "rbd_atime_update_interval": "0",
    # Only guards against a hang.
    "rados_osd_op_timeout": "300",
}


class Images:
    def __init__(self) -> None:
        self._client = rados.Rados(conffile="", conf=OPTIONS)
        self._client.conf_parse_env()
        self._client.connect()

    def close(self) -> None:
        self._client.shutdown()

    @contextlib.contextmanager
    def _open(self, name: str, read_only: bool = True) -> Iterator[Any]:
        """`name` is POOL/[NAMESPACE/]IMAGE[@SNAPSHOT]."""
        path, _, snapshot = name.partition("@")
        pool, *namespace, image = path.split("/")
        try:
            with self._client.open_ioctx(pool) as context:
                context.set_namespace("".join(namespace))
                with rbd.Image(context, image, snapshot or None, read_only=read_only) as opened:
                    yield opened
        except (rados.Error, rbd.Error) as error:
            raise qa.Failed(f"librbd cannot read {name}: {error}") from None

    def read(self, name: str) -> bytes:
        with self._open(name) as image:
            return image.read(0, image.size())

    def read_as_owner(self, name: str) -> bytes:
        """Reads a released image with its lock. Only then does librbd consult the object map, which can differ from the objects."""
        with self._open(name, read_only=False) as image:
            image.lock_acquire(rbd.RBD_LOCK_MODE_EXCLUSIVE)
            data = image.read(0, image.size())
            image.lock_release()
            return data

    def snapshot_names(self, name: str) -> list[str]:
        with self._open(name) as image:
            return [it["name"] for it in image.list_snaps() if it["namespace"] == rbd.RBD_SNAP_NAMESPACE_TYPE_USER]

    def pending_snapshot_ids(self) -> set[str]:
        """The snapshots that LUS is creating or removing. No command lists them for a single disk, so this reads the catalog."""
        with self._client.open_ioctx(".lus") as context, rados.ReadOpCtx() as operation:
            entries, _ = context.get_omap_vals(operation, "", "pending.", 1000)
            context.operate_read_op(operation, "lus_snapshots")
            return {key.removeprefix("pending.") for key, _ in entries}
