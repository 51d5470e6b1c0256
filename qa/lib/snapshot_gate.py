"""Holds the creation of an image's snapshot, through the quiesce hook that `rbd-nbd --quiesce` uses. Ceph's Python bindings lack that hook.

Delaying the monitor's proposals cannot do this reliably: a proposal that is scheduled already, or any urgent one, also commits the snapshot."""

import contextlib
import ctypes
import threading
from collections.abc import Iterator

import clusters
import qa

# For ceph.conf. By default, librbd gives up on a hook after 10 attempts of 5 s.
OPTION = "rbd_quiesce_notification_attempts=1000"
_CALLBACK = ctypes.CFUNCTYPE(None, ctypes.c_void_p)


@contextlib.contextmanager
def closed(cluster: clusters.Cluster, name: str) -> Iterator[threading.Event]:
    """During the block, the next snapshot of the image POOL/IMAGE hangs inside librbd. The event is set once it does."""
    rados, rbd = ctypes.CDLL("librados.so.2"), ctypes.CDLL("librbd.so.1")
    client, pool, image, watch = ctypes.c_void_p(), ctypes.c_void_p(), ctypes.c_void_p(), ctypes.c_uint64()
    pool_name, image_name = name.encode().split(b"/")
    reached, opened = threading.Event(), threading.Event()
    lock = threading.Lock()

    def check(result: int) -> None:
        qa.require(result == 0, f"cannot watch {name}: error {-result}")

    def quiesce(_: object) -> None:
        with lock:
            reached.set()
            if opened.is_set():
                rbd.rbd_quiesce_complete(image, watch, 0)

    callbacks = _CALLBACK(quiesce), _CALLBACK(lambda _: None)
    with contextlib.ExitStack() as cleanup:
        check(rados.rados_create(ctypes.byref(client), None))
        cleanup.callback(rados.rados_shutdown, client)
        check(rados.rados_conf_read_file(client, cluster.env["CEPH_CONF"].encode()))
        check(rados.rados_connect(client))
        check(rados.rados_ioctx_create(client, pool_name, ctypes.byref(pool)))
        cleanup.callback(rados.rados_ioctx_destroy, pool)
        check(rbd.rbd_open(pool, image_name, ctypes.byref(image), None))
        cleanup.callback(rbd.rbd_close, image)
        check(rbd.rbd_quiesce_watch(image, *callbacks, None, ctypes.byref(watch)))
        cleanup.callback(rbd.rbd_quiesce_unwatch, image, watch)
        try:
            yield reached
        finally:
            with lock:
                opened.set()
                if reached.is_set():
                    rbd.rbd_quiesce_complete(image, watch, 0)
