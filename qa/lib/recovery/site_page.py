"""The loss of a site, and its return, as doc/site.md describes them."""

import qa
from recovery import runbook
from recovery.backup_page import NewSite
from recovery.drill import Drill
from recovery.estate import CLONE, DISKS, TARGET
from recovery.hosts import NvmeHost
from recovery.site import DATA_POOL, IDS, NAMESPACE, POOL, WAIT_S, Site, each

PAGE = "doc/site.md"
# While a site is away or is copying, health rightly warns of the copies.
MIRROR_CHECKS = "LUS_MIRROR_"


class TwoSites:
    """Each public method performs one runbook of the page."""

    def __init__(self, drill: Drill, b: Site) -> None:
        self.drill, self.estate, self.admin = drill, drill.estate, drill.admin
        self.a, self.b = drill.site, b
        self.admin.values |= {"TARGET": TARGET, "HOST": self.estate.web.iqn, "NETWORK-A": self.a.subnet, "NETWORK-B": b.subnet}

    def _perform(self, heading: str, default: str, phrases: runbook.Phrases, facts: runbook.Facts) -> None:
        self.admin.perform(PAGE, heading, {"a": self.a, "b": self.b}, default, phrases, facts)

    def transfer(self, primary: Site, standby: Site, disks: tuple[str, ...] = DISKS) -> None:
        """Stands for the schedule of mirror snapshots, whose interval is too long to wait for."""
        each(lambda disk: primary.cluster.rbd("mirror", "image", "snapshot", disk), disks)
        for disk in disks:
            standby.await_copy(disk, primary)

    def _await_trimming(self, site: Site) -> None:
        qa.await_true("the OSDs have trimmed", lambda: "removed_snaps_queue" not in site.ceph("osd", "pool", "ls", "detail"), WAIT_S, pause=3)

    def _await_no_warning(self, code: str) -> None:
        self.drill.settle(f"health has no {code}", lambda health: f"] {code}" not in health, follow=False)

    def prepare(self) -> None:
        def install() -> None:
            self.b.cluster.rbd("namespace", "create", NAMESPACE)
            self.b.cluster.lus("init")
            each(lambda id_: self.b.cluster.lus("daemon", "auth", id_), IDS)
            # The first erasure-coded disk is newer than the installation.
            self.b.create_pool(DATA_POOL)

        def flatten() -> None:
            self.estate.lus("lu", "flatten", CLONE)
            self._await_trimming(self.a)

        phrases: runbook.Phrases = {
            r"install LUS": install,
            r"^First flatten each clone": flatten,
        }
        self._perform("Prepare", "a", phrases, {})

    def _disconnect_nvme(self) -> None:
        phrases = {r"^Remove the old site's lines|unmount the disks now": None}
        self._perform("NVMe hosts", "a", phrases, {r"still shows a path": False})

    def _await_served(self, old: Site) -> None:
        self.drill.await_served(MIRROR_CHECKS)
        self.drill.replace_portal(old)

    def _roll_back(self) -> None:
        qa.require(any("rollback" in command for command in self.admin.owed), "no command has printed the rollback of the disk group")
        self.admin.follow_advice(self.b, "rollback")

    def fail_over(self) -> None:
        phrases: runbook.Phrases = {
            r"^Make sure that no host reaches site A|^Power off each": None,
            r"^Disconnect each NVMe host": self._disconnect_nvme,
        }
        self._perform("First stop the hosts", "a", phrases, {})
        self.estate.site = self.b
        phrases = {
            r"run the printed rollback": self._roll_back,
            r"^Add each disk that is newer than the backup": None,
            r"^Wait until `lus status` shows the disks as serving": lambda: self._await_served(self.a),
            r"^Connect the NVMe hosts": lambda: self.estate.log_in(NvmeHost),
        }
        facts = {r"site B has an old map": False, r"names a disk that you must do without": False, r"the application needs one moment": True}
        self._perform("Then serve the disks at site B", "b", phrases, facts)

    def return_as_standby(self) -> None:
        def is_replaying() -> bool:
            listed = (self.a.cluster.rbd_json("mirror", "pool", "status", pool, "--verbose")["images"] for pool in (POOL, NAMESPACE))
            return [image.get("state") for images in listed for image in images] == ["up+replaying"] * len(DISKS)

        def await_copies() -> None:
            self.transfer(self.b, self.a)
            self._await_no_warning("LUS_MIRROR_NO_COPY")

        self.a.revive()
        self.a.start_mirror()
        phrases: runbook.Phrases = {
            r"^The next step erases|^Save it with `rbd export`": None,
            r"wait for trimming": lambda: self._await_trimming(self.b),
            r"^Wait until each image is `up\+replaying`": lambda: qa.await_true("each image is up+replaying", is_replaying, 3 * WAIT_S, pause=3),
            r"^Wait until site B no longer reports `LUS_MIRROR_NO_COPY`": await_copies,
        }
        self._perform("Site A is there again", "a", phrases, {r"site B has not promoted an image": False})

    def fail_back(self) -> None:
        def start() -> None:
            self.estate.site = self.a
            self.a.start_daemons()
            self._await_served(self.b)

        phrases: runbook.Phrases = {
            r"^Check that `lus health` at site B shows no `LUS_MIRROR_`": lambda: self._await_no_warning(MIRROR_CHECKS),
            r"^Disconnect each NVMe host": self._disconnect_nvme,
            r"^Start the daemons at site A": start,
        }
        self._perform("Planned switchover", "b", phrases, {})


def lose_site(drill: Drill, new_site: NewSite) -> None:
    sites = TwoSites(drill, new_site("b"))
    drill.prepare(sites.prepare)
    for stream in drill.estate.streams.values():
        stream.mark_copied()
    sites.transfer(sites.a, sites.b)
    drill.await_healthy(follow=False)
    sites.a.kill()
    sites.fail_over()
    drill.verify(MIRROR_CHECKS)

    sites.return_as_standby()
    # No mirror snapshot has these writes before the switchover.
    drill.write()
    drill.begin()
    sites.fail_back()
    drill.verify(MIRROR_CHECKS)
    sites.transfer(sites.a, sites.b)
    drill.await_healthy()
