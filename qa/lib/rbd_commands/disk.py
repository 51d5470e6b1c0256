"""A row's image and its ancestors. librbd's Python binding creates and reads them, because each start of `rbd` costs much CPU time."""

import contextlib
import pathlib
import random
import shlex
import struct
import threading
from collections.abc import Callable, Iterator
from typing import Any

import rados
import rbd

import qa
from rbd_commands.model import BLOCK, pattern
from rbd_commands.row import OBJECT_BYTES, OBJECTS, Layout

# The number of objects that each image of a chain of clones gets before the load begins.
FILLED_OBJECTS = 24
LOCK_S = 60
_MIRROR_MODES = {"image": rbd.RBD_MIRROR_MODE_IMAGE, "pool": rbd.RBD_MIRROR_MODE_POOL}
_pool_setup = threading.Lock()


class Disk:
    def __init__(self, ceph: rados.Rados, name: str, layout: Layout, folder: pathlib.Path) -> None:
        self._name, self._layout, self._folder = name, layout, folder
        self._io = ceph.open_ioctx(layout.pool)
        self._namespace = f"{layout.pool}/{name}" if layout.has_namespace else layout.pool
        self.spec = f"{self._namespace}/{name}"
        # A row may rename the image.
        self.names = (self.spec, f"{self.spec}-other")
        self.id = self._parent_id = self._peer = ""

    def create(self, dice: random.Random, run_rbd: Callable[..., object]) -> bytes:
        """Returns the content. The binding of Ceph 16 cannot choose a clone's format, so `run_rbd` does that."""
        self._prepare_pool()
        layout, content, parent = self._layout, bytearray(OBJECTS * OBJECT_BYTES), ""
        for name in (f"{self._name}-grandparent", f"{self._name}-parent", self._name)[2 - layout.ancestors :]:
            is_disk = name == self._name
            features = rbd.RBD_FEATURE_LAYERING | rbd.RBD_FEATURE_EXCLUSIVE_LOCK | rbd.RBD_FEATURE_DEEP_FLATTEN
            features |= (rbd.RBD_FEATURE_OBJECT_MAP | rbd.RBD_FEATURE_FAST_DIFF) * layout.has_object_map
            features |= rbd.RBD_FEATURE_JOURNALING * (layout.has_journal and is_disk)
            if parent and layout.has_unprotected_parents:
                run_rbd("clone", "--rbd-default-clone-format", "2", f"{self._namespace}/{parent}@base", f"{self._namespace}/{name}")
            elif parent:
                rbd.RBD().clone(self._io, parent, "base", self._io, name, features, OBJECT_BYTES.bit_length() - 1)
            else:
                rbd.RBD().create(self._io, name, len(content), OBJECT_BYTES.bit_length() - 1, False, features)
            with rbd.Image(self._io, name) as image:
                # A flatten loses only those objects that have data and are in flight, so a parent has more.
                numbers = dice.sample(range(OBJECTS), FILLED_OBJECTS if is_disk else 4 * FILLED_OBJECTS)
                for number in numbers:
                    offset = number * OBJECT_BYTES + dice.randrange(0, OBJECT_BYTES, BLOCK)
                    content[offset : offset + BLOCK] = data = pattern(f"{name.removeprefix(self._name)[1:] or 'initial'} {number}")
                    image.aio_write(data, offset, lambda _: None)
                image.flush()
                self._finish(image, is_disk)
                # Otherwise a removed snapshot could still be read, because it would share its objects with the image.
                for number in numbers if name.endswith("-grandparent") else []:
                    image.aio_write(pattern("after the snapshot"), number * OBJECT_BYTES, lambda _: None)
                image.flush()
            parent = name
        return bytes(content)

    def _prepare_pool(self) -> None:
        mode = _MIRROR_MODES.get(self._layout.pool_mirroring)
        with _pool_setup:
            if mode is not None:
                rbd.RBD().mirror_mode_set(self._io, rbd.RBD_MIRROR_MODE_IMAGE)
                peers = [peer["uuid"] for peer in rbd.RBD().mirror_peer_list(self._io)]
                self._peer = peers[0] if peers else rbd.RBD().mirror_peer_add(self._io, "remote", "client.remote")
        if self._layout.has_namespace:
            rbd.RBD().namespace_create(self._io, self._name)
            self._io.set_namespace(self._name)
            if mode is not None:
                rbd.RBD().mirror_mode_set(self._io, mode)

    def _finish(self, image: rbd.Image, is_disk: bool) -> None:
        if self._layout.has_snapshot or not is_disk:
            image.create_snap("base")
        if not is_disk:
            if not self._layout.has_unprotected_parents:
                image.protect_snap("base")
            self._parent_id = image.id()
        if self._layout.is_mirrored:
            image.mirror_image_enable(rbd.RBD_MIRROR_IMAGE_MODE_SNAPSHOT)
        self.id = image.id()

    def refresh_id(self) -> None:
        """A migration puts another image under the name."""
        with rbd.Image(self._io, self._name, read_only=True) as image:
            self.id = image.id()

    def slow_down_maintenance(self) -> None:
        """On so small an image, a flatten would often end before the fault."""
        with self._opened(is_writable=True) as image:
            image.metadata_set("conf_rbd_concurrent_management_ops", "3")

    def register_journal_client(self) -> None:
        """Registers a client that `rbd journal client disconnect` can act on. Its data is librbd's CliClientMeta."""
        self._io.execute(f"journal.{self.id}", "journal", "client_register", struct.pack("<I4sIBBII", 4, b"peer", 10, 2, 1, 4, 2))

    def expand(self, command: str) -> list[str]:
        """The arguments of `rbd` for a command of a row."""
        values: dict[str, object] = {
            **{role: f"{self.spec}-{role}" for role in ("parent", "grandparent", "other", "group")},
            **{"image": self.spec, "parent_id": self._parent_id, "journal": f"{self._namespace}/{self.id}"},
            **{"pool": self._layout.pool, "namespace": self._namespace, "peer": self._peer, "file": shlex.quote(str(self._folder / self._name))},
        }
        files = {"passphrase": b"passphrase", "diff": b"rbd diff v1\nw" + struct.pack("<QQ", 0, BLOCK) + pattern("imported") + b"e"}
        for role, content in files.items():
            if f"{{{role}}}" in command:
                (self._folder / self._name).write_bytes(content)
                values[role] = values["file"]
        if "{lock}" in command:
            client, cookie, _ = self.lock()
            values["lock"] = shlex.join((cookie, client))
        return shlex.split(command.replace(":", "", 1).format_map(values))

    @contextlib.contextmanager
    def _opened(self, is_writable: bool = False) -> Iterator[rbd.Image]:
        with rbd.Image(self._io, image_id=self.id, read_only=not is_writable) as image:
            yield image

    def lock(self) -> tuple[str, str, str]:
        """The holder's name, its cookie and its address. Waits while the lock is free."""

        def lockers() -> Any:
            with self._opened() as image:
                return image.list_lockers()

        return qa.await_true("a client has the lock", lockers, LOCK_S, pause=0.2)["lockers"][0]

    def watchers(self) -> set[int]:
        """The clients that have the image open."""
        with self._opened() as image:
            return {watcher["id"] for watcher in image.watchers_list()}

    def snapshots(self) -> dict[int, str]:
        """The names by ID, including those of groups and of mirroring."""
        with self._opened() as image:
            return {snapshot["id"]: snapshot["name"] for snapshot in image.list_snaps()}

    def take_snapshot(self, name: str) -> None:
        # librbd repeats the request if another row fences the owner meanwhile, and then finds its own snapshot.
        with self._opened(is_writable=True) as image, contextlib.suppress(rbd.ImageExists):
            image.create_snap(name)

    def read(self, snapshot: int | None = None) -> bytes:
        with self._opened() as image:
            if snapshot is not None:
                image.set_snap_by_id(snapshot)
            return image.read(0, image.size())
