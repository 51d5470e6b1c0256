"""Leads the first site through its intervals and faults, up to its loss."""

import functools
import signal
import threading
import time
from collections.abc import Callable

import rados
import rbd

import qa
from second_site import sites
from second_site.oracle import plan
from second_site.oracle.disk import SPREAD_S, Disk
from second_site.oracle.plan import Kind
from second_site.oracle.run import Run

# A stopped or killed client delays every snapshot until its watch ends, by default for 30 s. Ceph's newer scheduler ignores the pace of trimming.
OPTIONS = ("osd_client_watch_timeout=15", "osd_op_queue=wpq", "osd_snap_trim_sleep_hdd=0", "osd_snap_trim_sleep_hybrid=0")
# The successor of a killed rbd-mirror takes over sooner.
MIRROR_FLAGS = (*sites.PARALLEL, "--rbd-mirror-leader-heartbeat-interval=1")
# The default of osd_snap_trim_sleep_hdd.
HDD_TRIM_SLEEP_S = 5
INTERVAL_S = SPREAD_S + 0.5
# An interval waits this long for its mirror snapshots, so that a busy machine only stretches the run.
LONGEST_INTERVAL_S = 12
# The most intervals by which the cut, or the calm before the loss, is extended.
EXTRA_INTERVALS = 40
CATCH_UP_S = 60
INTERRUPTED = "its copy at the other site may have wrong data after a restart of rbd-mirror"
# What a run must have done to mean anything.
REQUIRED = (
    *("write", "trim", "mirror snapshot", *(kind.value for kind in Kind if kind not in (Kind.ENABLE_CLONE, Kind.RESYNC))),
    *("interval with the link cut", "request with a full backlog", "rbd-mirror restarted", "owner killed", "untrimmed snapshots at the peak"),
)


class Faults:
    def __init__(self, run: Run, b: sites.Site, copies: rados.Ioctx, disks: list[Disk], planned: plan.SitePlan) -> None:
        self._run, self._a, self._b, self._copies, self._disks, self._plan = run, run.site, b, copies, disks, planned
        self._is_cut = False
        # Whether rbd-mirror was restarted after the last mirror snapshot of most disks.
        self.is_restart_recent = False
        self._threads: dict[str, threading.Thread] = {}

    def _say(self, text: str) -> None:
        self._run.note("site", text)
        qa.say(f"interval {self._run.interval}: {text}")

    def _join(self, subject: str) -> None:
        if thread := self._threads.pop(subject, None):
            thread.join()

    def _soon(self, subject: str, fault: Callable[[], None]) -> None:
        """Causes a fault in the middle of the next interval, when snapshots and transfers run."""
        self._join(subject)

        def later() -> None:
            self._run.pause(INTERVAL_S / 2)
            fault()

        self._threads[subject] = self._run.start(later)

    def _interval(self) -> None:
        self._run.next_interval()
        self._run.count("interval with the link cut" if self._is_cut else "interval with the link up")
        end = time.monotonic() + LONGEST_INTERVAL_S
        time.sleep(INTERVAL_S)
        while time.monotonic() < end and 4 * sum(disk.requested < self._run.interval for disk in self._disks) > len(self._disks):
            time.sleep(0.2)
        if self._run.counts["rbd-mirror restarted"] and not self._is_cut:
            self._replace_doubted_copies()

    def _replace_doubted_copies(self) -> None:
        """Other causes of a resync stay until the loss, so that the verdict must name them."""
        replacing = [disk for disk in self._disks if any(action.kind == Kind.RESYNC for action in disk.actions)]
        health = self._a.cluster.lus("health", "detail", check=False).stdout
        for disk in self._disks:
            if disk not in replacing and f"{disk.name}: {INTERRUPTED}" in health:
                disk.actions = [*disk.actions, plan.Action(Kind.RESYNC, 0, 0)]

    def _set_link(self, is_cut: bool) -> None:
        """To the first site, a stopped rbd-mirror looks like a link that drops all packets."""
        self._join("rbd-mirror")
        assert self._b.mirror
        self._b.mirror.send_signal(signal.SIGSTOP if is_cut else signal.SIGCONT)
        self._is_cut = is_cut
        self._say("the link is cut" if is_cut else "the link is back")

    def _set_trimming(self, is_slow: bool) -> None:
        for site in (self._a, self._b):
            site.cluster.set_option("osd.0", "osd_snap_trim_sleep", HDD_TRIM_SLEEP_S if is_slow else 0)
        self._say(f"trimming is {'slow' if is_slow else 'fast'}")

    def _restart_mirror(self, kill: bool) -> None:
        self._say(f"rbd-mirror is {'killed' if kill else 'stopped'}, and started again")
        self._b.stop_mirror(kill)
        self._b.start_mirror(*MIRROR_FLAGS)
        self._run.count("rbd-mirror restarted")

    def _kill_owner(self, index: int) -> None:
        """Kills the other daemon if this one has no disk."""
        owners = {unit.get("owner") for unit in self._a.cluster.lus_json("lu", "ls")}
        daemons = self._a.cluster.daemons()
        for daemon in [daemon for daemon in daemons[index:] + daemons[:index] if daemon.id in owners][:1]:
            self._say(f"{daemon.name} is killed")
            daemon.kill()
            self._run.count("owner killed")
            self._run.pause(INTERVAL_S)
            daemon.start()

    def _has_arrived(self, disk: Disk, snapshot: int) -> bool:
        try:
            with rbd.Image(self._copies, disk.plan.name, read_only=True) as image:
                transfers = [entry["mirror"] for entry in image.list_snaps() if "mirror" in entry]
        except rbd.Error:
            return False
        return any(transfer["complete"] and transfer["primary_snap_id"] >= snapshot for transfer in transfers)

    def _catch_up(self, share: float) -> None:
        """Waits a while for that share of the copies."""
        wanted = {disk: disk.newest for disk in self._disks if disk.has_steady_copy}
        late, end = list(wanted), time.monotonic() + CATCH_UP_S
        while (late := [disk for disk in late if not self._has_arrived(disk, wanted[disk])]) and time.monotonic() < end:
            if len(late) <= (1 - share) * len(wanted):
                break
            time.sleep(1)
        self._say(f"{len(wanted) - len(late)} of {len(wanted)} copies have caught up" + "".join(f", not {disk.name}" for disk in late))

    def _await_mirroring(self) -> None:
        """Without this, a busy machine would reach the cut before any disk has a copy."""
        early = [disk for disk in self._disks if (disk.plan.actions[0].kind, disk.plan.actions[0].interval) == (Kind.ENABLE, 0)]
        end = time.monotonic() + CATCH_UP_S
        while not all(disk.newest for disk in early) and time.monotonic() < end and any(disk.running for disk in early):
            time.sleep(0.5)

    def _end_cut(self) -> None:
        """The cut lasts until half of the disks with a copy have had three requests beyond librbd's limit."""
        for _ in range(EXTRA_INTERVALS):
            mirrored = [disk for disk in self._disks if disk.has_steady_copy]
            if 2 * sum(disk.overflows >= 3 for disk in mirrored) >= len(mirrored):
                break
            self._interval()
        self._run.count("request with a full backlog", sum(disk.overflows for disk in self._disks))
        self._set_link(is_cut=False)

    def _end_slow_trimming(self) -> None:
        self._catch_up(0.7)
        dump = self._a.cluster.ceph("pg", "dump", "pgs")
        self._run.count("untrimmed snapshots at the peak", max(group["snaptrimq_len"] for group in dump["pg_stats"]))
        self._set_trimming(is_slow=False)

    def run_intervals(self) -> None:
        planned = self._plan
        for interval in range(plan.INTERVALS):
            if interval == planned.slow.start:
                self._set_trimming(is_slow=True)
            if interval == planned.cut.start:
                self._catch_up(0.5)
                self._set_link(is_cut=True)
            if interval == planned.cut.stop:
                self._end_cut()
            if interval == planned.slow.stop:
                self._end_slow_trimming()
            if interval in planned.restarts:
                self._soon("rbd-mirror", functools.partial(self._restart_mirror, planned.restarts[interval]))
            if interval in planned.kills:
                self._soon("owner", functools.partial(self._kill_owner, planned.kills[interval]))
            self._interval()
            if interval == 0:
                self._await_mirroring()
        for subject in list(self._threads):
            self._join(subject)

    def calm_down(self) -> None:
        """Lets the refused and the waiting commands succeed, and most copies arrive."""
        for _ in range(EXTRA_INTERVALS):
            for disk in self._disks:
                disk.actions = [action for action in disk.actions if action.is_required or not self._run.counts[action.kind.value]]
            busy = [disk for disk in self._disks if disk.actions or disk.running]
            if 5 * len(busy) <= len(self._disks) and all(self._run.counts[what] for what in REQUIRED):
                break
            self._interval()
        self._interval()
        self._catch_up(0.8)

    def lose_site(self) -> None:
        """Some disks are in a command or a transfer then."""
        for disk in self._disks:
            disk.is_scheduled = disk.plan.is_busy_at_loss
            if disk.plan.is_busy_at_loss and disk.plan.last_action:
                disk.actions = [*disk.actions, disk.plan.last_action]
        if self._plan.is_cut_at_loss:
            self._set_link(is_cut=True)
        else:
            self._a.slow_link()
        self._interval()
        if self._plan.is_restarted_at_loss and not self._is_cut:
            self._restart_mirror(kill=False)
            self.is_restart_recent = True
            self._interval()
        self._run.next_interval()
        time.sleep(self._plan.loss_delay_s)
        self._run.raise_failure()
        self._run.end()
        self._a.kill()
        self._say("site a is lost")
