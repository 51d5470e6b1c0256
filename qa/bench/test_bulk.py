"""The figures and verdicts of the bulk rows, without a cluster."""

import pathlib
import sys
import unittest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
from bench import bulk, osd_requests


class BulkTest(unittest.TestCase):
    def test_concurrent_requests_share_a_round_trip(self):
        # Two objects have two requests each. A request spends 1 s on the link, and 1 s in an OSD.
        for arrivals, elapsed_s, wanted in (((1, 3, 5, 7), 8, [1, 0.5, 50, 2, 2]), ((1.5, 1, 1, 3), 4, [2, 1, 37.5, 2, 1])):
            found = osd_requests.figures([osd_requests.Request("data write", arrival, 1) for arrival in arrivals], 2, elapsed_s, 1000)
            self.assertEqual([found[key] for key in ("in_flight", "inside_osds", "osds_idle_percent", "requests", "round_trips")], wanted)

    def test_only_requests_to_images_count(self):
        def kind(name, steps, message="osd_op"):
            description = f"{message}(client.4151.0:9 1.1f 1:f8c3:::{name}:head [{steps}] snapc 4=[4] ondisk+write+known_if_redirected e14)"
            request = osd_requests.parse({"description": description, "initiated_at": "2027-01-05T04:06:21.123456+0000", "duration": 0.1})
            return request and request.kind

        self.assertEqual(kind("rbd_data.10.0000", "stat,set-alloc-hint object_size 4 write_size 4,write 0~4 in=4b,write 4~4 in=4b"), "data stat+write")
        self.assertEqual(kind("rbd_object_map.10", "call rbd.object_map_update in=19b"), "object_map object_map_update")
        self.assertEqual([kind("lus_map", "stat"), kind("rbd_header.10", "watch ping cookie 1"), kind("rbd_data.10.0", "write 0~4", "osd_repop")], [None] * 3)

    def test_only_the_last_release_is_judged(self):
        speeds = {"lusd+old": (100, 200, 50), "lusd+x": (1, 1, 1), "lusd": (90, 100, 60)}
        rounds = {side: [{"mb_per_s": value} for value in values] for side, values in speeds.items()}
        self.assertEqual(bulk.judge({"fill owner": rounds}), [{"goal": "ratio fill owner lusd/lusd+old >= 0.95", "value": 0.9, "met": False}])
        self.assertEqual(bulk.judge({"fill owner": {"lusd+old": rounds["lusd+old"]}}), [])

    def test_all_rows_are_the_default(self):
        self.assertEqual((bulk.choose([]), bulk.choose(["unmap", "unmap"])), (list(bulk.ROWS), ["unmap"]))
        self.assertRaises(ValueError, bulk.choose, ["trim"])
