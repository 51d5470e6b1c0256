"""The subcommands of `rbd`, and those that need no row because they change no existing image."""

import re
from collections.abc import Collection

_UNCHANGING = {
    "only read": (
        "children, config global get, config global list, config image get, config image list, config pool get, config pool list, device list, diff, "
        "disk-usage, export, export-diff, group image list, group info, group list, group snap info, group snap list, image-meta get, image-meta list, "
        "info, journal export, journal info, journal inspect, journal status, list, lock list, merge-diff, mirror image status, mirror pool info, "
        "mirror pool status, mirror snapshot schedule list, mirror snapshot schedule status, namespace list, perf image iostat, perf image iotop, "
        "pool stats, snap list, status, trash list, trash purge schedule list, trash purge schedule status, watch"
    ),
    "create an image, and refuse an existing name": "copy, create, deep copy, import",
    "change only a pool, or a group's name": (
        "group create, group rename, mirror pool peer add, mirror pool peer bootstrap create, mirror pool peer bootstrap import, mirror pool peer set, "
        "namespace create, namespace remove, pool init"
    ),
    "tell the manager when to run a subcommand that has a row": (
        "mirror snapshot schedule add, mirror snapshot schedule remove, trash purge schedule add, trash purge schedule remove"
    ),
    "manage a block device, whose writes are those of another client, as in the row `bench`": "device attach, device detach, device map, device unmap",
}
UNCHANGING = frozenset(name for names in _UNCHANGING.values() for name in names.split(", "))


def parse_help(text: str) -> frozenset[str]:
    """The subcommands in the output of `rbd help`, without their aliases."""
    listing = text.partition("Positional arguments:")[2].partition("Optional arguments:")[0]
    return frozenset(re.findall(r"(?m)^    ([a-z][a-z0-9-]*(?: [a-z][a-z0-9-]*)*)", listing))


def unclassified(offered: Collection[str], with_row: Collection[str]) -> list[str]:
    """The subcommands that have neither a row nor an entry in UNCHANGING."""
    return sorted(set(offered) - set(with_row) - UNCHANGING)
