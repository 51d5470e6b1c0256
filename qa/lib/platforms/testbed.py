"""The daemons and the guest that scenarios share, and a target for each scenario."""

import contextlib
import dataclasses
import json
import pathlib
import shlex
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import faults
import qa
from nvme_linux.host import Host, await_value, booted
from nvme_linux.testbed import SURE, Daemons
from vm import platforms

HOST_FILES = qa.ROOT / "doc" / "hosts"
# The name in the guest's /etc/iscsi/initiatorname.iscsi.
INITIATOR = "iqn.1993-08.org.debian:01:lus-host"
MEMORY_MIB = 1280
SIZE_MIB = 64


class Ceph(Protocol):
    def run(self, *words: str) -> None:
        """Runs a command such as `ceph` or `rbd` as Ceph's administrator."""

    def stopped(self) -> contextlib.AbstractContextManager[None]:
        """Suspends all monitors and OSDs for the length of a block."""


@dataclasses.dataclass
class Testbed:
    daemons: Daemons
    host: Host
    ceph: Ceph
    # Unused addresses for floating portals, as ADDRESS/PREFIX.
    floating: list[str]
    say: Callable[[str], None]
    # The current target, and its LUs in the order of their LUNs.
    target: str = ""
    images: list[str] = dataclasses.field(default_factory=list)

    @contextlib.contextmanager
    def scenario(self, name: str) -> Iterator[None]:
        """Creates an iSCSI target that admits the guest, and afterwards removes it with its disks."""
        self.target, self.images = f"{qa.IQN}:{name}", []
        self.lus("target", "create", self.target)
        try:
            self.lus("host", "add", self.target, INITIATOR)
            yield
        finally:
            self.logout()
            self.lus("target", "rm", self.target, SURE)
            self.lus("restriction", "rm", "--target", self.target, "--if-exists")
            for image in self.images:
                self.lus("lu", "rm", image, SURE)

    def lus(self, *words: str) -> str:
        return self.daemons.lus(*words)

    def info(self, image: str) -> Any:
        return json.loads(self.lus("lu", "info", image, "-f", "json"))

    def create(self, *options: str, target: str = "") -> str:
        """Creates a disk that the first daemon serves, and maps it."""
        image = f"rbd/qa-{self.target.rpartition(':')[2]}-{len(self.images)}"
        self.lus("lu", "create", image, f"{SIZE_MIB}M", *options)
        self.images.append(image)
        self.lus("lun", "map", target or self.target, image)
        self.move(image, self.daemons.ids()[0])
        return image

    def move(self, image: str, id_: str) -> None:
        self.lus("lu", "move", image, id_)
        await_value(f"lus.{id_} serves {image}", lambda: faults.served(self.lus, self.daemons.ids(), [image])[id_], [0])

    def login(self) -> None:
        """Logs in to each daemon's own portal."""
        portal = self.daemons.portal(self.daemons.ids()[0])
        self.host.do(f"iscsiadm -m discovery -t sendtargets -p {portal}; iscsiadm -m node -T {self.target} --login")
        self.settle()

    def settle(self) -> None:
        """Waits until udev's queue is empty. An emulated machine needs over 10 s for the events of each path."""
        # udevadm first pings udevd, and fails at once if that closes the connection.
        self.host.do("timeout 280 sh -c 'until udevadm settle; do sleep 1; done'")

    def logout(self) -> None:
        self.host.status("multipath -F; iscsiadm -m node --logout || true; iscsiadm -m node -o delete")

    def map_of(self, image: str) -> str:
        """Waits until the disk's multipath map has an active path to each daemon, and returns its device."""
        name = f"3{self.info(image)['wwn']}"

        def active_paths() -> int:
            return self.host.status('multipathd show paths raw format "%m %t %T"')[2].count(f"{name} active ready")

        await_value(f"the active paths of {name}", active_paths, len(self.daemons.ids()))
        self.settle()
        return f"/dev/mapper/{name}"

    def size_mib(self, device: str) -> int:
        return int(self.host.read(f"blockdev --getsize64 {device}")) // qa.MIB

    def write(self, device: str, mib: int, letter: str) -> None:
        """Fills the block at this offset with W, X or Y."""
        self.host.do(f"dd if=/run/{letter} of={device} bs=4096 seek={mib * 256} oflag=direct conv=nocreat status=none")

    def require_data(self, device: str, mib: int, letter: str) -> None:
        self.host.do(f"dd if={device} bs=4096 skip={mib * 256} count=1 iflag=direct status=none | cmp - /run/{letter}")

    def put(self, path: str, text: str, *, append: bool = False) -> None:
        self.host.do(f"printf %s {shlex.quote(text)} {'>>' if append else '>'}{path}")


@contextlib.contextmanager
def started(daemons: Daemons, ceph: Ceph, floating: list[str], archive: pathlib.Path, vstart: pathlib.Path, say: Callable[[str], None]) -> Iterator[Testbed]:
    """Boots the guest, and gives it the files of the package lus-host."""
    with booted(archive / "platforms.console", kernel=platforms.NAME, memory=MEMORY_MIB, vstart=vstart) as host:
        bed = Testbed(daemons, host, ceph, floating, say)
        bed.put("/etc/multipath/conf.d/lus.conf", (HOST_FILES / "multipath-lus.conf").read_text())
        bed.put("/etc/udev/rules.d/60-lus.rules", (HOST_FILES / "60-lus.rules").read_text())
        bed.put("/etc/iscsi/iscsid.conf", (HOST_FILES / "iscsid-lus.conf").read_text(), append=True)
        # `booted` has told multipathd to stop.
        host.do("while pgrep -x multipathd >/dev/null; do sleep 0.2; done; udevadm control --reload")
        host.do("busybox syslogd -O /run/syslog -s 0; multipathd &>/dev/null")
        await_value("multipathd answers", lambda: host.status("multipathd show daemon")[0], 0)
        yield bed
