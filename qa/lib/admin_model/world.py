"""One episode: the model, the hosts, and the commands that have run."""

import dataclasses
import os
import shlex
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import qa
from admin_model.choice import Choices
from admin_model.ledger import FileUse, Ledger
from admin_model.model import Disk, Host, Limits, Model, Portal, ScheduleKey, Snapshot, State, Target
from admin_model.nvme_multipath import NvmeHost
from admin_model.reader import Reader
from admin_model.site import COMMAND_S, Process, Result, Site
from admin_model.writer import Writer
from initiator import Initiator

REALLY = "--yes-i-really-mean-it"
DATA_LOSS = ("--confirm", "data-loss")
CONFIRMED = "yes_i_really_mean_it=true"
# The commands and requests whose result depends on remembered restrictions.
REMEMBERING = {
    *(f"lus {it}" for it in ("apply", "import", "target create", "host add", "host rename", "host group add", "lun map", "lu add", "lu restore")),
    *(f"PUT {route}" for route in ("target", "targetauth", "targetlun", "client", "clientlun", "hostgroup", "disk")),
}
# The refusal of a rollback whose check for writers has lacked a daemon's reports.
NO_REPORT = "a daemon does not answer, so a host may be writing"
# How long a command is repeated that needs an answer from each daemon. A failed daemon is back sooner.
REPEAT_S = 90
DISKS_MAX = 6
NQN = "nqn.2026-11.io.lus"


@dataclasses.dataclass(eq=False)
class Operation:
    """A long command that is running, or was interrupted."""

    disk: Disk
    verb: str
    # Built again for each attempt, because the disk's name may have changed.
    words: Callable[[], tuple[object, ...]]
    effect: Callable[[], None]
    # The command changes the content or the existence of the disk, so no host has the disk mounted.
    is_destructive: bool = False
    process: Process | None = None
    # The name that the disk had before a migration.
    origin: str = ""

    def __str__(self) -> str:
        return f"{self.verb} {self.disk}"


@dataclasses.dataclass
class Backup:
    path: str
    targets: dict[str, Target]
    # The name, the access, the limits and the zero detection of each logical unit, by the disk's key.
    units: dict[str, tuple[str, bool, Limits, bool]]
    portals: dict[str, Portal]
    members: set[str] | None
    schedules: dict[ScheduleKey, int]
    # The disk group has been removed since.
    has_lost_group: bool = False


@dataclasses.dataclass
class Export:
    """The output of `lus export` at an earlier step."""

    step: str
    text: str
    # Shallow copies of the logical units as they were then.
    units: list[Disk]
    targets: dict[str, Target]

    def __str__(self) -> str:
        return self.step


class World:
    def __init__(self, site: Site, seed: int, attempt: int, factors: Mapping[str, float], is_verbose: bool) -> None:
        # The weights of the command line.
        self.factors = factors
        self.site, self.model, self._is_verbose = site, Model(), is_verbose
        # All images and targets of the episode start with this.
        self.prefix = f"model{os.getpid()}x{attempt}"
        self.main_target, self.other_target = (f"{qa.IQN}:{self.prefix}-{name}" for name in ("main", "other"))
        self.main_host, *self.other_hosts = (f"{qa.IQN}:host-{name}" for name in ("writer", "one", "two"))
        pairs = [(target, host) for target in (self.main_target, self.other_target) for host in (self.main_host, *self.other_hosts)]
        self.initiators = {pair: Initiator(site.portals, *pair) for pair in pairs}
        self.subsystem = f"{NQN}:{self.prefix}-Subsystem"
        self.nvme_hosts = [NvmeHost(self._nvme_portals, self.subsystem, f"{NQN}:host-{name}") for name in ("Single", "Member")]
        self.writer = Writer(self.initiators[self.main_target, self.main_host], seed)
        self.history: list[str] = []
        # The output of each command and request that has ended.
        self.outputs: list[str] = []
        self.step = ""
        self.unfinished: list[Operation] = []
        self.backup: Backup | None = None
        # Each address that this episode has tried to add as a floating portal.
        self.portal_addresses: set[str] = set()
        # The disks that this step has used, and those that the previous one used.
        self.touched: list[Disk] = []
        self.recent: list[Disk] = []
        # True while daemons may be failing. A command may then stop and ask to be repeated.
        self.is_disturbed = False
        self.rbd_may_remove_snapshots_at = 0.0
        self.group = f"{self.prefix}-group"
        self.has_used_groups = False
        self.exports: list[Export] = []
        self.readers: list[Reader] = []
        # The options with which the removal of a snapshot does not wait for backups without a hold.
        self.past_readers: tuple[str, ...] = ()
        # The disk of each WWN that this episode has seen, including disks that are gone.
        self.identities: dict[str, Disk] = {}
        # The schedules as they were before this step.
        self.earlier_schedules: dict[ScheduleKey, int] = {}
        self.ledger = Ledger()
        # The model has no remembered restrictions, so they are dropped, except in the action that tests them.
        self.keeps_restrictions = False
        # The daemons' NVMe portals at the last lookup. The map has none while there is no subsystem.
        self.known_nvme_portals: list[str] = []

    def begin(self) -> None:
        self.must("lus target create", self.main_target)
        self.must("lus host add", self.main_target, self.main_host)
        self.model.targets[self.main_target] = Target(self.main_target, hosts={self.main_host: Host()})

    def _nvme_portals(self) -> list[str]:
        def listed() -> list[list[str]]:
            return [daemon["nvme_portals"] for daemon in self.site.cluster.lus_json("daemon", "ls")]

        qa.await_true("all daemons have an NVMe portal", lambda: all(listed()), COMMAND_S, pause=0.2)
        self.known_nvme_portals = [portals[0] for portals in listed()]
        return self.known_nvme_portals

    def note(self, text: str) -> None:
        line = f"{self.step:>4}  {text}".replace(f"{qa.IQN}:", "").replace(f"{self.prefix}-", "").replace(f"{self.site.folder}/", "")
        self.history.append(line)
        if self._is_verbose:
            qa.say(line)

    def start(self, verb: str, *words: object) -> Process:
        self.note(f"{verb} {shlex.join(map(str, words))}")
        return self.site.start(verb, *words)

    def ended(self, verb: str, result: Result) -> Result:
        self.site.counts[verb][result.ok] += 1
        self.outputs.append(result.output)
        if not result.ok:
            self.note(f"    {verb} failed: {result.output[-400:]}")
        qa.require("panicked" not in result.output, f"{verb} crashed: {result.output}")
        return result

    def run(self, verb: str, *words: object, must: bool = False) -> Result:
        """Runs a command line, or a request such as `PUT disk` whose words of the form `name=value` are its fields. With `must` a refusal is a failure."""
        if verb in REMEMBERING and not self.keeps_restrictions:
            self._drop_restrictions()
        if verb.split()[0].isupper():
            self.note(f"{verb} {shlex.join(map(str, words))}")
            fields = dict(str(word).split("=", 1) for word in words if "=" in str(word))
            result = self.ended(verb, self.site.rest(verb, *(word for word in words if "=" not in str(word)), **fields))
        else:
            result = self.ended(verb, self.start(verb, *words).result())
        qa.require(result.ok or not must, f"{verb} was refused without a reason that the model knows: {result.output}")
        return result

    def _drop_restrictions(self) -> None:
        listed = self.site.cluster.lus_json("restriction", "ls")
        for option, name in {("--target", it["target"]) if it["target"] else ("--lu", it["lu"]) for it in listed}:
            if self.prefix in name:
                self.site.cluster.lus("restriction", "rm", option, name, "--if-exists")

    def must(self, verb: str, *words: object) -> Result:
        return self.run(verb, *words, must=True)

    def repeat(self, attempt: Callable[[], Result], failure: str) -> Result:
        """While daemons may be failing, repeats a command that fails with the text `failure`, for up to REPEAT_S."""
        deadline = time.monotonic() + REPEAT_S
        while not (result := attempt()).ok and self.is_disturbed and failure in result.output and time.monotonic() < deadline:
            time.sleep(1)
        return result

    def use_file(
        self, verb: str, *words: object, targets: dict[str, Target] | None = None, disks: Iterable[Disk] = (), confirms: bool = True, must: bool = False
    ) -> Result:
        """Runs a command whose file may widen access: first without confirmation, and then with it. The file lists `targets` and `disks`."""
        result, refusal = self.run(verb, *words, must=must and not confirms), ""
        if confirms and not result.ok:
            result, refusal = self.run(verb, *words, REALLY, must=must), result.output
        if result.ok:
            self.ledger.file = FileUse(verb, refusal, targets or {}, {disk.key for disk in disks if not disk.read_only})
        return result

    def on_image(self, disk: Disk, verb: str, *words: object, must: bool = True) -> bool:
        """Runs a command on a disk's image. It must succeed if `must` holds and no operation is in its way."""
        result = self.run(verb, *words, must=must and self.is_idle(disk))
        if result.ok:
            self.finish_destructive(disk)
        return result.ok

    def finish_destructive(self, disk: Disk) -> None:
        """A destructive operation excludes all others, so a command that has succeeded on its disk has run after it."""
        for operation in [it for it in self.unfinished if it.disk is disk and it.is_destructive and it.process]:
            self.finish(operation)

    def finish(self, operation: Operation) -> Result:
        """Waits for an operation's command, and applies its effect if it has succeeded."""
        assert operation.process
        result, operation.process = self.ended(operation.verb, operation.process.result()), None
        if result.ok:
            self.unfinished.remove(operation)
            with self.writer.lock:
                operation.effect()
        return result

    def is_idle(self, disk: Disk) -> bool:
        family = self.model.family(disk)
        return not any(operation.disk in family for operation in self.unfinished)

    def is_in_use(self, snapshot: Snapshot) -> bool:
        """Whether LUS has a reason to refuse its removal."""
        return bool(snapshot.holds or self.model.clones(snapshot.disk, snapshot))

    def set_members(self, members: set[str] | None) -> None:
        self.model.set_members(members)
        if self.backup and members is None:
            self.backup.has_lost_group = True

    def unmount_all(self) -> None:
        with self.writer.lock:
            self.writer.mounted.clear()

    def units(self) -> list[dict[str, Any]]:
        """This episode's logical units, as the map has them."""
        return [lu for lu in self.site.cluster.lus_json("dump")["lus"] if f"/{self.prefix}-" in lu["name"]]

    def portals(self) -> dict[str, Portal]:
        """This episode's floating portals, as the map has them."""
        listed = self.site.cluster.lus_json("portal", "ls") if self.portal_addresses else []
        ours = (entry for entry in listed if entry["address"] in self.portal_addresses)
        return {entry["address"]: Portal(entry["prefix"], entry["port"], entry["prefer"], entry["portal_group_tag"]) for entry in ours}

    def follow_migration(self, disk: Disk) -> None:
        """A migrating disk has either its old or its new name."""
        if disk.destination not in (None, disk.name) and any(lu["name"] == disk.destination for lu in self.units()):
            disk.name = str(disk.destination)

    def disk(self, choices: Choices, wanted: Callable[[Disk], object] = lambda disk: disk.state is State.SERVED) -> Disk:
        """Chooses a disk. Relatives of the last step's disks are more likely, and busy disks even more."""
        busy = [operation.disk for operation in self.unfinished]
        near = [member for disk in (*busy, *self.recent) for member in self.model.family(disk)]
        disk = choices.one("disk", filter(wanted, self.model.disks.values()), lambda disk: 12 if disk in busy else 4 if disk in near else 1)
        self.touched.append(disk)
        self.follow_migration(disk)
        return disk

    def new_name(self, choices: Choices, place: str | None = None) -> str:
        """A name for an image that this step creates."""
        place = place or choices.one("pool", self.site.pools) + (f"/{self.site.namespace}" if choices.chance("namespace", 0.2) else "")
        return f"{place}/{self.prefix}-d{self.step}"

    def end(self) -> None:
        """Removes all that the episode has made, whatever state it is in."""
        self.writer.stop()
        cluster = self.site.cluster
        for reader in self.readers:
            reader.abort()
        for operation in self.unfinished:
            if operation.process:
                operation.process.result()
            self.follow_migration(operation.disk)
            self.site.start(operation.verb, *operation.words()).result()
        for initiator in self.initiators.values():
            initiator.log_out()
        for host in self.nvme_hosts:
            host.disconnect()
        for disk in self.model.units():
            for snapshot, tag in ((it, tag) for it in disk.all_snapshots for tag in it.holds):
                cluster.lus("lu", "snap", "release", disk.name, snapshot, "--tag", tag, check=False)
        for address in self.portal_addresses:
            cluster.lus("portal", "rm", address, REALLY, check=False)
        for target in (self.main_target, self.other_target, self.subsystem):
            cluster.lus("target", "rm", target, REALLY, check=False)
            cluster.lus("host", "forget", target, "*", REALLY, check=False)
        for group in (self.group, f"{self.prefix}-copy") if self.has_used_groups else ():
            cluster.lus("lu", "group", "rm", group, REALLY, check=False)
        for lu in self.units():
            if lu.get("trashed"):
                cluster.lus("lu", "restore", lu["name"], "--unmapped", check=False)
            cluster.lus("lu", "rm", lu["name"], "--keep-image", REALLY, check=False)
        # Clones are newer than their parents.
        for disk in reversed(self.model.disks.values()):
            for snapshot in (it for it in disk.all_snapshots if it.holds):
                cluster.rbd("snap", "unprotect", f"{disk.name}@{snapshot}", check=False)
            if self.model.has_snapshots(disk):
                cluster.rbd("snap", "purge", disk.name, check=False)
            cluster.rbd("rm", disk.name, check=False)
