#!/usr/bin/python3 -B
"""The manager's module, with a manager of ours: `python3 -B tools/mgr/test_lus.py`. qa/checks/health has it in Ceph's own."""

import errno
import json
import pathlib
import sys
import types
import unittest
from unittest import mock


class Manager:
    """What the module asks of Ceph's manager."""

    def __init__(self):
        self.services, self.statuses, self.store, self.pools = {}, {}, {}, [".lus"]
        self.health = None

    def get_ceph_option(self, name):
        return {"mgr_stats_period": 5}[name]

    def get(self, what):
        return {"service_map": {"services": self.services}, "osd_map": {"pools": [{"pool_name": name} for name in self.pools]}}[what]

    def get_daemon_status(self, kind, name):
        return self.statuses.get((kind, name))

    def get_store(self, key):
        return self.store.get(key)

    def set_store(self, key, value):
        self.store[key] = value


class Command:
    """As each version's: it takes the prefix and the permission, and then the function."""

    def __init__(self, prefix, perm):
        self.prefix, self.perm = prefix, perm

    def __call__(self, function):
        return function


sys.modules["mgr_module"] = types.SimpleNamespace(MgrModule=Manager, CLICommand=Command)
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
import lus  # noqa: E402
from lus import checks  # noqa: E402

START = 1_795_230_000


def check(code, *lines, severity="HEALTH_WARN", count=None):
    """As the leader has it."""
    return {"code": code, "severity": severity, "summary": f"{code} of the leader", "count": count or len(lines), "detail": list(lines)}


class Test(unittest.TestCase):
    """Time passes by `after`."""

    def setUp(self):
        self.passed = 0
        patch = mock.patch.multiple("lus.module.time", monotonic=lambda: 100 + self.passed, time=lambda: START + self.passed)
        patch.start()
        self.addCleanup(patch.stop)
        self.module = lus.Module()
        self.troubles = {}
        self.overview = {
            "term": 3, "epoch": 9, "pool": ".lus", "flags": [], "num_targets": 1, "num_hosts": 2, "num_luns": 3, "num_lus": 4, "checks": [],
            "daemons": [{"id": name, "state": "up", "version": "0.1.0", "hostname": f"gw-{name}", "lus": 2} for name in "ab"],
        }  # fmt: skip

    def tell(self, *names, leads=None, kind="lus", ahead=0):
        """These daemons report."""
        for name in names:
            entry = name if kind == "lus" else f"lus.{name}"
            self.module.services.setdefault(kind, {"daemons": {"summary": ""}})["daemons"][entry] = {"metadata": {"lusd_version": "0.1.0"}}
            status = {"lus_id": name, "leader": str(name == leads).lower(), "clock": str(int((START + self.passed + ahead) * 1e6))}
            status["troubles"] = json.dumps({"troubles": self.troubles.get(name, []), "more": 0})
            status["overview"] = json.dumps(self.overview) if name == leads else ""
            self.module.statuses[kind, entry] = status

    def after(self, seconds, *names, **how):
        """The checks when so much time has passed in which these daemons reported every 5 s."""
        for _ in range(0, seconds, 5):
            self.passed += 5
            self.tell(*names, **how)
            shown = self.module._poll()[1]
        return shown

    def test_well(self):
        self.assertEqual(self.after(100, "a", "b", leads="a"), {})
        code, text, _ = self.module.status()
        self.assertEqual((code, text.splitlines()[0], text.splitlines()[-2:]), (0, "  health: HEALTH_OK", [
            "  a   up, leads  2    0.1.0    gw-a",
            "  b   up         2    0.1.0    gw-b",
        ]))  # fmt: skip
        value = json.loads(self.module.status("json")[1])
        self.assertEqual((value["health"]["status"], value["lusmap"]["leader"], value["lusmap"]["num_lus"]), ("HEALTH_OK", "a", 4))

    def test_a_daemon_that_is_down_is_believed_only_about_itself(self):
        self.troubles["b"] = [{"code": code, "text": "x"} for code in ("LUS_LU_SILENT", "LUS_DAEMON_LINK", "LUS_DAEMON_CAPS")]
        self.assertEqual(len(self.after(10, "a", "b", leads="a")), 3)
        self.overview["daemons"][1]["state"] = "down"
        self.assertEqual(list(self.after(10, "a", "b", leads="a")), ["LUS_DAEMON_CAPS"])

    def test_the_report_of_an_earlier_instance_says_nothing_about_a_restarted_daemon(self):
        self.troubles["b"] = [{"code": "LUS_LU_SILENT", "text": "x"}]
        self.after(10, "a", "b", leads="a")
        self.module.statuses["lus", "b"]["map_epoch"] = "9"
        self.overview["daemons"][1]["up_from"] = 12
        self.assertEqual([self.after(seconds, "a", leads="a") for seconds in (5, 40)], [{}, {}])
        self.overview["daemons"][1]["up_from"] = 9
        self.assertEqual(list(self.after(5, "a", leads="a")), ["LUS_DAEMON_SILENT"])

    def test_a_problem_that_both_daemons_report_counts_once_unless_it_is_their_own(self):
        self.troubles = {name: [{"code": code, "text": "x"} for code in ("LUS_TLS_KEY_MISSING", "LUS_DAEMON_LOG")] for name in "ab"}
        shown = self.after(10, "a", "b", leads="a")
        self.assertEqual([shown[code]["count"] for code in ("LUS_TLS_KEY_MISSING", "LUS_DAEMON_LOG")], [1, 2])
        self.assertIn("(lus.a, lus.b since", shown["LUS_TLS_KEY_MISSING"]["detail"][0])

    def test_a_cluster_without_lus(self):
        self.assertEqual(self.after(100), {})
        self.assertIn("not reported by any daemon", self.module.status()[1])

    def test_a_0_2_leader_and_the_daemons_are_merged(self):
        self.overview["checks"] = [
            check("LUS_FLAG_SET", "nomove: ..."),
            check("LUS_LU_NOT_SERVED", "rbd/x is placed on lus.b, but no daemon has ever held it", "rbd/y is placed on lus.b, but ...", severity="HEALTH_ERR"),
        ]
        self.troubles["b"] = [
            {"code": "LUS_LU_NOT_SERVED", "error": True, "lu": "?", "name": "rbd/x", "since": START * 1_000_000, "text": "its journal is broken"},
            {"code": "LUS_NEW", "text": "news"},
        ]
        shown = self.after(10, "a", "b", leads="a")
        self.assertEqual(shown["LUS_FLAG_SET"], {"severity": "warning", "summary": "LUS_FLAG_SET of the leader", "count": 1, "detail": ["nomove: ..."]})
        unserved = shown["LUS_LU_NOT_SERVED"]
        self.assertEqual((unserved["severity"], unserved["summary"]), ("error", "2 logical units are not served by their owners"))
        self.assertEqual(unserved["detail"], ["rbd/y is placed on lus.b, but ...", "(lus.b since 2026-11-21T03:00:00Z) rbd/x: its journal is broken"])
        self.assertEqual(shown["LUS_NEW"]["summary"], "1 found by a newer daemon")

    def test_a_report_replaces_a_line_whatever_its_wording(self):
        lines = ("reworded", "rbd/x is placed on lus.b, like this one", "about no LU")
        self.overview["checks"] = [{**check("LUS_LU_NOT_SERVED", *lines), "superseded_by": ["id-x", "id-y", None]}]
        self.troubles["b"] = [{"code": "LUS_LU_QUARANTINED", "lu": "id-x", "name": "rbd/x", "text": "hangs"}, {"code": "LUS_NEW", "text": "news"}]
        self.assertEqual(self.after(10, "a", "b", leads="a")["LUS_LU_NOT_SERVED"]["detail"], list(lines[1:]))

    def test_a_long_list_is_cut(self):
        self.overview["checks"] = [check("LUS_LU_NO_OWNER", *(f"rbd/{n}" for n in range(50)), count=1000)]
        shown = self.after(10, "a", leads="a")["LUS_LU_NO_OWNER"]
        self.assertEqual((shown["count"], len(shown["detail"]), shown["detail"][-1]), (1000, 51, "and 950 more: lus health detail"))

    def test_a_daemon_that_hangs(self):
        self.troubles["b"] = [{"code": "LUS_DAEMON_LOG", "text": "its disk is full"}]
        self.assertEqual(list(self.after(10, "a", "b", leads="a")), ["LUS_DAEMON_LOG"])
        self.assertEqual(list(self.after(15, "a", leads="a")), ["LUS_DAEMON_LOG"], "it may be late")
        self.assertEqual(list(self.after(15, "a", leads="a")), ["LUS_DAEMON_SILENT"])
        self.overview["daemons"][1]["state"] = "down"
        self.overview["checks"] = [check("LUS_DAEMON_DOWN", "lus.b is down since epoch 9")]
        self.assertEqual(list(self.after(5, "a", leads="a")), ["LUS_DAEMON_DOWN"], "said once")

    def test_a_daemon_that_the_manager_has_forgotten_or_never_known(self):
        self.after(10, "a", "b", leads="a")
        self.after(60, "a", leads="a")
        del self.module.services["lus"]["daemons"]["b"]
        self.assertIn("lus.b does not report", self.after(5, "a", leads="a")["LUS_DAEMON_SILENT"]["detail"][0])
        self.overview["daemons"][1]["up_from"] = 12
        self.assertEqual(self.after(25, "a", leads="a"), {}, "a restarted daemon may be late")
        self.assertEqual(list(self.after(5, "a", leads="a")), ["LUS_DAEMON_SILENT"])
        self.module._reported_at = lus.Module()._reported_at
        self.assertEqual(self.after(25, "a", leads="a"), {}, "so may a daemon after a failover of the manager")

    def test_the_later_of_two_leaders_counts(self):
        self.overview["checks"] = [check("LUS_FLAG_SET", "old")]
        self.after(10, "a", "b", leads="a")
        self.overview = {**self.overview, "term": 4, "checks": []}
        self.assertEqual(self.after(5, "b", leads="b"), {}, "though the status of the first one still stands there")

    def test_nobody_leads(self):
        self.overview["checks"] = [check("LUS_FLAG_SET", "nomove: ...")]
        self.after(10, "a", "b", leads="a")
        self.assertEqual(self.after(15, "a", "b"), {}, "the next leader may be about to")
        self.assertEqual(list(self.after(5, "a", "b")), ["LUS_NO_LEADER"])
        self.assertEqual(list(self.after(5, "a", "b", leads="b")), ["LUS_FLAG_SET"])

    def test_all_are_gone(self):
        self.after(10, "a", "b", leads="a")
        self.module.services.clear()
        self.assertEqual(self.after(15), {})
        # The next manager has only what is stored.
        store, self.module = self.module.store, lus.Module()
        self.module.store = store
        self.assertEqual(self.after(15), {})
        shown = self.after(5)
        self.assertEqual((list(shown), shown["LUS_DAEMON_DOWN"]["summary"]), (["LUS_DAEMON_DOWN"], "2 daemons are down"))
        self.assertEqual(shown["LUS_DAEMON_DOWN"]["severity"], "error")
        self.module.pools.clear()
        self.assertEqual(self.after(5), {}, "LUS was removed")

    def test_the_last_daemon_is_removed_for_good(self):
        self.after(10, "a", leads="a")
        self.assertEqual(self.module.forget()[0], -errno.EBUSY, "the next look would know it again")
        self.module.services.clear()
        self.assertIn("ceph lus forget", self.after(25)["LUS_DAEMON_DOWN"]["detail"][0])
        self.assertEqual(self.module.forget()[0], 0)
        self.assertEqual(self.after(100), {})
        self.assertEqual(self.module.forget()[0], 0, "once more does no harm")
        self.after(10, "c", leads="c")
        self.module.services.clear()
        self.assertEqual(list(self.after(25)), ["LUS_DAEMON_DOWN"], "who comes later is missed")

    def test_a_clock_that_is_off(self):
        self.assertEqual(self.after(10, "a", leads="a", ahead=-15), {}, "a report takes its time")
        shown = self.after(10, "a", leads="a", ahead=90)
        self.assertEqual(shown["LUS_DAEMON_CLOCK"]["detail"], ["the clock of lus.a is 90 s ahead of the manager's"])

    def test_containers_of_cephadm(self):
        self.module.services["container"] = {"daemons": {"other.gw1": {"metadata": {}}}}
        self.assertEqual(self.after(10, "a", "b", leads="a", kind="container"), {})
        self.assertEqual([report.id for report in self.module._last[0]], ["a", "b"])

    def test_nonsense_does_no_harm(self):
        self.after(10, "a", leads="a")
        self.module.statuses["lus", "a"] = {"troubles": "[1]", "overview": "{", "clock": "x"}
        self.assertEqual(self.module._poll()[1], {})

    def test_every_code_has_its_texts(self):
        self.assertIn("LUS_DAEMON_DOWN", checks.CODES)
        self.assertEqual(checks.summary("LUS_DAEMON_DOWN", 2), "2 daemons are down")


if __name__ == "__main__":
    unittest.main()
