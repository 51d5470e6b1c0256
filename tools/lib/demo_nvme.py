"""tools/vstart demo --nvme: serves a namespace, and prints how to connect to it."""

import json
import time

import ports
from cluster import Cluster
from demo import LU_SIZE, SERVED_SECONDS, Demo
from ui import Failure

SUBSYSTEM = "nqn.2026-11.io.lus:demo"
# Not the disk of the iSCSI demo, because a disk is mapped by one protocol only.
LU = "rbd/demo-nvme"


def run(cluster: Cluster) -> None:
    demo = NvmeDemo(cluster)
    demo.create()
    demo.await_lun()
    print(demo.instructions())


class NvmeDemo(Demo):
    def create(self) -> None:
        self._lus("target", "create", SUBSYSTEM, "--open")
        self._create_disk(LU, LU_SIZE)
        self._lus("lun", "map", SUBSYSTEM, LU)

    def await_lun(self) -> None:
        deadline = time.monotonic() + SERVED_SECONDS
        while self._info("state") != "serving" or not all(ports.connects(*portal) for portal in self._portals()):
            if time.monotonic() > deadline:
                raise Failure(f"{LU} is not served in {SUBSYSTEM}", "look at: tools/vstart logs lus.a")
            time.sleep(0.2)

    def instructions(self) -> str:
        where = "" if self.cluster.is_default() else f" --dir {self.cluster.dir}"
        connect = "\n".join(f"    nvme connect -t tcp -a {address} -s {port} -n {SUBSYSTEM} --ctrl-loss-tmo=-1" for address, port in self._portals())
        return f"""
A namespace is served. The subsystem lets any host in.

    subsystem {SUBSYSTEM}    image {LU}, {LU_SIZE}

Linux (nvme-cli), as root:
    modprobe nvme-tcp
{connect}
    lsblk /dev/disk/by-id/nvme-uuid.{self._info("uuid")}
    ... nvme disconnect -n {SUBSYSTEM}

Other machines need: tools/vstart down{where}; tools/vstart demo --nvme{where} --listen ADDRESS

Disconnect every host first.
    stop:     tools/vstart down{where}
    delete:   tools/vstart destroy{where}"""

    def _info(self, key: str) -> str:
        return str(json.loads(self._output(self.lus, "lu", "info", LU, "-f", "json"))[key])

    def _portals(self) -> list[tuple[str, int]]:
        parts = (self.cluster.nvme_portal(name).rpartition(":") for name in self.cluster.lusd_names())
        return [(address.strip("[]"), int(port)) for address, _, port in parts]
