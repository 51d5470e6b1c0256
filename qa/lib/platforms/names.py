"""The names and the size under which Linux knows a disk."""

import qa
from nvme_linux.host import await_value
from platforms.testbed import SIZE_MIB, Testbed

OLD_WWN = "3b13b8d0d2797119"


def one_name(bed: Testbed) -> None:
    """The kernel, scsi_id, multipathd and the links agree on a new disk's name. A disk with an NAA 3 name converts as the manual says."""
    new, old = bed.create(), bed.create("--wwn", OLD_WWN)
    bed.login()
    _require_one_name(bed, new)
    old_map = f"/dev/mapper/1CEPH_LUS_{bed.info(old)['serial']}"
    await_value("the old disk has its T10 name", lambda: bed.host.status(f"test -b {old_map}")[0], 0)
    bed.write(old_map, 1, "X")

    bed.logout()
    bed.lus("lun", "unmap", bed.target, old)
    bed.lus("lu", "rm", old, "--keep-image")
    bed.lus("lu", "add", old)
    bed.lus("lun", "map", bed.target, old)
    bed.login()
    bed.require_data(_require_one_name(bed, old), 1, "X")


def _require_one_name(bed: Testbed, image: str) -> str:
    """Returns the disk's map."""
    wwn, device = bed.info(image)["wwn"], bed.map_of(image)
    holder = bed.host.read(f"readlink -f {device}").strip()
    for path in bed.host.read(f"ls /sys/block/{holder.removeprefix('/dev/')}/slaves").split():
        names = bed.host.read(f"cat /sys/block/{path}/device/wwid; /lib/udev/scsi_id -g -u /dev/{path}").split()
        qa.require(names == [f"naa.{wwn}", f"3{wwn}"], f"the kernel and scsi_id name {path} {names}, but its WWN is {wwn}")
    # Proxmox VE names a volume after one of these links.
    links = dict(map(str.split, bed.host.read(f"for link in /dev/disk/by-id/*{wwn}; do echo ${{link##*/}} $(readlink -f $link); done").splitlines()))
    qa.require({f"wwn-0x{wwn}", f"scsi-3{wwn}"} <= set(links) and set(links.values()) == {holder}, f"not all links lead to {holder}: {links}")
    return device


def resize(bed: Testbed) -> None:
    """A map that is in use grows without any command on the host, also if the disk grows while it is released."""
    image = bed.create()
    bed.login()
    device = bed.map_of(image)
    user = bed.host.read(f"sleep 600 <{device} &>/dev/null & echo $!")
    try:
        bed.lus("lu", "resize", image, f"{2 * SIZE_MIB}M")
        await_value("the map's size", lambda: bed.size_mib(device), 2 * SIZE_MIB)
        bed.write(device, SIZE_MIB + 1, "W")
        bed.require_data(device, SIZE_MIB + 1, "W")

        bed.lus("lu", "release", image)
        bed.ceph.run("rbd", "resize", "--no-progress", "--size", f"{3 * SIZE_MIB}M", image)
        bed.host.do("iscsiadm -m session --rescan")
        sizes = bed.host.read("cat /sys/block/sd*/size").split()
        qa.require("0" not in sizes, f"a rescan of the released disk has left the paths with the sizes {sizes}")
        bed.lus("lu", "reacquire", image)
        await_value("the map's size", lambda: bed.size_mib(device), 3 * SIZE_MIB)
        bed.require_data(device, SIZE_MIB + 1, "W")
    finally:
        bed.host.do(f"kill {user}")
