"""The daemons and the guest that scenarios share, and a subsystem for each scenario."""

import contextlib
import dataclasses
import json
import pathlib
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import faults
import qa
from nvme_linux.host import DISCOVERY_PORT, FIRST, IO_PORT, NQN, SECOND, Host, await_value, booted, transport

SURE = "--yes-i-really-mean-it"
SIZE_MIB = 32


class Daemons(faults.Daemons, Protocol):
    def portal(self, id_: str) -> str:
        """The daemon's iSCSI portal."""

    def run_beside(self, id_: str, *words: str) -> str:
        """Runs a command on a daemon's node, and returns its stdout."""


@dataclasses.dataclass
class Testbed:
    daemons: Daemons
    host: Host
    # The I/O portal of each daemon.
    portals: dict[str, str]
    discovery_portal: str
    # Captures and other evidence go here.
    archive: pathlib.Path
    say: Callable[[str], None]
    # The current subsystem, and its LUs in the order of their namespace ids.
    nqn: str = ""
    images: list[str] = dataclasses.field(default_factory=list)

    @contextlib.contextmanager
    def subsystem(self, name: str) -> Iterator[None]:
        """Creates a subsystem for both host identities. The first daemon owns its only namespace."""
        self.nqn, self.images = f"{NQN}:{name}", []
        self.lus("target", "create", self.nqn)
        try:
            for identity in (FIRST, SECOND):
                self.lus("host", "add", self.nqn, identity.nqn)
            self.lus("lun", "map", self.nqn, self.create_image())
            self.move(self.daemons.ids()[0])
            await_value("the NVMe ports are open", lambda: all(map(qa.port_answers, self.portals.values())), True)
            yield
            self.host.kernel_log()
        finally:
            self.host.disconnect_all()
            self.lus("target", "rm", self.nqn, SURE)
            self.lus("restriction", "rm", "--target", self.nqn, "--if-exists")
            for image in self.images:
                self.lus("lu", "rm", image, SURE)

    def lus(self, *words: str) -> str:
        return self.daemons.lus(*words)

    def lus_json(self, *words: str) -> Any:
        return json.loads(self.lus(*words, "-f", "json"))

    def create_image(self, *options: str) -> str:
        image = f"rbd/qa-nvme-{self.nqn.rpartition(':')[2]}-{len(self.images) + 1}"
        self.lus("lu", "create", image, f"{SIZE_MIB}M", *options)
        self.images.append(image)
        return image

    def owner(self) -> str:
        """The daemon that serves namespace 1."""
        return next(id_ for id_, served in faults.served(self.lus, self.daemons.ids(), self.images[:1]).items() if served)

    def move(self, id_: str) -> None:
        self.lus("lu", "move", self.images[0], id_)
        await_value("the owner", self.owner, id_)

    def connect(self, id_: str, options: str = "") -> str:
        return self.host.connect(self.nqn, self.portals[id_], options)

    def connect_all(self) -> None:
        await_value("the discovered portals", self.discovered, sorted(self.portals.values()))
        self.host.connect_all(self.discovery_portal)
        self.await_paths()

    def discovered(self, portal: str = "", options: str = "") -> list[str] | None:
        """The subsystem's portals in the discovery log, or None if discovery fails."""
        code, _, out = self.host.status(f"nvme discover {transport(portal or self.discovery_portal)} {options} -o json")
        if code:
            return None
        records = json.loads(out)["records"] if out.startswith("{") else []
        return sorted(f"{record['traddr']}:{record['trsvcid']}" for record in records if record["subnqn"] == self.nqn)

    def await_paths(self) -> None:
        """Waits until the owner's path is optimized, and every other daemon's is non-optimized."""

        def wrong_paths() -> dict[str, str | None]:
            owner, paths = self.owner(), self.host.paths()
            states = {id_: paths.get(portal) for id_, portal in self.portals.items()}
            return {id_: state for id_, state in states.items() if state != ("optimized" if id_ == owner else "non-optimized")}

        await_value("the paths in a wrong state", wrong_paths, {})

    def writer_changes(self, id_: str) -> int:
        """How often a host's writing controller was displaced at this owner."""
        counters = json.loads(self.daemons.run_beside(id_, "ceph", "daemon", f"client.lus.{id_}", "perf", "dump"))
        return counters["lus_nvme"]["writer_changes_total"]


@contextlib.contextmanager
def started(daemons: Daemons, archive: pathlib.Path, say: Callable[[str], None], **guest: Any) -> Iterator[Testbed]:
    """Boots a guest on this machine. Each daemon must have an address of its own, with the default NVMe ports."""
    addresses = {id_: daemons.portal(id_).rpartition(":")[0] for id_ in daemons.ids()}
    portals = {id_: f"{address}:{IO_PORT}" for id_, address in addresses.items()}
    with booted(archive / "nvme-host.console", **guest) as host:
        say(f"the NVMe host runs Linux {host.read('uname -r').strip()}")
        yield Testbed(daemons, host, portals, f"{addresses[daemons.ids()[0]]}:{DISCOVERY_PORT}", archive, say)
