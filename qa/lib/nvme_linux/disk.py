"""One host and its disks: discovery, Identify, logs, I/O commands, events and administration."""

import re

import qa
from nvme_linux import capture
from nvme_linux.host import FIRST, NQN, SECOND, Identity, await_value, transport
from nvme_linux.testbed import SIZE_MIB, SURE, Testbed

STRANGER = Identity(f"{NQN}:stranger", "4c555300-0000-4000-8000-0000000000ff")
RECOVERY = re.compile("error recovery|resetting controller")


def protocol(bed: Testbed) -> None:
    """Discovery, admin commands and digests, all decoded by tshark."""
    with capture.decoded(bed):
        _discovery(bed)
        _admin_commands(bed)
        for id_, digests in (("a", "hdr_digest"), ("b", "data_digest"), ("a", "hdr_digest,data_digest,nr_write_queues=1")):
            bed.host.disconnect_all()
            bed.connect(id_, digests)
            bed.host.verify("--rw=write --size=6M --bssplit=512/30:4k/30:20k/25:132k/10:1M/5")
    # tshark 4.0 reads past the end of an error log with one entry, and calls that malformed.
    bed.host.do(f"nvme error-log {bed.host.device()}")


def _discovery(bed: Testbed) -> None:
    await_value("the discovery log of an I/O port", lambda: bed.discovered(bed.portals["a"]), sorted(bed.portals.values()))
    qa.require(bed.discovered(options=str(STRANGER)) == [], "an unknown host discovers the subsystem")
    own = bed.host.nvme(f"discover {transport(bed.discovery_portal)}")["records"][-1]
    qa.require(f"{own['traddr']}:{own['trsvcid']}" == bed.discovery_portal and "explicit" in own["eflags"], f"the log's own entry is {own}")
    for options, reason in {f"-n {bed.nqn} {STRANGER}": "is not allowed", f"-n {NQN}:missing": "Invalid Data Parameter, subsysnqn"}.items():
        bed.host.fails(f"nvme connect {transport(bed.portals['a'])} {options}")
        qa.require(reason in (log := bed.host.kernel_log()), f"the kernel does not log '{reason}':\n{log}")
    bed.connect_all()
    timeouts = bed.host.read("cat /sys/class/nvme/*/ctrl_loss_tmo").split()
    qa.require(set(timeouts) == {"off"}, f"the manual's settings give controller loss timeouts of {timeouts}")


def _admin_commands(bed: Testbed) -> None:
    host, device = bed.host, bed.host.device()
    controller, namespace = host.nvme(f"id-ctrl {device}"), host.nvme(f"id-ns {device}")
    qa.require(controller["subnqn"] == bed.nqn and not controller["vwc"] & 1, f"Identify Controller: {controller}")
    qa.require(int(namespace["nsze"]) * 512 == SIZE_MIB << 20, f"Identify Namespace: {namespace}")
    uuid = host.read(f"cat /sys/block/{device.removeprefix('/dev/')}/uuid").strip()
    qa.require(uuid.replace("-", "") == namespace["nguid"] and uuid in bed.lus("lu", "info", bed.images[0]), f"`lus lu info` or the NGUID lacks {uuid}")
    host.do(f"udevadm settle; test /dev/disk/by-id/nvme-uuid.{uuid} -ef {device}")
    commands = ("list-ns", "ns-descs", "smart-log", "fw-log", "effects-log --csi=0", "ana-log", "get-feature -f 7", "list-subsys", "flush")
    host.do("; ".join(f"nvme {command} {device}" for command in commands))
    for command, status in {
        "get-log -i 0xd0 -l 512": "Invalid Log Page",
        "admin-passthru -o 0xc4": "Invalid Command Opcode",
        f"read -s {SIZE_MIB << 11} -z 512": "LBA Out of Range",
    }.items():
        said = host.fails(f"nvme {command} {device}")
        qa.require(status in said, f"nvme {command}: {said}")


def commands(bed: Testbed) -> None:
    """After Write Zeroes and Deallocate the disk equals a reference file, also for librbd. Both block sizes, at the owner and forwarded."""
    host = bed.host
    bed.lus("lun", "map", bed.nqn, bed.create_image("--block-size", "4096"))
    bed.lus("lu", "move", bed.images[1], "b")
    bed.connect("a")
    for nsid, size in ((1, 512), (2, 4096)):
        device = host.device(nsid)
        said = host.read(
            f"""cd /run; test $(blockdev --getss {device}) = {size}
            zero() {{ fallocate --punch-hole -o $(($1 * {size})) -l $(($2 * {size})) reference; }}
            head -c 6M /dev/urandom >reference; dd if=reference of={device} bs=3M oflag=direct
            nvme write-zeroes {device} -s 3 -c 0; zero 3 1
            nvme write-zeroes {device} -s 9 -c 20 --deac; zero 9 21
            nvme dsm {device} --ad -s 64,256 -b 128,8; zero 64 128; zero 256 8
            nvme dsm {device} --idw -s 300 -b 8
            blkdiscard -f -z -o 2M -l 8K {device}; fallocate --punch-hole -o 2M -l 8K reference
            blkdiscard -f -o 3M -l 2M {device}; fallocate --punch-hole -o 3M -l 2M reference
            nvme compare {device} -z {size} -d reference
            dd if={device} bs=3M count=2 iflag=direct | cmp - reference; md5sum <reference"""
        )
        exported = bed.daemons.run_beside("a", "sh", "-c", f"rbd export --no-progress {bed.images[nsid - 1]} - | head -c 6M | md5sum")
        qa.require(said.endswith(exported), f"librbd reads other data from namespace {nsid}")
        said = host.fails(f"nvme compare {device} -z {size} -d /run/X")
        qa.require("Compare Failure" in said, f"a Compare with other data: {said}")


def events(bed: Testbed) -> None:
    """The host follows each change without a rescan."""
    host = bed.host
    bed.connect_all()
    device = host.device()
    host.write("W")
    bed.lus("lu", "resize", bed.images[0], "48M")
    await_value("the size", lambda: int(host.read(f"blockdev --getsize64 {device}")), 48 << 20)
    bed.move("b")
    bed.await_paths()
    host.write("X")

    bed.lus("lun", "map", bed.nqn, bed.create_image(), "--host", SECOND.nqn, "--lun", "2")
    bed.lus("lun", "map", bed.nqn, bed.create_image(), "--host", FIRST.nqn, "--lun", "3000", "--read-only")
    await_value("the namespaces", lambda: sorted(host.devices()), [1, 3000])
    await_value("the new namespace's paths", lambda: len(host.paths(3000)), len(bed.portals))
    host.do(f"test $(blockdev --getro {host.device(3000)}) = 1")
    said = host.fails(f"nvme write {host.device(3000)} -z 512 -d /run/X")
    qa.require("Write Protected" in said, f"a write to a read-only namespace: {said}")
    bed.lus("lun", "unmap", bed.nqn, bed.images[2], "--host", FIRST.nqn)
    await_value("the namespaces", lambda: sorted(host.devices()), [1])

    host.do("for controller in /sys/class/nvme/*; do nvme reset /dev/${controller##*/}; done")
    bed.await_paths()
    qa.require(host.letters() == "X", "the data changed with a reset")
    bed.lus("host", "rm", bed.nqn, FIRST.nqn, SURE)
    await_value("a removed host's paths", host.paths, {})


def discovery_events(bed: Testbed) -> None:
    """A persistent discovery controller is told when its log changes."""
    host = bed.host
    host.do(f"nvme discover {transport(bed.discovery_portal)} --persistent {STRANGER}")
    pid = host.read("udevadm monitor --kernel --property >/run/uevents 2>&1 & until grep -qs KERNEL /run/uevents; do sleep 0.2; done; echo $!")
    try:
        bed.lus("host", "add", bed.nqn, STRANGER.nqn)
        await_value("a discovery log change notice", lambda: "NVME_AEN=0x70f002" in host.read("cat /run/uevents"), True)
    finally:
        host.do(f"kill {pid}")


def limits(bed: Testbed) -> None:
    """A deep queue under a low IOPS limit is slowed down, and gets neither an error nor a reset."""
    iops = 20
    bed.lus("lu", "limit", bed.images[0], "--iops", str(iops))
    for id_ in "ab":
        bed.connect(id_)
        measured = bed.host.verify("--size=800k --bs=4k --iodepth=100")["write"]["iops"]
        bed.say(f"through lus.{id_}: {measured:.0f} IOPS under a limit of {iops}")
        qa.require(measured < 2 * iops, "the limit has no effect")
        qa.require(not RECOVERY.search(log := bed.host.kernel_log()), f"the host reset its controller:\n{log}")
        bed.host.disconnect_all()


def file_system(bed: Testbed) -> None:
    """An ext4 is filled, grown while mounted, moved and trimmed."""
    host = bed.host
    bed.connect_all()
    device = host.device()
    host.do(f"mkfs.ext4 -q {device}; mount {device} /mnt; cp -r /usr/lib/udev /mnt")
    try:
        bed.lus("lu", "resize", bed.images[0], "64M")
        bed.move("c")
        await_value("the size", lambda: int(host.read(f"blockdev --getsize64 {device}")), 64 << 20)
        host.do(f"resize2fs {device}; sync; fstrim /mnt")
    finally:
        host.do("umount /mnt")
    host.do(f"e2fsck -fn {device}; mount {device} /mnt; trap 'umount /mnt' EXIT; diff -r --no-dereference /usr/lib/udev /mnt/udev")


def administration(bed: Testbed) -> None:
    """`lus daemon ok-to-stop` knows the host's paths. An open device never reaches the next disk with its namespace id."""
    host = bed.host

    def names_host() -> bool:
        return FIRST.nqn in bed.daemons.run_beside("a", "sh", "-c", "lus daemon ok-to-stop a 2>&1 || true")

    bed.connect("a")
    await_value("ok-to-stop names a host with one path", names_host, True)
    bed.connect("b")
    await_value("ok-to-stop names a host with two paths", names_host, False)

    successor = bed.create_image()
    writer = "while dd if=/run/X bs=4k oflag=direct status=none >&3; do touch /run/written; sleep 0.2; done; rm /run/written"
    host.do(f"({writer}) 3<>{host.device()} &>/dev/null & until [ -e /run/written ]; do sleep 0.2; done")
    bed.lus("lun", "unmap", bed.nqn, bed.images[0])
    bed.lus("lun", "map", bed.nqn, successor, "--lun", "1", SURE)
    await_value("the writer runs", lambda: host.status("test -e /run/written")[0] == 0, False)
    uuid = bed.lus_json("lu", "info", successor)["id"]
    await_value("the namespaces", lambda: host.status("cat /dev/null /sys/class/nvme-subsystem/*/nvme*n*/uuid")[2].split(), [uuid])
    host.do(f"cmp -n 4M /dev/zero {host.device()}")
