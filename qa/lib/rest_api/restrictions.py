"""Restrictions that were set with `lus` stop the edits of the Ceph Dashboard, and outlive the detaches of Cinder. Part of qa/checks/api."""

import clusters
import qa
from initiator import DATA_PROTECT, Initiator, IoError
from qemu_host import Host
from rest_api import cinder_driver, rest
from rest_api.dashboard import Dashboard

OLD, NEW = f"{qa.IQN}:restricted", f"{qa.IQN}:renamed"
READER, WRITER = f"{qa.IQN}:reader", f"{qa.IQN}:writer"
RENAMED_READER = f"{qa.IQN}:renamed-reader"
DISK = "rbd/restricted"
# No host logs in from this address.
ELSEWHERE = "127.9.9.9"
REALLY = "--yes-i-really-mean-it"


def _await_logouts(api: rest.Api, target: str) -> None:
    qa.await_true("the hosts are logged out", lambda: api.ask("GET", f"/targetinfo/{target}")[1]["num_sessions"] == 0, 60, pause=0.3)


def _only_the_writer_writes(cluster: clusters.Cluster, target: str, lun: int) -> None:
    Host(cluster, WRITER).uses(target, lun)
    reader = Initiator(cluster.portals, target, READER)
    try:
        reader.write(lun, 512, 0, reader.read(lun, 512, 0, 512))
    except IoError as error:
        qa.require(error.key == DATA_PROTECT, str(error))
    else:
        raise qa.Failed(f"the read-only host writes to LUN {lun} of {target}")
    finally:
        reader.log_out()


def check_dashboard(cluster: clusters.Cluster, api: rest.Api, board: Dashboard) -> None:
    def edit(name: str, lun: int, reader: str) -> None:
        _await_logouts(api, OLD)
        shown = board.ask("GET", f"api/iscsi/target/{OLD}")
        form = {key: shown[key] for key in ("target_controls", "acl_enabled", "auth", "portals", "disks", "clients", "groups")}
        form["disks"][0]["lun"], form["clients"][0]["client_iqn"] = lun, reader
        board.ask("PUT", f"api/iscsi/target/{OLD}", {"new_target_iqn": name, **form})

    cluster.lus("target", "create", OLD)
    cluster.lus("lu", "create", DISK, "16M")
    for host, options in ((READER, ["--read-only"]), (WRITER, [])):
        cluster.lus("host", "add", OLD, host)
        cluster.lus("lun", "map", OLD, DISK, "--lun", "1", "--host", host, *options)
    before = cluster.lus_json("export")
    for change in ((OLD, 2, READER), (NEW, 1, READER), (OLD, 1, RENAMED_READER)):
        logged = len(api.log.read_text())
        try:
            edit(*change)
        except qa.Failed as failure:
            # The Dashboard turns the refusal into a server error without its reason.
            qa.require("the read-only mode" in api.log.read_text()[logged:], str(failure))
        else:
            raise qa.Failed(f"the Dashboard's edit {change} of a restricted target succeeds")
        qa.require(cluster.lus_json("export") == before, f"the refused edit {change} is half done")
    _only_the_writer_writes(cluster, OLD, 1)
    cluster.lus("lun", "map", OLD, DISK, "--host", READER, "--replace")
    edit(NEW, 2, RENAMED_READER)
    for host in (RENAMED_READER, WRITER):
        Host(cluster, host).uses(NEW, 2)
    cluster.lus("target", "rm", NEW, REALLY)
    cluster.lus("lu", "rm", DISK, REALLY)
    qa.say("the Dashboard changes a LUN and renames a host and its target, but none of these while the target has a restriction")


def check_full_pool(cluster: clusters.Cluster, api: rest.Api) -> None:
    def set_full(is_full: bool) -> None:
        qa.run(["ceph", "osd", "pool", "set-quota", ".lus", "max_objects", str(int(is_full))], env=cluster.env)

        def is_flagged() -> bool:
            return any("full" in pool["flags_names"].split(",") for pool in cluster.ceph("osd", "dump")["pools"])

        qa.await_true("the quota has taken effect", lambda: is_flagged() == is_full, 120, pause=1)

    cluster.lus("lu", "create", DISK, "16M")
    cluster.lus("lu", "limit", DISK, "--iops", "100")
    cluster.lus("target", "create", OLD)
    cluster.lus("host", "add", OLD, WRITER)
    cluster.lus("host", "auth", "set", OLD, WRITER)
    set_full(True)
    status, reply = api.ask("DELETE", f"/client/{OLD}/{WRITER}")
    qa.require(status == 200 and not cluster.lus_json("host", "ls", OLD), f"the host keeps its access: {reply}")
    status, reply = api.ask("DELETE", f"/disk/{DISK}", preserve_image="false")
    qa.require(status == 200 and DISK not in cluster.lus("lu", "ls").stdout, f"the deleted disk stays in the map: {reply}")
    set_full(False)
    status, reply = api.ask("PUT", f"/client/{OLD}/{WRITER}")
    qa.require(status == 200 and WRITER in cluster.lus("host", "auth", "ls", OLD).stdout, f"the host returns without a secret: {reply}")
    cluster.lus("target", "rm", OLD, REALLY)
    qa.say("while .lus is full, a restricted disk can be deleted, and a removed host keeps its need for a secret")


def check_cinder(cluster: clusters.Cluster, api: rest.Api) -> None:
    """The volume's image must exist."""
    driver, target, node = cinder_driver.Driver(cluster, api), cinder_driver.TARGET, cinder_driver.HOSTS[0]
    cluster.lus("target", "create", target)
    driver("initialize_connection", node)
    cluster.lus("host", "allow", target, node, ELSEWHERE)
    driver("terminate_connection", node)
    qa.require(not cluster.lus_json("host", "ls", target), "Cinder has not removed the node")
    given = driver("initialize_connection", node)["data"]
    host = Host(cluster, node, given["auth_username"], given["auth_password"])
    host.has_not(target, given["target_lun"])
    cluster.lus("host", "allow", target, node, "--off")
    host.uses(target, given["target_lun"])
    _await_logouts(api, target)
    driver("terminate_connection", node)
    cluster.lus("target", "rm", target)
    qa.say("Cinder's driver: a compute node keeps its address rule after its last detach")
