"""Turns the leader's checks and the daemons' reports into Ceph health checks.

Checks are defined and assembled in lus-map/src/health, and the leader publishes the result. This file adds only what needs no leader:
each daemon's own report, and the checks for a missing leader, daemons that stopped reporting, and clock skew against the manager."""

import datetime
import json
import pathlib
from typing import Any, Dict, List, NamedTuple, Optional, Tuple

from .reports import Overview, Report

# Maximum number of lines shown per check. `lus health detail` shows all of them.
LINES_MAX = 50
# How far a daemon's clock may be ahead of the manager's.
CLOCK_AHEAD_S = 2

# The singular and plural summary of each code. Generated from lus-map/src/health/code.rs.
CODES: Dict[str, Dict[str, str]] = json.loads(pathlib.Path(__file__).with_name("codes.json").read_text())


class Known(NamedTuple):
    """The last known daemons and pool, kept so that the loss of all daemons can be reported."""

    daemons: List[str]
    pool: str


class Check:
    """A raised health check."""

    def __init__(self, error: bool, summary: str = "") -> None:
        self.error = error
        # The leader's summary. Empty once the lines differ from the leader's; the summary then comes from CODES.
        self.summary = summary
        self.lines: List[str] = []
        # Number of lines that the reports omitted.
        self.more = 0

    def count(self) -> int:
        """The number of problems."""
        return len(self.lines) + self.more


def summary(code: str, count: int) -> str:
    """The one-line summary for `count` problems."""
    texts = CODES.get(code)
    if texts is None:
        return f"{count} found by a newer daemon"
    return texts["one"] if count == 1 else texts["many"].replace("{}", str(count))


def leader(reports: List[Report]) -> Optional[Overview]:
    """The leader's overview. A former leader may still publish one, so the highest term wins."""
    overviews = [report.overview for report in reports if report.fresh and report.overview]
    return max(overviews, key=lambda overview: (overview.get("term", 0), overview.get("epoch", 0)), default=None)


def find(reports: List[Report], known: Optional[Known], patient: bool, behind_s: float, unreported: List[str]) -> Dict[str, Check]:
    """All raised checks. `unreported` lists the daemons that are up, but that the manager does not know.

    `patient` suppresses the checks for a missing leader or missing daemons. `behind_s` is how old a daemon's time may be on arrival."""
    checks: Dict[str, Check] = {}
    overview = leader(reports)
    if overview is not None:
        reports = [_believed(report, overview) for report in reports]
        _of_leader(checks, overview, reports)
    elif patient:
        pass
    elif any(report.fresh for report in reports):
        if not any(report.fresh and report.leads for report in reports):
            _add(checks, "LUS_NO_LEADER", False, "no daemon reports that it is the leader")
    elif known is not None:
        for name in known.daemons:
            _add(checks, "LUS_DAEMON_DOWN", True, f"lus.{name} does not report, nor does any other daemon; if it was removed permanently: ceph lus forget")
    reporters = _reporters([report for report in reports if report.fresh])
    for report in reports:
        if report.fresh:
            _of_daemon(checks, report, behind_s, reporters)
        elif overview is not None and _is_up(overview, report.id) and not _is_of_earlier_instance(report, overview):
            _add(checks, "LUS_DAEMON_SILENT", False, f"lus.{report.id} has stopped reporting")
    for name in unreported:
        _add(checks, "LUS_DAEMON_SILENT", False, f"lus.{name} does not report to Ceph's manager, so health cannot show its problems")
    return checks


def _believed(report: Report, overview: Overview) -> Report:
    """An instance that has ended is believed only about itself and the map, as in lus-map/src/health/reports.rs."""
    is_down = any(daemon.get("id") == report.id and daemon.get("state") != "up" for daemon in overview.get("daemons", []))
    if not is_down and not _is_of_earlier_instance(report, overview):
        return report
    own = [one for one in report.troubles if str(one.get("code")).startswith(("LUS_DAEMON_", "LUS_MAP_"))]
    return report._replace(troubles=[one for one in own if one["code"] != "LUS_DAEMON_LINK" and not one.get("lu")], more=0)


def _is_of_earlier_instance(report: Report, overview: Overview) -> bool:
    """Whether the daemon has restarted, and the leader's report of that has arrived before the daemon's own."""
    return any(daemon.get("id") == report.id and 0 < report.epoch < daemon.get("up_from", 0) for daemon in overview.get("daemons", []))


def _is_up(overview: Overview, name: str) -> bool:
    """Whether the daemon is up in the map. The leader already reports daemons that are down."""
    return any(daemon.get("id") == name and daemon.get("state") == "up" for daemon in overview.get("daemons", []))


def _of_leader(checks: Dict[str, Check], overview: Overview, reports: List[Report]) -> None:
    """Adds the leader's checks, except the lines that the leader marks as superseded by a daemon's report about the same LU."""
    troubles = [trouble for report in reports if report.fresh for trouble in report.troubles if trouble.get("name")]
    reported_lus = {trouble["lu"] for trouble in troubles if trouble.get("lu")}
    for found in overview.get("checks", []):
        lines = found.get("detail", [])
        if "superseded_by" in found:
            left = [line for line, lu in zip(lines, found["superseded_by"]) if lu not in reported_lus]
        else:
            left = _v0_2_drop_superseded_by_text(lines, troubles)
        more = max(0, found.get("count", 0) - len(lines))
        if left or more:
            check = checks.setdefault(found["code"], Check(found.get("severity") == "HEALTH_ERR"))
            check.summary = found.get("summary", "") if len(left) == len(lines) else ""
            check.lines += left
            check.more += more


def _v0_2_drop_superseded_by_text(lines: List[str], troubles: List[Dict[str, Any]]) -> List[str]:
    """Fallback for a 0.2 leader, whose checks have no `superseded_by` and name the LU only in the text."""
    prefixes = tuple(f"{trouble['name']} is placed on " for trouble in troubles)
    return [line for line in lines if not line.startswith(prefixes)]


def _problem(report: Report, trouble: Dict[str, Any]) -> Tuple[str, ...]:
    """Identifies a problem that several daemons may report alike, as in lus-map/src/health/reports.rs."""
    is_own = str(trouble.get("code")).startswith(("LUS_DAEMON_", "LUS_MAP_", "LUS_PORTAL_", "LUS_NVME_PORTAL"))
    return (report.id if is_own else "", *(str(trouble.get(field)) for field in ("code", "lu", "host", "target", "text")))


def _reporters(reports: List[Report]) -> Dict[Tuple[str, ...], List[str]]:
    """The daemons that report each problem."""
    found: Dict[Tuple[str, ...], List[str]] = {}
    for report in reports:
        for problem in {_problem(report, trouble) for trouble in report.troubles}:
            found.setdefault(problem, []).append(f"lus.{report.id}")
    return found


def _of_daemon(checks: Dict[str, Check], report: Report, behind_s: float, reporters: Dict[Tuple[str, ...], List[str]]) -> None:
    """Adds a daemon's own report, and checks its clock. Removes each problem from `reporters`, so that it appears once."""
    check = None
    for trouble in report.troubles:
        names = reporters.pop(_problem(report, trouble), None)
        if names is None:
            continue
        unit = trouble.get("name")
        text = str(trouble.get("text", ""))
        # Do not print the name twice if the message starts with it.
        if unit and not text.startswith(unit + ": "):
            text = f"{unit}: {text}"
        since = datetime.datetime.fromtimestamp(trouble.get("since", 0) / 1e6, datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
        check = _add(checks, str(trouble.get("code")), bool(trouble.get("error")), f"({', '.join(names)} since {since}) {text}")
    if check:
        check.more += report.more
    ahead = report.ahead_s
    if ahead is not None and not -behind_s <= ahead <= CLOCK_AHEAD_S:
        which = "ahead of" if ahead > 0 else "behind"
        _add(checks, "LUS_DAEMON_CLOCK", False, f"the clock of lus.{report.id} is {abs(ahead):.0f} s {which} the manager's")


def _add(checks: Dict[str, Check], code: str, error: bool, line: str) -> Check:
    check = checks.setdefault(code, Check(error))
    check.error |= error
    check.summary = ""
    check.lines.append(line)
    return check


def for_manager(checks: Dict[str, Check]) -> Dict[str, Dict[str, Any]]:
    """Converts the checks to the format of `set_health_checks`."""
    shown = {}
    for code, check in checks.items():
        count = check.count()
        lines = check.lines[:LINES_MAX]
        if count > len(lines):
            lines.append(f"and {count - len(lines)} more: lus health detail")
        severity = "error" if check.error else "warning"
        shown[code] = {"severity": severity, "summary": check.summary or summary(code, count), "count": count, "detail": lines}
    return shown
