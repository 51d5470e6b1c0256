"""Scenarios for `lus orch apply` and `lus orch rm`."""

import contextlib
import errno
import re
import subprocess
from collections.abc import Iterator

import qa
from cephadm_lab import images
from cephadm_lab.gateways import Gateways, eventually, report_pause
from cephadm_lab.node import Node
from manual import user_pages

OLD_LUS = "/lab/old/usr/bin/lus"
AWAIT_PENDING = """until ceph config-key get lus/orch | grep '"pending":{'; do sleep 1; done"""
RESUMES = "continuing an interrupted deployment"


def _manual(heading: str) -> list[str]:
    return [command.text for command in user_pages.commands("doc/cephadm.md") if command.heading == heading]


@contextlib.contextmanager
def _port_in_use(node: Node, port: int) -> Iterator[None]:
    listen = f"import socket, sys; server = socket.create_server(('', {port})); print(flush=True); sys.stdin.read()"
    with subprocess.Popen(node.command(f'python3 -c "{listen}"'), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        qa.require(process.stdout and process.stdout.readline(), f"cannot listen on port {port}")
        yield


def _use_alias(gateways: Gateways) -> None:
    """The manual's alias writes files on the node, and refuses those that would be deleted with its container."""
    (alias,) = re.findall("alias lus='(.*?)'", (qa.ROOT / "doc/cephadm.md").read_text())
    gateways.run(f"cd $(mktemp -d); {alias} map backup map.json; {alias} map backup --keep 2 nightly; test -s map.json; test -s nightly/lus-map-*.json")
    for command in ("map backup --keep 2 /var/backups/lus", "report ../report.tar.gz", "daemon auth gw3 -o /root/gw3.keyring"):
        gateways.run(f"{alias} {command}", errno.EINVAL, "would be deleted")
    gateways.run(f"{alias} map backup /dev/stdout", errno.EINVAL, "not a regular file")
    qa.require("client.lus.gw3" not in gateways.admin.run("ceph auth ls"), "a refused command created a user")
    gateways.run(f"{alias} daemon auth gw1", says="no keyring was written")
    shell = alias.removesuffix(" lus")
    gateways.run(f"{shell} sh -c 'lus map backup /tmp/map.json && test -s /tmp/map.json'")


def deploy(gateways: Gateways) -> None:
    """The manual's commands take a cluster without LUS to two gateways, although the last port of the OSDs' range is taken."""
    lab = gateways.lab
    gateways.erase()
    gateways.run(gateways.apply("gw1 gw3"), errno.ENOENT, "no host 'gw3'")
    gateways.run(f"{gateways.apply()} --dry-run", says="gw2: add a gateway")
    qa.require(".lus" not in lab.query("ceph osd pool ls") and "client.lus" not in lab.gw1.run("ceph auth ls"), "a refusal or a dry run changed the cluster")
    images.pack(lab)
    lab.gw1.run("cd /root/.ssh; [ -f id_ed25519 ] || ssh-keygen -N '' -t ed25519 -f id_ed25519; cp id_ed25519.pub /lab; ssh-keyscan gw2 >known_hosts")
    lab.gw2.run("cat /lab/id_ed25519.pub >>/root/.ssh/authorized_keys")
    # The lab has only two hosts.
    commands = [command.replace(" gw3", "") for command in _manual("Three gateways") if "ssh gw3" not in command]
    qa.require(0 < len(commands) <= 3, f"the manual takes {len(commands)} commands")
    with _port_in_use(lab.gw2, 7300):
        for command in commands:
            gateways.run(f"cd /lab/checkout; {command}")
    image = commands[-1].split()[-1]
    gateways.require_image(image)
    lab.on_all(f"podman tag {image} {gateways.image}")
    gateways.ensure_disk()
    for build in (commands[0], commands[0].replace("localhost/", "")):
        gateways.run(f"cd /lab/checkout; {build}", 1, "choose a new tag")
    # An admin node without a gateway: its container engine lists nothing.
    gateways.run(f"cd /lab/checkout; stub=$(mktemp -d); ln -s /bin/true $stub/podman; PATH=$stub:$PATH {commands[0]}", 1, "choose a new tag")
    _use_alias(gateways)
    (backup,) = _manual("Backups")
    gateways.run(f"rm -rf /root/lus-backups; {backup} </dev/null; test -s /root/lus-backups/lus-map-*.json")
    gateways.run("ls /var/lib/ceph/*/container.lus.*/backups/lus-map-*.json")
    before = gateways.up()
    gateways.run(gateways.apply(image=image))
    qa.require(gateways.up() == before, "a repeated apply restarted a daemon")


def _deploy_old(gateways: Gateways) -> None:
    """Follows the manual of 0.3. The lab may not allow the limit of open files that its specification asks for."""
    images.build_old(gateways.lab, gateways.old_binaries)
    gateways.erase()
    spec = gateways.admin.run(f"{OLD_LUS} init; {OLD_LUS} orch spec gw1 gw2 --image {images.OLD_IMAGE} | grep -v -e --ulimit | tee /lab/old.yaml")
    for line in spec.splitlines():
        if line.startswith("#   "):
            gateways.admin.run(f"PATH=/lab/old/usr/bin:$PATH; {line[1:]}; sleep 2")
    gateways.admin.run("ceph orch apply -i /lab/old.yaml")
    eventually("two daemons of 0.3 are up", lambda: len(gateways.up()) == 2)
    gateways.ensure_disk(OLD_LUS)


@contextlib.contextmanager
def _old_port_taken(gateways: Gateways) -> Iterator[None]:
    """As after a boot in which OSDs took the port that 0.3's specification names."""
    lab, unit = gateways.lab, f"ceph-{gateways.fsid}@container.lus.$(hostname)"
    lab.on_all(f"systemctl stop {unit}")
    with _port_in_use(lab.gw1, 7300), _port_in_use(lab.gw2, 7300):
        lab.on_all(f"systemctl start {unit}")
        eventually("both daemons are back", lambda: len(gateways.up()) == 2 and gateways.io("read 0 512"))
        yield


def upgrade(gateways: Gateways) -> None:
    """`apply` adopts a service of 0.3. A mistyped image restarts only one daemon, and the right one upgrades both."""
    images.build(gateways.lab, gateways.image)
    _deploy_old(gateways)
    with _old_port_taken(gateways), gateways.writing() as host:
        before = [gateways.inspect(node, "Id") for node in gateways.lab.nodes]
        gateways.run(gateways.apply(image="localhost/lus:mistyped"), errno.EIO, f"{images.OLD_IMAGE} was restored")
        gateways.require_image(images.OLD_IMAGE)
        qa.require(any(gateways.inspect(node, "Id") in before for node in gateways.lab.nodes), "the bad image reached both hosts")
        report_pause(host, "bad image")
        gateways.run(f"lus upgrade start; {gateways.apply()}; lus upgrade finish")
        gateways.require_image(gateways.image)
        report_pause(host, "upgrade from 0.3")
    files = gateways.admin.run(f"podman exec {gateways.container(gateways.admin)} ls /etc/ceph")
    qa.require("admin" not in files, f"the adopted container sees {files}")


def interrupt(gateways: Gateways) -> None:
    """An upgrade excludes a second command. It is stopped during one deployment and killed during the next. No daemon restarts twice."""
    gateways.ensure_deployed()
    lab, image = gateways.lab, f"{gateways.running_image()}.1"
    lab.on_all(f"podman tag {gateways.image} {image}")
    apply = gateways.apply(image=image)

    def starts() -> list[int]:
        return [int(count) for count in lab.on_all("journalctl -u 'ceph-*@container.lus.*' | grep -c 'Started ceph-'")]

    before = starts()
    with gateways.writing() as host:
        first = gateways.start(f"{apply} & echo $! >/lab/first.pid; wait $!")
        gateways.follow(first, until="[1/2]")
        second = gateways.start("lus orch rm")
        gateways.follow(second, until="another lus orch command is running")
        lab.gw1.run(f"{AWAIT_PENDING}; kill -STOP $(cat /lab/first.pid)")
        third = gateways.start(f"{apply} & echo $! >/lab/third.pid; wait $!")
        gateways.follow(third, until=RESUMES)
        gateways.follow(third, until="] gw")
        lab.gw1.run("kill -CONT $(cat /lab/first.pid)")
        lab.gw1.run(f"{AWAIT_PENDING}; kill -KILL $(cat /lab/third.pid)")
        gateways.follow(first, until="has taken over")
        gateways.run(apply, says=RESUMES)
        report_pause(host, "interrupted upgrade")
    gateways.require_image(image)
    qa.require(starts() == [count + 1 for count in before], f"the containers' starts went from {before} to {starts()}")


def fail_redeployment(gateways: Gateways) -> None:
    """cephadm cannot write a daemon's files, as on a full disk. `apply` says that a restart is still queued, and continues after the repair."""
    gateways.ensure_deployed()
    lab, old = gateways.lab, gateways.running_image()
    image, obstacle = f"{old}.2", f"/var/lib/ceph/{gateways.fsid}/container.lus.$(hostname)/unit.run.new"
    lab.on_all(f"podman tag {gateways.image} {image}")
    with gateways.writing():
        before = gateways.up()
        lab.on_all(f"mkdir {obstacle}")
        try:
            gateways.run(f"{gateways.apply(image=image)} --timeout 60", errno.EIO, f"with {old} without ok-to-stop")
            qa.require(gateways.up() == before, "a daemon has restarted")
        finally:
            lab.on_all(f"rmdir {obstacle}")
        gateways.run(gateways.apply(image=image), says=RESUMES)
    gateways.require_image(image)


def _require_gone(gateways: Gateways, node: Node) -> None:
    traces = gateways.admin.run("ceph auth ls; ceph orch client-keyring ls; ceph orch ps") + node.run("ls /etc/ceph /var/lib/ceph/*/ /var/lib/ceph/*/config")
    left = [line for line in traces.splitlines() if f"lus.{node.name}" in line]
    left += [daemon["id"] for daemon in gateways.lab.query("lus daemon ls") if daemon["id"] == node.name]
    qa.require(not left, f"left of the gateway on {node.name}: {left}")


def remove_and_add(gateways: Gateways) -> None:
    """A gateway leaves, fails to return while its port is taken, and returns. The other one is never restarted."""
    gateways.ensure_deployed()
    lab, image, before = gateways.lab, gateways.running_image(), gateways.inspect(gateways.admin, "Id")
    with gateways.writing(lab.gw2.address):
        eventually("the session is recorded", lambda: lab.gw1.attempt(f"{gateways.apply('gw1', image)} --dry-run").returncode)
        gateways.run(gateways.apply("gw1", image), errno.EBUSY, "would take the last path")
    gateways.concentrate(lab.gw2)
    with gateways.writing() as host:
        lab.gw1.run("ceph osd pool create spare 1; rbd pool init spare")
        gateways.run(f"{gateways.apply(image=image)} --pool spare/tenant --dry-run", says="add the missing caps to client.lus.gw2")
        qa.require(len(lab.query(f"{gateways.apply(image=image)} --pool spare/tenant --dry-run")["changes"]) == 2, "the JSON lacks the changes of caps")
        gateways.run(gateways.apply("gw1", image), errno.EBUSY, "pass --prune")
        gateways.run(f"{gateways.apply('gw1', image)} --prune --pool spare/tenant", says="add the missing caps to client.lus.gw1")
        _require_gone(gateways, lab.gw2)
        gateways.run(f"{gateways.apply('gw1', 'localhost/lus:other')} --dry-run", says="needs --yes-i-really-mean-it")
        gateways.run(gateways.apply("gw1", "localhost/lus:other"), errno.EBUSY, "no other daemon")
        with _port_in_use(lab.gw2, 3260):
            gateways.run(gateways.apply(image=image), errno.EIO, "already in use")
        gateways.run(gateways.apply(image=image))
        report_pause(host, "removing and adding a gateway")
    gateways.require_image(image)
    qa.require(gateways.inspect(lab.gw1, "Id") == before, "gw1 was restarted")
    caps = lab.query("ceph auth get client.lus.gw2")[0]["caps"]["osd"]
    qa.require("pool=spare" in caps, f"the new gateway lacks a pool of the other one: {caps}")


def install_mgr_module(gateways: Gateways) -> None:
    """`--mgr-module` needs a standby manager, and brings LUS's health checks into `ceph -s`."""
    gateways.ensure_deployed()
    lab, install = gateways.lab, f"{gateways.apply(image=gateways.running_image())} --mgr-module"
    if not lab.query("ceph mgr dump")["standbys"]:
        lab.gw1.run("ceph orch apply mgr 1")
        gateways.run(install, errno.EBUSY, "needs a standby")
        lab.gw1.run("ceph orch apply mgr 2")
        eventually("a standby manager runs", lambda: lab.query("ceph mgr dump")["standbys"])
    with gateways.writing():
        gateways.run(install)
        before = gateways.health()
        lab.gw1.run("lus set nomove")
        eventually("ceph -s shows the flag", lambda: "nomove" in lab.gw1.run("ceph health detail"))
        qa.say(f"ceph -s has added {', '.join(gateways.health() - before)}")
        lab.gw1.run("lus unset nomove")
        gateways.run(f"{install} --dry-run", says="nothing to do")


def remove(gateways: Gateways) -> None:
    """`rm` spares a host that is logged in, and leaves nothing but the map and the disk."""
    gateways.ensure_deployed()
    lab, (command,) = gateways.lab, _manual("Remove the gateways")
    lab.gw1.run("lus --lus-pool other init")
    with gateways.writing():
        gateways.run(f"{command} --lus-pool other", errno.EINVAL, "is not in pool")
        gateways.run(command, errno.EBUSY, "hosts are logged in")
    qa.require(gateways.io("write -P 90 0 4k"), "the disk is not writable")
    gateways.run(command)
    for node in lab.nodes:
        _require_gone(gateways, node)
    gateways.run(command, errno.ENOENT)
    qa.require("lus" not in lab.query("ceph mgr dump")["modules"], "the manager module is still enabled")
    qa.require("rbd/disk" in lab.gw1.run("lus lu ls"), "the map has lost the disk")
    qa.require(lab.gw1.run("head -c 4096 <(rbd export rbd/disk - 2>/dev/null)") == chr(90) * 4096, "the image has lost its data")
