"""Scenarios for the container and its entry point."""

import errno
import time

import qa
from cephadm_lab.gateways import Gateways, eventually, report_pause
from cephadm_lab.lab import Lab
from cephadm_lab.node import OPEN_FILES, Node

KILLS = 6
# libiscsi does not reconnect within this time of its last reconnect, which would dominate the measured pause.
RECONNECT_HOLDOFF_S = 3


def _log(node: Node, container_id: str) -> str:
    return node.run(f"cephadm logs --name container.lus.{node.name} -- CONTAINER_ID_FULL={container_id}")


def inspect(gateways: Gateways) -> None:
    """On the node with the administrator's key, the container has only its own. Its log, admin socket and metrics are available."""
    gateways.ensure_deployed()
    node = gateways.admin
    enter = f"podman exec {gateways.container(node)}"
    users = node.attempt(f"{enter} grep -rhsI -D skip '^.client\\.' /etc/ceph /var/lib/ceph /var/log/ceph /run /mnt").stdout.split()
    qa.require(users == ["[client.lus.gw1]"], f"the container has the keys of {users}")
    qa.require("process lusd" in _log(node, gateways.inspect(node, "Id")), "cephadm logs lacks the daemon's log")
    node.run(f"ceph daemon /var/lib/ceph/{gateways.fsid}/container.lus.gw1/run/ceph-client.lus.gw1.asok help")
    limit = node.run("grep 'open files' /proc/$(pidof lusd)/limits").split()[4]
    qa.require(int(limit) <= OPEN_FILES, f"the daemon may open {limit} files, so the lab does not test a low limit")
    sockets = node.run("ss -Hltn")
    qa.require(all(f":{port} " in sockets for port in gateways.lab.query("ceph orch ls container")[0]["spec"]["ports"]), f"a port is not in use:\n{sockets}")


def _kill_daemon(gateways: Gateways, node: Node) -> None:
    """Kills lusd, and waits for its next instance."""
    before = gateways.up()[node.name]
    node.run("kill -KILL $(pidof lusd)")
    eventually(f"lus.{node.name} is back", lambda: gateways.up().get(node.name, 0) > before)


def kill(gateways: Gateways) -> None:
    """A killed daemon returns in the same container, with the same listener. A crash loop shows in health, and ends the container."""
    gateways.ensure_deployed()
    node = gateways.lab.gw2

    def identity() -> tuple[str, str]:
        return gateways.inspect(node, "Id"), node.run("ss -Hltne src 0.0.0.0:3260 | grep -o 'ino:[0-9]*'")

    before = identity()
    with gateways.writing() as host:
        for number in range(1, KILLS + 1):
            gateways.concentrate(node)
            host.await_progress()
            time.sleep(RECONNECT_HOLDOFF_S)
            host.longest_s = 0
            _kill_daemon(gateways, node)
            report_pause(host, f"kill {number}")
        qa.require(identity() == before, f"the container or its listener has changed from {before} to {identity()}")
        eventually("health shows the crashes", lambda: "LUS_DAEMON_FLAPPING" in gateways.admin.attempt("lus health detail").stdout)
        last = gateways.up()[node.name]
        node.run(f"while [ -e /proc/{gateways.inspect(node, 'State.Pid')} ]; do kill -KILL $(pidof lusd) || true; sleep 0.3; done")
        qa.require("giving up" in _log(node, before[0]), "the log does not show the crash loop")
        eventually("systemd starts a new container", lambda: gateways.inspect(node, "Id") not in ("", before[0]) and gateways.up().get(node.name, 0) > last)


def _rotate(gateways: Gateways, node: Node) -> str:
    key: str = gateways.lab.query(f"ceph auth rotate client.lus.{node.name}")[0]["key"]
    return key


def _mounted_keyring(gateways: Gateways, node: Node) -> str:
    return node.attempt(f"podman exec {gateways.container(node)} cat /etc/ceph/ceph.keyring").stdout


def rotate_keys(gateways: Gateways) -> None:
    """Running daemons take turns to get their new keys. A daemon that crashes before its turn returns with the new key."""
    gateways.ensure_deployed()
    lab, before = gateways.lab, gateways.up()
    with gateways.writing() as host:
        keys = {node: _rotate(gateways, node) for node in lab.nodes}

        def are_back() -> bool:
            up = gateways.up()
            qa.require(up, "both daemons are down")
            return all(up.get(name, 0) > epoch for name, epoch in before.items())

        eventually("both daemons have restarted", are_back)
        report_pause(host, "key rotation")
    for node, key in keys.items():
        qa.require(key in _mounted_keyring(gateways, node), f"{node.name} has its old key")
    lab.gw2.run("kill -STOP $(pidof lusd)")
    key = _rotate(gateways, lab.gw2)
    eventually("cephadm delivers the key", lambda: key in lab.gw2.attempt(f"cat /var/lib/ceph/{gateways.fsid}/config/ceph.client.lus.gw2.keyring").stdout)
    lab.gw2.run("kill -KILL $(pidof lusd)")
    eventually("lus.gw2 is back", lambda: key in _mounted_keyring(gateways, lab.gw2) and "gw2" in gateways.up())
    apply = gateways.apply(image=gateways.running_image())
    lab.gw1.run("ceph orch client-keyring rm client.lus.gw2")
    eventually("a dry run shows the missing keyring", lambda: "gw2: deliver the keyring" in lab.gw1.run(f"{apply} --dry-run"))
    gateways.run(apply, says="delivering the keyring")


def _cut_gw2(lab: Lab) -> None:
    """In a reused lab, gw2 may have the active manager, for which the monitor would wait five minutes."""
    lab.cut_power(lab.gw2)
    if lab.query("ceph mgr stat")["active_name"].startswith("gw2"):
        lab.gw1.run("ceph mgr fail")


def cut_power(gateways: Gateways) -> None:
    """The portal's holder loses power. `apply` refuses to work without it. Its daemon starts at boot."""
    gateways.ensure_deployed()
    lab = gateways.lab
    gateways.concentrate(lab.gw2)
    before, image = gateways.up(), gateways.running_image()
    with gateways.writing() as host:
        host.longest_s = 0
        _cut_gw2(lab)
        try:
            eventually("lus.gw2 is down", lambda: "gw2" not in gateways.up())
            report_pause(host, "power loss")
            gateways.run(gateways.apply(image="localhost/lus:other"), errno.EIO, "host gw2 is offline")
        finally:
            lab.power_on(lab.gw2)
        eventually("lus.gw2 is back", lambda: gateways.up().get("gw2", 0) > before["gw2"])
        gateways.require_image(image)
        gateways.run(f"{gateways.apply(image=image)} --dry-run", says="nothing to do")


def drop_dead_host(gateways: Gateways) -> None:
    """A gateway can leave the service while its host is off. cephadm removes it when the host returns."""
    gateways.ensure_deployed()
    lab, alone = gateways.lab, gateways.apply("gw1", gateways.running_image()) + " --prune"
    _cut_gw2(lab)
    try:
        eventually("lus.gw2 is down", lambda: "gw2" not in gateways.up())
        gateways.run(alone, says="when the node is back")
    finally:
        lab.power_on(lab.gw2)
    gateways.run(alone, says="removing the keyring of client.lus.gw2")
    qa.require(not gateways.inspect(lab.gw2, "Id"), "gw2 still has its container")


def _replace_monitor(gateways: Gateways, old: Node, new: Node) -> None:
    lab = gateways.lab
    lab.gw1.run(f"ceph orch daemon add mon {new.name}:{new.address}")
    eventually("two monitors have a quorum", lambda: len(lab.query("ceph quorum_status")["quorum"]) == 2)

    def knows(node: Node) -> bool:
        own = node.run(f"podman exec {gateways.container(node)} sh -c 'tail -n 1 /run/lusd-*/ceph.conf'")
        return new.address in own and new.address in node.run("cat /etc/ceph/ceph.conf")

    eventually("the hosts and the containers know the new monitor", lambda: all(knows(node) for node in lab.nodes))
    # The answer may be lost with the monitor.
    lab.gw1.attempt(f"ceph orch daemon rm mon.{old.name} --force")
    eventually("the old monitor is gone", lambda: not old.attempt("pidof ceph-mon").stdout)


def move_monitor(gateways: Gateways) -> None:
    """A daemon restarts inside its container after the only monitor has moved to another host."""
    gateways.ensure_deployed()
    lab, before = gateways.lab, gateways.inspect(gateways.admin, "Id")
    _replace_monitor(gateways, lab.gw1, lab.gw2)
    _kill_daemon(gateways, lab.gw1)
    qa.require(gateways.inspect(lab.gw1, "Id") == before, "the container was restarted")
    _replace_monitor(gateways, lab.gw2, lab.gw1)
    # `cephadm shell` reads this file, which cephadm does not update for an unmanaged monitor.
    lab.gw1.run("cp /etc/ceph/ceph.conf /var/lib/ceph/*/mon.gw1/config")
    # The manager keeps the removed monitor's metadata, and would report it as a stray daemon.
    lab.gw1.run("ceph mgr fail")
    eventually("cephadm is back", lambda: "Available: Yes" in lab.gw1.attempt("ceph orch status").stdout)
