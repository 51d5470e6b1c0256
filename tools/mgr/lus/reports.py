"""Parses the daemons' status in Ceph's service map. This folder must run on Python 3.6, which the managers of Ceph 16 use.

The formats are defined in lus-map/src/health/code.rs and lus-map/src/health/overview.rs."""

import json
from typing import Any, Dict, List, NamedTuple, Optional

Overview = Dict[str, Any]


class Report(NamedTuple):
    """One daemon's report."""

    id: str
    # The daemon's health problems.
    troubles: List[Dict[str, Any]]
    # Number of problems omitted from `troubles`.
    more: int
    # The cluster summary, which only the leader sends.
    overview: Optional[Overview]
    # Whether the daemon is the leader. Older versions lead without sending an overview.
    leads: bool
    # Seconds by which the daemon's clock is ahead of the manager's, or None if unknown.
    ahead_s: Optional[float]
    # Whether the daemon still reports.
    fresh: bool
    # The map epoch that the daemon has applied, or 0 if unknown.
    epoch: int = 0


def parsed(text: Any) -> Dict[str, Any]:
    """Parses a JSON object. Returns an empty dict for any other input."""
    try:
        value = json.loads(text or "{}")
    except (TypeError, ValueError):
        return {}
    return value if isinstance(value, dict) else {}


class Clock(NamedTuple):
    """The daemon's time in its latest report, and when the manager first saw that report."""

    reported: str
    seen_at: float
    ahead_s: Optional[float]


class Reader:
    """Distinguishes fresh reports from stale ones. The manager keeps a status for a minute after its daemon's last report."""

    def __init__(self) -> None:
        self._clocks: Dict[str, Clock] = {}

    def read(self, statuses: Dict[str, Dict[str, str]], monotonic: float, now: float, silent_s: float) -> List[Report]:
        """Parses `statuses`, which maps daemon IDs to their status. A report that has not changed for `silent_s` is not fresh."""
        known, self._clocks = self._clocks, {}
        reports = []
        for name, status in sorted(statuses.items()):
            reported = status.get("clock", "")
            clock = known.get(name)
            if clock is None or clock.reported != reported:
                # The first report that is seen may be old, so it says nothing about the clock.
                ahead = int(reported) / 1e6 - now if clock and reported.isdigit() else None
                clock = Clock(reported, monotonic, ahead)
            self._clocks[name] = clock
            # A daemon that is still starting sends no time, and updates its status only on changes.
            fresh = not reported or monotonic - clock.seen_at < silent_s
            report = parsed(status.get("troubles"))
            troubles = [one for one in report.get("troubles", []) if isinstance(one, dict)]
            overview = parsed(status.get("overview")) or None
            leads = status.get("leader") == "true"
            epoch = int(status["map_epoch"]) if status.get("map_epoch", "").isdigit() else 0
            reports.append(Report(name, troubles, int(report.get("more", 0)), overview, leads, clock.ahead_s, fresh, epoch))
        return reports
