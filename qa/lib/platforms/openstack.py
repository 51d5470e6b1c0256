"""os-brick, with which OpenStack's compute nodes connect, extend and disconnect a volume."""

import dataclasses
import json
import pathlib
import shlex
from typing import Any

import qa
from nvme_linux.host import FIRST, IO_PORT, NQN, await_value
from nvme_linux.testbed import SURE
from platforms.testbed import SIZE_MIB, Testbed
from portals import floating

FOLDER = "/run/brick"
SERVER = pathlib.Path(__file__).with_name("brick_server.py")


@dataclasses.dataclass
class Volume:
    """A disk, and the connection properties that Cinder gives to a compute node."""

    bed: Testbed
    image: str
    protocol: str
    multipath: bool
    properties: dict[str, Any]

    def call(self, method: str, *more: Any) -> Any:
        host = self.bed.host
        if host.status(f"test -d {FOLDER}")[0]:
            host.do(f"mkdir {FOLDER}; mkfifo {FOLDER}/requests {FOLDER}/results")
            self.bed.put(f"{FOLDER}/server.py", SERVER.read_text())
            host.do(f"cd {FOLDER}; setsid python3 server.py </dev/null &>log &")
        request = json.dumps({"protocol": self.protocol, "multipath": self.multipath, "method": method, "arguments": [self.properties, *more]})
        code, _, answer = host.status(f"echo {shlex.quote(request)} >{FOLDER}/requests; cat {FOLDER}/results")
        result = {"error": "no answer"} if code else json.loads(answer)
        qa.require("value" in result, f"{method} fails: {result.get('error')}\n{host.read(f'tail -n 30 {FOLDER}/log')}")
        return result["value"]

    def extend(self, device: str) -> None:
        """os-brick must report the new size only when the device has it."""
        self.bed.lus("lu", "resize", self.image, f"{2 * SIZE_MIB}M")
        sizes = (self.call("extend_volume") // qa.MIB, self.bed.size_mib(device))
        qa.require(sizes == (2 * SIZE_MIB,) * 2, f"after the extend, os-brick reports {sizes[0]} MiB and {device} has {sizes[1]}")
        self.bed.write(device, SIZE_MIB + 1, "X")

    def survive_kill(self, device: str, id_: str) -> None:
        self.bed.daemons.kill(id_)
        try:
            self.bed.write(device, 0, "Y")
            self.bed.require_data(device, SIZE_MIB + 1, "X")
        finally:
            self.bed.daemons.start(id_)


def _over_iscsi(bed: Testbed, multipath: bool) -> None:
    """Cinder's driver names one portal. With multipath, os-brick discovers the others."""
    image = bed.create()
    with floating.portals(bed.lus, bed.floating) as portals:
        address, portal = next(iter(portals.items()))
        volume = Volume(bed, image, "ISCSI", multipath, {"target_portal": portal, "target_iqn": bed.target, "target_lun": 0})
        attached = volume.call("connect_volume")
        if multipath:
            bed.map_of(image)
            # os-brick waits only 10 s for the map, which an emulated guest can miss.
            attached = attached if "multipath_id" in attached else volume.call("connect_volume")
        name = attached.get("multipath_id" if multipath else "scsi_wwn")
        qa.require(name == f"3{bed.info(image)['wwn']}", f"os-brick has attached {attached}")
        volume.extend(attached["path"])
        volume.survive_kill(attached["path"], floating.listed(bed.lus)[address]["holder"])
        volume.call("disconnect_volume", attached)
        left = bed.host.read("echo /sys/class/iscsi_session/* /sys/block/sd* /sys/block/dm-*").strip()
        qa.require(not left, f"the disconnect has left {left}")


def os_brick_one_path(bed: Testbed) -> None:
    """Nova's default: one path, to a floating portal."""
    _over_iscsi(bed, multipath=False)


def os_brick_multipath(bed: Testbed) -> None:
    """With volume_use_multipath: a path to each floating portal."""
    _over_iscsi(bed, multipath=True)


def os_brick_nvme(bed: Testbed) -> None:
    """Native multipath with a path to each daemon."""
    subsystem, ids = f"{NQN}:os-brick", bed.daemons.ids()
    bed.lus("target", "create", subsystem)
    try:
        bed.lus("host", "add", subsystem, FIRST.nqn)
        image = bed.create(target=subsystem)
        addresses = [bed.daemons.portal(id_).rpartition(":")[0] for id_ in ids]
        await_value("the NVMe ports are open", lambda: all(qa.port_answers(f"{address}:{IO_PORT}") for address in addresses), True)
        properties = {"target_nqn": subsystem, "vol_uuid": bed.info(image)["id"], "portals": [(address, IO_PORT, "tcp") for address in addresses]}
        volume = Volume(bed, image, "NVMEOF", True, properties)
        attached = volume.call("connect_volume")
        # Nova stores the device in the connection properties.
        properties["device_path"] = attached["path"]
        await_value("the number of paths", lambda: len(bed.host.paths()), len(ids))
        volume.extend(attached["path"])
        volume.survive_kill(attached["path"], ids[0])
        # os-brick leaves the controllers to the kernel until their subsystem has no namespace.
        volume.call("disconnect_volume", attached)
        bed.lus("lun", "unmap", subsystem, image)
        await_value("the host's namespaces", bed.host.devices, {})
    finally:
        bed.host.disconnect_all()
        bed.lus("target", "rm", subsystem, SURE)
