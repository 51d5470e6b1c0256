"""A compute node that stays logged in while volumes come and go, with the calls of Cinder's driver. Part of qa/checks/api."""

import struct
from typing import Any

import clusters
import guest
import qa
from health_checks.health_scenarios import await_cleared, await_raised
from initiator import Initiator, IoError

TARGET = f"{qa.IQN}:cloud"
NODE = guest.INITIATOR
# RESERVED_PER_HOST in lus-map/src/change/attach.rs.
RESERVED = 32
# Enough cycles to replace the 500 epochs of the map's history.
CYCLES = 84
WRITE = (struct.pack(">B6xHx", 0x2A, 1), b"w" * 512)
SCAN = bytes([0x12, 0, 0, 0, 36, 0])
ILLEGAL_REQUEST = 5


class Cloud:
    """`client` is an RBDISCSIClient."""

    def __init__(self, cluster: clusters.Cluster, client: Any) -> None:
        self.cluster, self.client = cluster, client

    def attach(self, image: str) -> int:
        self.client.create_disk("rbd", image)
        self.client.register_disk(TARGET, f"rbd/{image}")
        self.client.export_disk(TARGET, NODE, "rbd", image)
        return int(self.client.get_config()[1]["targets"][TARGET]["clients"][NODE]["luns"][f"rbd/{image}"]["lun_id"])

    def detach(self, image: str) -> None:
        self.client.unexport_disk(TARGET, NODE, "rbd", image)
        self.client.unregister_disk(TARGET, f"rbd/{image}")
        self.client.delete_disk("rbd", image)

    def churn(self, cycles: int) -> None:
        for _ in range(cycles):
            lun = self.attach("passing")
            qa.require(lun <= 2 * RESERVED, f"the node's LUNs keep growing: {lun}")
            self.detach("passing")

    def records(self) -> set[str]:
        return {name for name in qa.run(["rados", "-p", ".lus", "ls"], env=self.cluster.env).stdout.split() if name.startswith("lu.")}


def check(cluster: clusters.Cluster, client: Any) -> None:
    cloud, images = Cloud(cluster, client), ("root", "passing", "tenant")
    records, starts = cloud.records(), cluster.lus_json("events", "--kind", "register")
    client.create_target_iqn(TARGET)
    client.create_client(TARGET, NODE)
    for image in images:
        cluster.rbd("create", f"rbd/{image}", "--size", "4M")
    node = Initiator(cluster.portals, TARGET, NODE)
    root = cloud.attach("root")
    qa.await_true("the node sees its first volume", lambda: root in node.scan(), 30)
    cloud.churn(CYCLES)
    old_device_reaches_no_disk(cloud, node)
    scan_reveals_the_lun(cloud, node)
    qa.require(cluster.lus_json("dump")["epoch"] > starts[-1]["epoch"] + 500, "too few cycles to test the archive")
    qa.require(cluster.lus_json("events", "--kind", "register")[: len(starts)] == starts, "the cycles have erased the daemon's start from lus events")
    if qa.full():
        forced_detach_on_linux(cloud)
    cloud.detach("root")
    node.log_out()
    qa.await_true("the records of the detached volumes are deleted", lambda: cloud.records() <= records, 60, pause=1)
    cluster.lus("target", "rm", TARGET, "--yes-i-really-mean-it")
    for image in images:
        cluster.rbd("rm", f"rbd/{image}")
    qa.say(f"{CYCLES} attach cycles: LUNs are reused after a scan, events stay, and no record is left")


def attach_tenant(cloud: Cloud) -> int:
    lun = cloud.attach("tenant")
    qa.await_true("the volume is served", lambda: cloud.cluster.lus_json("lu", "info", "rbd/tenant")["state"] == "serving", 30)
    return lun


def old_device_reaches_no_disk(cloud: Cloud, node: Initiator) -> None:
    """smartctl queries the device between two writes."""
    lun = attach_tenant(cloud)
    for _ in range(2):
        try:
            node.execute("WRITE", lun, *WRITE)
        except IoError as error:
            qa.require(error.key == ILLEGAL_REQUEST, str(error))
        else:
            raise qa.Failed(f"a write for an earlier volume at LUN {lun} has reached the new one")
        node.execute("INQUIRY", lun, SCAN, size=36)
    cloud.detach("tenant")


def scan_reveals_the_lun(cloud: Cloud, node: Initiator) -> None:
    lun = attach_tenant(cloud)
    node.execute("INQUIRY", lun, SCAN, size=36)
    node.execute("WRITE", lun, *WRITE)
    # The node does not scan again after a reconnect.
    daemon = cloud.cluster.daemons()[0]
    daemon.kill()
    daemon.start()
    for _ in node.portals:
        node.execute("WRITE", lun, *WRITE)
    cloud.detach("tenant")


def forced_detach_on_linux(cloud: Cloud) -> None:
    """The kernel keeps a detached volume's device until its LUN is reused. The scans are those of os-brick."""
    with guest.initiator() as machine:
        node = guest.Node(machine, TARGET, cloud.cluster.portals[0])
        node.discover()
        node.set({"node.session.scan": "manual"})
        node.login()

        def scan(lun: int) -> str:
            machine.do(f"echo 0 0 {lun} >/sys/class/scsi_host/$(ls /sys/class/iscsi_host)/scan")
            return str(node.disk(lun))

        lun = cloud.attach("passing")
        old, write = scan(lun), "dd if=/dev/urandom bs=4k count=1 oflag=direct of="
        machine.do(write + old)
        cloud.detach("passing")
        cloud.churn(RESERVED - 1)
        qa.require(cloud.attach("tenant") == lun and scan(lun) == old, "the LUN of the old device was not reused")
        machine.status(f"iscsiadm -m session --rescan || true; udevadm trigger -w {old}; multipath -d {old} || true; /lib/udev/scsi_id -gx {old}")
        unscanned = ("LUS_LUN_UNSCANNED", "rbd/tenant")
        await_raised(cloud.cluster, unscanned, seconds=180)
        machine.fails(write + old)
        machine.do(f"echo 1 >/sys/block/{old.removeprefix('/dev/')}/device/delete")
        cloud.detach("tenant")
        machine.do(write + scan(attach_tenant(cloud)))
        await_cleared(cloud.cluster, unscanned)
        node.logout()
    cloud.detach("tenant")
