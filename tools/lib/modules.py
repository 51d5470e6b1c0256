"""The manager's modules: LUS's own beside Ceph's, and what these say in a distribution that lacks a part of what they need.
That is not about this cluster.

Debian 13 has no packages for some of them: they fail to load, or crash, and the health of a cluster that works is never HEALTH_OK."""

import json
import pathlib
import shutil

# Where Ceph's packages have them, and where ours is.
STOCK = pathlib.Path("/usr/share/ceph/mgr")
OURS = pathlib.Path(__file__).resolve().parents[1] / "mgr" / "lus"
# Optional modules that have nothing to do with RBD or LUS. A manager imports every module at its start, enabled or not, which costs seconds of CPU time.
OMITTED = frozenset({
    "alerts", "influx", "insights", "localpool", "mirroring", "osd_support", "restful",
    "selftest", "snap_schedule", "stats", "telegraf", "test_orchestrator", "zabbix",
})

# Health checks about modules alone. They are muted, so that `ceph health` speaks of the rest.
CHECKS = ("MGR_MODULE_DEPENDENCY", "MGR_MODULE_ERROR", "RECENT_MGR_MODULE_CRASH")
# Their lines of the cluster log, as patterns of `grep -E`.
LOG_LINES = (*(rf"\({check}\)" for check in CHECKS), "Unhandled exception from module ", "Failed to load ceph-mgr modules: ")


def option(folder: pathlib.Path) -> str:
    """The line of ceph.conf for a folder that `collect` makes. Another distribution may have its modules elsewhere: then there are only these."""
    return f"mgr module path = {folder}" if STOCK.is_dir() else ""


def collect(folder: pathlib.Path) -> None:
    """Puts links to Ceph's modules into a folder, and a copy of ours, which the manager may write beside. Nothing enables it."""
    if not STOCK.is_dir():
        return
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for entry in STOCK.iterdir():
        if entry.name != OURS.name and entry.name not in OMITTED:
            (folder / entry.name).symlink_to(entry)
    shutil.copytree(OURS, folder / OURS.name, ignore=shutil.ignore_patterns("__pycache__"))


def crashes(folder: pathlib.Path) -> list[str]:
    """The crashes in a cluster's folder for them, but for those of a module, which its manager outlived."""
    return sorted(entry.name for entry in folder.iterdir() if entry.name != "posted" and not _of_module(entry))


def _of_module(crash: pathlib.Path) -> bool:
    try:
        return "mgr_module" in json.loads((crash / "meta").read_text())
    except (OSError, ValueError):
        return False
