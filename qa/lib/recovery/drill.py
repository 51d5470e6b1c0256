"""What happens before and after every loss: the state that must come back, and the comparison with it."""

import dataclasses
import difflib
import re
import time
from collections.abc import Callable

import qa
from recovery import advice, hosts
from recovery.administrator import BACKUP, Administrator
from recovery.estate import CLONE, CODED, FAST, GROUP, LUNS, PLAIN, SWAPS, Estate, View
from recovery.site import IDS, LUS_POOL, WAIT_S, Site

# Health has reported a problem for this long before the administrator follows its advice.
PATIENCE_S = 20
# The drill's intruders raise this check.
REFUSED_LOGINS = "LUS_HOST_REFUSED"
HOLD, GROUP_SNAPSHOT = "nightly-job", "monday"
# What only the pool holds, or may hold: the listing that shows it, its name there, and the words that report its loss.
POOL_STATE = {
    "the snapshot hold": ("lu snap holds", HOLD, r"\bholds?\b"),
    "the group snapshot": (f"lu group snap ls {GROUP}", GROUP_SNAPSHOT, r"group snapshot|snapshots? of .*group"),
    "the restriction remembered before the backup": ("restriction ls", "host:retired", r"restriction"),
    "the restriction remembered after the backup": ("restriction ls", "host:dismissed", r"restriction"),
}


class Drill:
    """One loss. Faults that do not stop the recovery are collected in `faults`."""

    def __init__(self, site: Site) -> None:
        self.estate = Estate(site)
        self.admin = Administrator(self.estate)
        self.faults: list[str] = []
        # False once the images are copies without their snapshots.
        self.has_snapshots = True
        self._expected = View({}, {}, [])
        self._configuration = ""
        self._instances: dict[str, int] = {}
        self._pool_state = dict(POOL_STATE)
        self._is_fenced = True
        # Each difference from the state before the loss, with the words that announce it.
        self._differences: dict[str, str] = {}

    @property
    def site(self) -> Site:
        return self.estate.site

    def fault(self, text: str) -> None:
        if text not in self.faults:
            qa.say(f"FAULT: {text}")
            self.faults.append(text)

    def health(self) -> str:
        return self.admin.shell(self.site, "lus health detail", quiet=True).stdout

    def export(self) -> str:
        """The configuration, without what differs between sites."""
        return re.sub(r"(?m)^ *image_id: .*\n", "", self.estate.lus("export")).replace(self.site.floating, "FLOATING")

    def _remember_restriction(self, host: str) -> None:
        self.estate.lus("host", "add", *self.estate.name_of(host))
        self.estate.lus("host", "allow", *self.estate.name_of(host), "127.0.0.9")
        self.estate.lus("host", "rm", *self.estate.name_of(host))

    def prepare(self, back_up: Callable[[], object] | None = None) -> None:
        """Builds the site, backs it up, and goes on using and changing it."""
        estate = self.estate
        estate.build()
        qa.await_true("the disks are served", estate.is_served, WAIT_S, pause=0.5)
        estate.log_in()
        estate.write()
        estate.fence()
        self._remember_restriction("retired")
        back_up() if back_up else estate.lus("map", "backup", self.site.folder / BACKUP)
        self._configuration = self.export()
        self.write()
        estate.lus("lu", "group", "snap", "create", GROUP, GROUP_SNAPSHOT)
        estate.lus("lu", "snap", "create", FAST, "held")
        estate.lus("lu", "snap", "hold", FAST, "held", "--tag", HOLD)
        self._remember_restriction("dismissed")
        estate.swap()
        qa.require(not self._lost_pool_state(), f"not listed before the loss: {self._lost_pool_state()}")
        self.await_healthy("LUS_MIRROR_", follow=False)
        self.begin()

    def write(self) -> None:
        """The hosts write the data that they must find after the recovery."""
        self.estate.write()
        self._expected = self.estate.view()
        self._require_intended(self._expected)

    def begin(self) -> None:
        """A recovery begins, so what LUS has said so far no longer counts."""
        self._instances = self._running()
        self.admin.said, self.admin.owed = "", []

    def _require_intended(self, view: View) -> None:
        access = {"auditor": hosts.READ_ONLY, "node2": hosts.FENCED}
        paths = [(name, path) for name, host in self.estate.hosts.items() for path in host.paths]
        intended = {(name, path, lun): access.get(name, hosts.GOOD) for name, path in paths for lun, _ in enumerate(LUNS[name], 1)}
        is_right = {key: disk.write for key, disk in view.disks.items()} == intended and not any(disk.error() for disk in view.disks.values())
        qa.require(is_right and not view.admitted, f"the site is not as intended before the loss: {view}")

    def _running(self) -> dict[str, int]:
        """The epoch at which each daemon that is up has started."""
        try:
            return {it["id"]: it["up_from"] for it in self.site.cluster.lus_json("dump")["daemons"] if it["state"] == "up"}
        except qa.Failed:
            return {}

    def _lost_pool_state(self) -> list[str]:
        return [name for name, (words, mark, _) in self._pool_state.items() if mark not in self.estate.lus(*words.split())]

    def require_alarm(self) -> None:
        """Health must fail while the map is lost, and print the steps that bring it back."""
        done = self.admin.shell(self.site, "lus health detail")
        wanted = [*([] if self.site.has_pool(LUS_POOL) else ["lus init"]), "lus map restore FILE"]
        if done.returncode == 0 and not done.stdout.startswith("HEALTH_ERR"):
            self.fault(f"the map is lost, and `lus health detail` exits with {done.returncode}: {done.stdout.strip()}")
        if [command for command in advice.commands(done.stdout) if command in wanted] != wanted:
            self.fault(f"the map is lost, and health does not advise {' and then '.join(wanted)}: {done.stdout.strip()}")
        self.admin.hear(done.stdout)

    def settle(self, what: str, is_reached: Callable[[str], object], follow: bool = True, tolerated: str | None = None) -> None:
        """Waits for a condition, which gets the output of health. Meanwhile it runs each command that health keeps advising, once."""
        begun = time.monotonic()
        since: dict[str, float] = {}
        followed: set[str] = set()
        while not is_reached(health := self.health()):
            now = time.monotonic()
            qa.require(now < begun + WAIT_S, f"{what}: not within {WAIT_S} s; `lus lu ls` shows {self.estate.states()}, and health says:\n{health}")
            since = {command: since.get(command, now) for command in advice.remedies("".join(_problems(health, tolerated)))}
            for command in [it for it in since if follow and it not in followed and now > since[it] + PATIENCE_S]:
                qa.say(f"health keeps advising `{command}`")
                self.admin.said += health
                followed.add(command)
                self.admin.type(self.site, command)
            time.sleep(2)

    def await_healthy(self, tolerated: str | None = None, follow: bool = True) -> None:
        self.settle("health is OK", lambda health: not _problems(health, tolerated), follow, tolerated)

    def await_served(self, tolerated: str | None = None) -> None:
        def is_served(_: str) -> bool:
            running = self._running()
            return len(running) == len(IDS) and not running.items() & self._instances.items() and self.estate.is_served()

        self.settle("the daemons serve the recovered map", is_served, tolerated=tolerated)

    def replace_portal(self, old: Site) -> None:
        """This site lacks the subnet of the restored floating portal. Health must say so."""
        removal = f"lus portal rm {old.floating}"
        self.settle(f"health advises `{removal}`", lambda health: removal in advice.commands(health), follow=False)
        self.admin.type(self.site, removal)
        self.admin.type(self.site, f"lus portal add {self.site.floating}/24")

    def verify(self, tolerated: str | None = None) -> None:
        """Compares the site with its state before the loss. Health may keep the checks whose codes begin with `tolerated`."""
        estate = self.estate
        stayed = [name for name, host in estate.hosts.items() if not all(map(self.site.has_portal, host.paths.values()))]
        qa.require(not stayed, f"no step has logged these hosts out of the other site: {', '.join(stayed)}")
        self.await_served(tolerated)
        self._await_streams()
        estate.log_in()
        health = self.health()
        self.admin.said += health
        self._compare(estate.view(), is_final=False)
        self._check_pool_state()
        qa.require(not any("is `serving`" in fault for fault in self.faults), "hosts get errors")

        # Advice for a LUN is for the time after its host has logged out.
        estate.log_out(only_swapped=True)
        self._check_streams()
        self.admin.follow_advice(self.site)
        self._check_announcements()
        self.await_healthy(tolerated)
        estate.log_in()
        if not self._is_fenced:
            estate.fence()
        self._move_disks()
        self._compare(estate.view(), is_final=True)
        if changes := list(difflib.unified_diff(self._configuration.splitlines(), self.export().splitlines(), lineterm="", n=2)):
            self.fault("after all advice, the configuration is not that of the backup:\n" + "\n".join(changes[2:]))

    def _await_streams(self) -> None:
        """The hosts whose LUN has changed get some attempts to write to the recovered map."""
        for name, stream in self.estate.streams.items():
            if stream.is_running():
                qa.await_true(f"{name} has tried to write", lambda it=stream, goal=stream.rounds + 4: it.rounds > goal, WAIT_S)

    def _check_streams(self) -> None:
        for name, stream in self.estate.streams.items():
            old, new = LUNS[name][0], SWAPS[name]
            if self.estate.streamed(old, self.site) is not None:
                self.fault(f"a write of {name} for {new} has landed on another disk, {old}")
            if (self.estate.streamed(new, self.site) or 0) < stream.durable():
                self.fault(f"{new} lacks an acknowledged write of {name}")

    def _move_disks(self) -> None:
        """The other daemon must be able to serve the disks that need further pools."""
        for disk in (CODED, CLONE):
            (owner,) = (lock["daemon"] for lock in self.site.cluster.lus_json("lu", "info", disk)["lockers"])
            other = IDS[1 - IDS.index(owner)]
            self.estate.lus("lu", "move", disk, other)

            def has_moved(_: str, disk: str = disk, other: str = other) -> bool:
                shown = self.site.cluster.lus_json("lu", "info", disk)
                return shown["state"] == "serving" and [lock["daemon"] for lock in shown["lockers"]] == [other]

            self.settle(f"lus.{other} takes {disk} over", has_moved, follow=False)

    def _check_announcements(self) -> None:
        """Some differences are only in a listing to which a command has pointed, so the advice must be followed first."""
        for difference, words in self._differences.items():
            if re.search(words, self.admin.said, re.IGNORECASE):
                qa.say(f"as announced, {difference}")
            else:
                self.fault(f"{difference}, and no command has said so")
        self._differences.clear()

    def _check_pool_state(self) -> None:
        for disk in (PLAIN, CODED):
            if GROUP_SNAPSHOT not in self.site.cluster.rbd("snap", "ls", disk).stdout and self.has_snapshots:
                self.fault(f"{disk} has lost its part of the group snapshot")
        for name in self._lost_pool_state():
            self._differences[f"{name} is gone"] = self._pool_state.pop(name)[2]

    def _compare(self, view: View, is_final: bool) -> None:
        """Before `is_final`, a changed LUN may be missing and a fenced node may write, if LUS has said so."""
        for name in view.admitted:
            self.fault(f"{name} gets a disk")
        for (host, path), why in view.unreachable.items():
            self.fault(f"{host} cannot log in at {path}: {why}")
        for host, _, lun in view.disks.keys() - self._expected.disks.keys():
            self.fault(f"{host} has a further LUN {lun}")
        self._is_fenced = True
        for (host, path, lun), expected in sorted(self._expected.disks.items()):
            found, disk = view.disks.get((host, path, lun)), LUNS[host][lun - 1]
            if found == expected or (host, path) in view.unreachable:
                continue
            if found is None and not is_final and host in SWAPS and lun == 1:
                self._differences[f"{disk} is not mapped to {host}"] = rf"lus lun map \S+ {disk} "
            elif found is None:
                self.fault(f"{host} lacks {disk}{' after all advice' if is_final else ''}")
            elif found.error():
                health = self.health().split()[0]
                self.fault(f"{disk} is `{self.estate.states().get(disk)}` with {health}, and {host} gets {found.error()}")
            elif not is_final and expected.write == hosts.FENCED and found == dataclasses.replace(expected, write=hosts.GOOD):
                self._is_fenced = False
                self._differences[f"the fenced {host} can write to {disk}"] = r"reservation.*fenced"
            else:
                self.fault(f"{host} sees {disk} as {found}, and not as {expected}")


def _problems(health: str, tolerated: str | None = None) -> list[str]:
    """The raised checks with their details, or all of the output if health has failed without any."""
    checks = re.findall(r"(?ms)^\[[A-Z]+\] (\w+):(.*?)(?=^\[|\Z)", health)
    if not checks:
        return [] if health.startswith("HEALTH_OK") else [health]
    return [f"{code}:{text}" for code, text in checks if code != REFUSED_LOGINS and not (tolerated and code.startswith(tolerated))]
