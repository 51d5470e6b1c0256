"""The manager module. Every few seconds it reads the LUS daemons' reports and sets Ceph's health checks.

It never queries a daemon, so a hung daemon cannot block it. Daemons are found in Ceph's service map, by the type `lus` or, for those in
cephadm containers, by `lusd_version` in their metadata."""

import errno
import json
import threading
import time
from typing import Any, Dict, List, Optional, Tuple

import mgr_module
from mgr_module import MgrModule

from . import checks, reports, status

# Since Ceph 20.2 each module has a table of commands of its own; before, there was one for all.
if hasattr(mgr_module, "CLICommandBase"):
    Command = mgr_module.CLICommandBase.make_registry_subtype("LusCLICommand")
else:
    Command = mgr_module.CLICommand

# How often the module polls the reports.
POLL_S = 5
# How often a daemon reports, if mgr_stats_period is not set.
PERIOD_S = 5
# How long the leader may be missing before that is reported. An election takes a few seconds, and so does a report.
LEADER_GRACE_S = 20
# Key of the stored `Known`. A manager that starts after the last daemon has stopped must know that daemons existed.
STORE_KEY = "known"


class Module(MgrModule):
    """Shows the health of LUS in `ceph -s`, and provides `ceph lus`."""

    CLICommand = Command
    # The module polls, and needs no notifications.
    NOTIFY_TYPES: List[Any] = []

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._end = threading.Event()
        self._reader = reports.Reader()
        self._led_at = time.monotonic()
        # When each instance that is up has last had a fresh report, or was first seen.
        self._reported_at: Dict[Tuple[str, int], float] = {}
        self._last: Tuple[List[reports.Report], Dict[str, Dict[str, Any]]] = ([], {})

    def serve(self) -> None:
        """Runs until `shutdown`."""
        while not self._end.is_set():
            try:
                self.set_health_checks(self._poll()[1])
            except Exception:
                # An uncaught exception would stop the module and leave stale checks.
                self.log.exception("cannot read the daemons' reports")
            self._end.wait(POLL_S)

    def shutdown(self) -> None:
        """Ends `serve`."""
        self._end.set()
        super().shutdown()

    @Command("lus status", "r")
    def status(self, format: str = "plain") -> Tuple[int, str, str]:
        """Show the status and health of LUS"""
        found, shown = self._last
        overview = checks.leader(found)
        if format.startswith("json"):
            value = status.for_programs(overview, found, shown)
            return 0, json.dumps(value, indent=4 if format == "json-pretty" else None), ""
        return 0, status.for_people(overview, found, shown), ""

    @Command("lus forget", "rw")
    def forget(self) -> Tuple[int, str, str]:
        """Forget all LUS daemons after the last one was removed permanently"""
        if checks.leader(self._last[0]) is not None:
            # The next poll would record the daemons again.
            return -errno.EBUSY, "", "a leader has reported within the last half minute; to remove a single daemon: lus daemon rm ID"
        self.set_store(STORE_KEY, None)
        return 0, f"daemons forgotten; ceph -s is updated within {POLL_S} s", ""

    def _poll(self) -> Tuple[List[reports.Report], Dict[str, Dict[str, Any]]]:
        period = float(self.get_ceph_option("mgr_stats_period") or PERIOD_S)
        # Three reports may be lost.
        silent_s = 4 * period + POLL_S
        monotonic = time.monotonic()
        found = self._reader.read(self._statuses(), monotonic, time.time(), silent_s)
        overview = checks.leader(found)
        known = self._known(overview)
        if overview is not None:
            self._led_at = monotonic
        patient = monotonic - self._led_at < LEADER_GRACE_S
        unreported = self._unreported(overview, found, monotonic, silent_s)
        shown = checks.for_manager(checks.find(found, known, patient, 2 * period + POLL_S, unreported))
        self._last = (found, shown)
        return self._last

    def _unreported(self, overview: Optional[reports.Overview], found: List[reports.Report], monotonic: float, silent_s: float) -> List[str]:
        """The daemons that have been up for `silent_s` without a report. The manager forgets a daemon a minute after its last one."""
        is_fresh = {report.id: report.fresh for report in found}
        up = [(daemon["id"], daemon.get("up_from", 0)) for daemon in (overview or {}).get("daemons", []) if daemon.get("state") == "up"]
        self._reported_at = {key: monotonic if is_fresh.get(key[0]) else self._reported_at.get(key, monotonic) for key in up}
        return [name for (name, _), at in self._reported_at.items() if name not in is_fresh and monotonic - at >= silent_s]

    def _statuses(self) -> Dict[str, Dict[str, str]]:
        """The status of each LUS daemon, by its id."""
        statuses = {}
        for kind, service in self.get("service_map").get("services", {}).items():
            for name, daemon in service.get("daemons", {}).items():
                # The list of daemons also contains the string "summary".
                if isinstance(daemon, dict) and (kind == "lus" or "lusd_version" in daemon.get("metadata", {})):
                    entry = self.get_daemon_status(kind, name) or {}
                    statuses[entry.get("lus_id", name)] = entry
        return statuses

    def _known(self, overview: Optional[reports.Overview]) -> Optional[checks.Known]:
        """The current or last known daemons. They are forgotten when the pool of the map is deleted."""
        stored = reports.parsed(self.get_store(STORE_KEY))
        if overview is not None:
            now = {"daemons": [daemon["id"] for daemon in overview["daemons"]], "pool": overview["pool"]}
            if now != stored:
                self.set_store(STORE_KEY, json.dumps(now))
            return checks.Known(**now)
        if not stored:
            return None
        if all(pool["pool_name"] != stored["pool"] for pool in self.get("osd_map")["pools"]):
            self.set_store(STORE_KEY, None)
            return None
        return checks.Known(**stored)
