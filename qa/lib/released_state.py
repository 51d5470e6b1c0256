"""The names and commands that qa/released/save and qa/checks/released share."""

import json

import clusters
import qa

# A host with a secret of its own, and one that uses the target's secret if there is one.
HOST, OTHER = "iqn.1993-08.org.debian:01:abc", "iqn.1991-05.com.microsoft:win1"
SECRET = "goldensecret12345"
SUBSYSTEM = "nqn.2026-11.io.lus:bar"
# The command that printed each file in `answers`.
ANSWERS = {
    **{name: name.replace("-", " ") for name in ("daemon-ls", "daemon-tree", "health-detail", "lu-ls", "quorum-status", "target-ls", "upgrade-status")},
    "events": "events 100",
    "status": "status",
    "host-ls": "host ls --all",
    "host-group-ls": "host group ls {gold}",
    "lu-info": "lu info rbd/a",
    "lu-snap-ls": "lu snap ls rbd/a",
    "lun-ls": "lun ls {gold}",
    "top": "top --once",
    **{name: name.replace("-", " ") for name in ("lu-group-ls", "lu-op-ls", "lu-schedule-ls", "lu-snap-holds", "location-ls", "portal-ls")},
    "host-tls-ls": f"host tls ls {SUBSYSTEM}",
    "lu-group-snap-ls": "lu group snap ls db",
    "apply": "apply --dry-run -i {folder}/spec.yaml",
    "native-status": "native status",
    "restriction-ls": "restriction ls",
}


def answer(cluster: clusters.Cluster, words: list[str]) -> object:
    """The JSON output of a command of `lus`, or of lus.a's admin socket."""
    if words[0] == "native":
        return json.loads(qa.run(["ceph", "daemon", cluster.dir / "run" / "ceph-client.lus.a.asok", *words], env=cluster.env).stdout)
    return cluster.lus_json(*words)
