"""libvirt's storage pools of the types iscsi-direct, which uses libiscsi, and iscsi, which uses open-iscsi."""

import re

import qa
from nvme_linux.host import await_value
from platforms.testbed import INITIATOR, SIZE_MIB, Testbed

VIRSH = "virsh --quiet --connect storage:///system"


def _start_pool(bed: Testbed, kind: str) -> None:
    """Defines the pool `qa` at the portal of a daemon that only forwards."""
    if bed.host.status("pgrep -x libvirtd")[0]:
        bed.host.do("setsid libvirtd </dev/null &>/run/libvirtd.log &")
        await_value("libvirtd answers", lambda: bed.host.status(f"{VIRSH} pool-list")[0], 0)
    address, _, port = bed.daemons.portal(bed.daemons.ids()[-1]).rpartition(":")
    source = f"<host name='{address}' port='{port}'/><device path='{bed.target}'/>"
    if kind == "iscsi-direct":
        source += f"<initiator><iqn name='{INITIATOR}'/></initiator>"
    bed.put("/run/pool.xml", f"<pool type='{kind}'><name>qa</name><source>{source}</source><target><path>/dev/disk/by-path</path></target></pool>")
    bed.host.do(f"{VIRSH} 'pool-define /run/pool.xml; pool-start qa'")


def _sizes_mib(bed: Testbed) -> list[int] | None:
    """Refreshes the pool, and returns the size of each volume. None if the refresh fails."""
    code, _, listed = bed.host.status(f"{VIRSH} pool-refresh qa; {VIRSH} vol-list qa --details")
    return None if code else [int(size) for size in re.findall(r"^\s*unit:\S+\s+\S+\s+\S+\s+(\d+)\.00 MiB", listed, re.MULTILINE)]


def _remove_pool(bed: Testbed) -> None:
    bed.host.status(f"{VIRSH} 'pool-destroy qa; pool-undefine qa'")


def libvirt_direct_pool(bed: Testbed) -> None:
    """The pool follows new disks and sizes. A released disk stops it, as `lus lu release` warns, and it starts again afterwards."""
    first = bed.create()
    try:
        _start_pool(bed, "iscsi-direct")
        bed.create()
        bed.lus("lu", "resize", first, f"{2 * SIZE_MIB}M")
        await_value("the volumes", lambda: _sizes_mib(bed), [2 * SIZE_MIB, SIZE_MIB])
        bed.lus("lu", "release", first)
        qa.require(_sizes_mib(bed) is None, "the pool survives a released disk, so the warning of `lus lu release` is wrong")
        bed.lus("lu", "reacquire", first)
        await_value("the pool starts again", lambda: bed.host.status(f"{VIRSH} pool-start qa")[0], 0)
        await_value("the volumes", lambda: _sizes_mib(bed), [2 * SIZE_MIB, SIZE_MIB])
    finally:
        _remove_pool(bed)


def libvirt_kernel_pool(bed: Testbed) -> None:
    """The pool follows new disks, and its other volumes stay usable while one disk is released."""
    first = bed.create()
    try:
        _start_pool(bed, "iscsi")
        bed.create()
        await_value("the volumes", lambda: _sizes_mib(bed), [SIZE_MIB, SIZE_MIB])
        bed.lus("lu", "release", first)
        qa.require(_sizes_mib(bed) is not None, f"a released disk stops the pool: {bed.host.read('tail /run/libvirtd.log')}")
        other = bed.host.read(f"{VIRSH} vol-path --pool qa unit:0:0:1").strip()
        bed.write(other, 0, "W")
        bed.require_data(other, 0, "W")
    finally:
        _remove_pool(bed)
