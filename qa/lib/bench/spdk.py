"""SPDK's iscsi_tgt, built by whoever measures: one core that never sleeps, no huge pages, set up by JSON-RPC over its Unix socket."""

import contextlib
import json
import os
import signal
import socket
import tempfile

import qa

MEMORY_MB = 1024  # what it takes from the kernel at its start, without huge pages
BLOCK = 512  # bytes
START_S = 60
_CORES = "0x1"
_PORTALS, _INITIATORS = 1, 1
_QUEUE_DEPTH = 128
# SPDK 23.01 passes --no-huge to DPDK only through --env-context. Without huge pages DPDK needs virtual I/O addresses. No PCI device is probed.
_ENVIRONMENT = ("--env-context", "--no-huge --legacy-mem", "--iova-mode", "va", "--no-pci")
# SPDK's defaults are tighter than lusd's limits, and would cost it round trips. Its 64 KiB data segments and InitialR2T=Yes cannot be configured.
_ISCSI = {
    "max_queue_depth": _QUEUE_DEPTH,  # default: 64
    "first_burst_length": 64 << 10,  # one full segment of immediate data; default: 8 KiB
    "max_r2t_per_connection": 32,  # large writes in flight; default: 4
    "immediate_data_pool_size": 2048,  # the default of 16,384 buffers would need 1 GiB at this first burst length
}


class Rpc:
    """JSON-RPC 2.0 over a Unix socket, one request at a time."""

    def __init__(self, path):
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(START_S)
        self.number = 0
        try:
            self.socket.connect(str(path))
        except OSError:
            self.socket.close()
            raise

    def call(self, method, **params):
        """One method; its result. qa.Failed for an error, or where the answer ends early."""
        self.number += 1
        request = {"jsonrpc": "2.0", "id": self.number, "method": method}
        if params:  # a method without parameters refuses an empty object
            request["params"] = params
        self.socket.sendall(json.dumps(request).encode())
        received = b""
        while True:
            data = self.socket.recv(1 << 16)
            qa.require(data, f"SPDK closed its socket in {method}")
            received += data
            try:
                answer = json.loads(received)
            except ValueError:
                continue  # not all of it yet
            break
        qa.require(answer.get("id") == self.number, f"SPDK answers {method} with another id: {answer}")
        qa.require("error" not in answer, f"SPDK refuses {method}: {answer.get('error')}")
        return answer.get("result")

    def close(self):
        """Closes the connection."""
        self.socket.close()


class Spdk:
    """One iscsi_tgt with one LUN."""

    def __init__(self, program, folder, iqn):
        self.program = program
        self.folder = folder
        self.iqn = iqn
        self.portal = f"127.0.0.1:{qa.free_port()}"
        self.home = tempfile.TemporaryDirectory(prefix="qa-spdk-")  # a socket's path must be short
        self.socket = f"{self.home.name}/rpc"
        self.child = None

    @property
    def pid(self):
        """Its pid."""
        return self.child.pid

    @property
    def url(self):
        """Where libiscsi finds the LUN."""
        return f"iscsi://{self.portal}/{self.iqn}/0"

    def start(self, kind, size, image=None, conf=None):
        """Starts it with a null device (`null`) or one in memory (`ram`) of `size` bytes, or with `image` (`rbd`; POOL/IMAGE) of the cluster in the file `conf`."""
        memory = MEMORY_MB + (size >> 20 if kind == "ram" else 0)
        argv = [self.program, "-m", _CORES, *_ENVIRONMENT, "-s", memory, "-r", self.socket, "--wait-for-rpc"]
        env = {**os.environ, "CEPH_CONF": str(conf)} if conf else None
        with open(self.folder / "spdk.log", "ab") as log:
            self.child = qa.spawn(argv, stdout=log, stderr=log, env=env)
        rpc = qa.await_true("SPDK's socket answers", self._connect, START_S)
        with contextlib.closing(rpc):
            self._set_up(rpc, kind, size, image)

    def _create_disk(self, rpc: Rpc, kind: str, size: int, image: str | None) -> None:
        rpc.call("framework_start_init")
        if kind == "rbd":
            pool, name = image.split("/")
            rpc.call("bdev_rbd_create", name="disk", pool_name=pool, rbd_name=name, user_id="admin", block_size=BLOCK)
        else:
            create = {"null": "bdev_null_create", "ram": "bdev_malloc_create"}[kind]
            rpc.call(create, name="disk", num_blocks=size // BLOCK, block_size=BLOCK)

    def _set_up(self, rpc, kind, size, image):
        rpc.call("iscsi_set_options", **_ISCSI)
        self._create_disk(rpc, kind, size, image)
        host, port = self.portal.split(":")
        rpc.call("iscsi_create_portal_group", tag=_PORTALS, portals=[{"host": host, "port": port}])
        rpc.call("iscsi_create_initiator_group", tag=_INITIATORS, initiators=["ANY"], netmasks=["ANY"])
        rpc.call(
            "iscsi_create_target_node",
            name=self.iqn,
            alias_name="bench",
            pg_ig_maps=[{"pg_tag": _PORTALS, "ig_tag": _INITIATORS}],
            luns=[{"bdev_name": "disk", "lun_id": 0}],
            queue_depth=_QUEUE_DEPTH,
            disable_chap=True,
        )

    def _connect(self):
        qa.require(self.child.poll() is None, f"{self.program} ended with {self.child.returncode}; see {self.folder}/spdk.log")
        try:
            return Rpc(self.socket)
        except OSError:
            return None

    def _call(self, method, **params):
        rpc = self._connect()
        qa.require(rpc, f"SPDK does not listen at {self.socket}")
        with contextlib.closing(rpc):
            return rpc.call(method, **params)

    def _has_connections(self) -> bool:
        return bool(self._call("iscsi_get_connections"))

    def busy_seconds(self):
        """The time that the reactor has spent in polls that found work."""
        answer = self._call("framework_get_reactors")
        return sum(reactor["busy"] for reactor in answer["reactors"]) / answer["tick_rate"]

    def pause(self):
        """Stops it: what polls would take a core from the others."""
        # SPDK closes its image after the last logout. If it were stopped earlier, it would keep the image's watch and lock.
        qa.await_true("SPDK has no connection left", lambda: not self._has_connections(), START_S)
        self.child.send_signal(signal.SIGSTOP)

    def resume(self):
        """Lets it run on."""
        self.child.send_signal(signal.SIGCONT)

    def stop(self):
        """Ends it."""
        if self.child:
            self.resume()
            qa.end(self.child)
        self.home.cleanup()
