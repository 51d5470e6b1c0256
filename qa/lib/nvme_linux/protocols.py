"""One disk over both protocols."""

import guest
import qa
from nvme_linux.testbed import SURE, Testbed

TARGET = "iqn.2026-11.io.lus.qa:properties"
# Files below /sys/block/DEVICE. doc/hosts/nvme-reference.md lists those that differ.
FILES = (
    "size",
    "ro",
    "alignment_offset",
    "queue/logical_block_size",
    "queue/physical_block_size",
    "queue/minimum_io_size",
    "queue/optimal_io_size",
    "queue/discard_max_bytes",
    "queue/write_zeroes_max_bytes",
    "queue/rotational",
    "queue/write_cache",
)
# The options of `lus lu create`.
KINDS = ((), ("--physical-block-size", "512"), ("--block-size", "4096", "--physical-block-size", "16384", "--object-size", "1M"))


def properties(bed: Testbed) -> None:
    """Linux shows the same properties for a disk over iSCSI and over NVMe."""
    bed.lus("lun", "unmap", bed.nqn, bed.images[0])
    images = [bed.create_image(*options) for options in KINDS]
    differences = []
    for nsid, (image, iscsi) in enumerate(zip(images, _over_iscsi(bed, images), strict=True), 2):
        # A controller has one discard limit for all of its namespaces, so each disk is alone.
        bed.lus("lun", "map", bed.nqn, image, "--lun", str(nsid), SURE)
        bed.connect("a")
        nvme = _read(bed, bed.host.device(nsid))
        bed.say(f"{image}: {nvme}")
        differences += [f"{image}: {name} is {iscsi[name]} over iSCSI, but {nvme[name]} over NVMe" for name in FILES if iscsi[name] != nvme[name]]
        bed.host.disconnect_all()
        bed.lus("lun", "unmap", bed.nqn, image)
    qa.require(not differences, "\n".join(differences))


def _over_iscsi(bed: Testbed, images: list[str]) -> list[dict[str, str]]:
    node = guest.Node(bed.host, TARGET, bed.daemons.portal("a"))
    bed.lus("target", "create", TARGET)
    try:
        bed.lus("host", "add", TARGET, bed.host.read("sed -n s/^InitiatorName=//p /etc/iscsi/initiatorname.iscsi").strip())
        for image in images:
            bed.lus("lun", "map", TARGET, image)
        node.discover()
        node.login()
        shown = [_read(bed, node.disk(lun)) for lun in range(len(images))]
        node.logout()
        return shown
    finally:
        bed.lus("target", "rm", TARGET, SURE)


def _read(bed: Testbed, device: str) -> dict[str, str]:
    values = bed.host.read(f"cd /sys/block/{device.removeprefix('/dev/')}; cat {' '.join(FILES)}")
    return dict(zip(FILES, values.splitlines(), strict=True))
