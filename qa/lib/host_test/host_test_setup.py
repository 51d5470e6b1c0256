"""The disk, hosts and floating portals that the scenarios of `lus host test` start from."""

from collections.abc import Callable, Iterable

import qa
from host_test.host_test_run import WAIT_S, leaving_nothing
from portals.portal_testbed import TARGET, Testbed, host_name

QEMU, LINUX = host_name("qemu"), host_name("linux")
# No verdict may depend on the speed of this machine.
PATIENT = ("--max-pause", str(WAIT_S), "--settle", "120")


def run_scenarios(bed: Testbed, scenarios: Iterable[Callable[[Testbed], None]]) -> None:
    """Sets up the iSCSI target, and requires that no scenario leaves anything behind."""
    bed.create_disk()
    for host in (QEMU, LINUX):
        bed.cluster.lus("host", "add", TARGET, host)
    for index, id_ in enumerate(bed.daemons):
        bed.place(bed.floating(index), id_)
    for scenario in scenarios:
        qa.say(f"scenario {scenario.__name__}")
        with leaving_nothing(bed.cluster):
            scenario(bed)
