#!/usr/bin/python3 -Bs
"""Two Linux hosts with dm-multipath share a disk that two daemons serve, as a cluster does, and shut each other out by persistent reservations.

- `mpathpersist` on the maps, with both types of reservation that let registrants write: register, reserve, refuse, preempt and abort, release, unregister.
- `fence_scsi` and `fence_mpath` of Debian, unmodified: hosts register; one fences the other, which cannot write by any path
  any more, and can read; the disk moves to the other daemon, and that holds; the fenced host comes back.
- What Windows' validation of a cluster's disks asks for, by sg_persist on every path of both hosts: register, reserve, refuse, preempt, release, clear.

Environment: none. Takes root where it runs, and the package fence-agents."""

import pathlib
import re
import shutil
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "lib"))
import fence_agents  # noqa: E402
import guest  # noqa: E402
import linux_host  # noqa: E402
import qa  # noqa: E402

NAME, IMAGE, SIZE = "cluster-hosts", "rbd/qa-cluster-hosts", "16M"
KEYS = ("a1", "b2")
PATHS_SECONDS = 300
MOVED_SECONDS = 60
# What dd says where a reservation keeps it out.
KEPT_OUT = "Invalid exchange"
# sg_persist: a reservation conflict.
CONFLICT = 24
# mpathpersist: the same.
MAP_CONFLICT = 11
# Types of reservations, as it names them.
TYPES = {5: "Write Exclusive, registrants only", 7: "Write Exclusive, all registrants"}


class Host:
    """One of the hosts, and what it calls the disk."""

    def __init__(self, machine, key, folder):
        self.machine, self.key = machine, key
        self.agents = fence_agents.FenceAgents(machine.folder, folder)
        self.linux = linux_host.LinuxHost(machine, qa.say)
        self.paths = []
        self.map = ""

    def attach(self, iqn, portals, owner):
        self.linux.install()
        settings = f"defaults {{\n\treservation_key 0x{self.key}\n}}\n"
        self.machine.run(["bash", "-c", "cat >/etc/multipath/conf.d/cluster.conf && multipathd reconfigure"], settings.encode(), guest.COMMAND_SECONDS)
        self.linux.login(iqn, portals[0])
        self.linux.wait_for_paths(lambda: {0: [owner]}, portals, PATHS_SECONDS)
        paths, name = [path.device for path in self.linux.paths()], self.linux.maps[0]
        self.paths, self.map = [f"/dev/{path}" for path in paths], f"/dev/mapper/{name}"
        self.agents.know(name, self.machine.do(f"basename $(readlink -f {self.map})").strip(), paths)

    def agent(self, agent, action, host):
        """What a fence agent of this host does about one of them."""
        return self.agents.run(agent, action, host.key, self.linux.maps[0])

    def writes(self, device):
        """Whether it may write; that it may read is required."""
        said = self.machine.do(
            f"dd if={device} of=/dev/null bs=4k count=1 iflag=direct status=none;"
            f" dd if=/dev/zero of={device} bs=4k count=1 oflag=direct status=none 2>&1 || true"
        )
        qa.require(not said or KEPT_OUT in said, f"a write to {device} ended with: {said}")
        return not said


def check_writes(hosts, expected, when):
    """Which hosts may write, by each path and by the map."""
    for host, may in zip(hosts, expected, strict=True):
        for device in (*host.paths, host.map):
            if host.writes(device) != may:
                state = host.machine.do(f"for what in full-status reservation; do sg_persist --no-inquiry --in --read-$what {host.paths[0]}; done")
                raise qa.Failed(f"{when} host {host.key} {'cannot' if may else 'can'} write to {device}: {state}")


def server(cluster):
    """Who serves the disk; none while nobody does."""
    (unit,) = [unit for unit in cluster.lus_json("lu", "ls") if unit["name"] == IMAGE]
    return unit["owner"] if unit["state"] == "serving" else None


def move(cluster):
    """The disk goes to the other daemon."""
    owner = server(cluster)
    (other,) = {daemon["id"] for daemon in cluster.lus_json("daemon", "ls")} - {owner}
    cluster.lus("lu", "move", IMAGE, other)
    qa.await_true(f"lus.{other} serves the disk", lambda: server(cluster) == other, MOVED_SECONDS, 1)


def fence(cluster, agent, hosts):
    """One host fences the other by this agent."""
    own, other = hosts
    for host in hosts:
        qa.require(host.agent(agent, "on", host) == 0, f"{agent} does not unfence host {host.key}")
    check_writes(hosts, (True, True), f"with both registered by {agent}")
    qa.require(own.agent(agent, "off", other) == 0, f"{agent} does not fence host {other.key}")
    status = [own.agent(agent, "status", host) for host in hosts]
    qa.require(status == [0, fence_agents.OFF], f"{agent} says that the hosts have the states {status}")
    check_writes(hosts, (True, False), f"fenced by {agent},")
    move(cluster)
    check_writes(hosts, (True, False), f"fenced by {agent}, with the disk at the other daemon,")
    qa.require(other.agent(agent, "on", other) == 0, f"{agent} does not unfence host {other.key}")
    check_writes(hosts, (True, True), f"unfenced by {agent},")
    qa.say(f"{agent}: a host that is fenced writes by no path, before and after the disk has moved, and comes back")


def by_maps(hosts: list[Host], kind: int) -> None:
    """mpathpersist, which chooses the paths itself, with this type of reservation."""
    own, other = hosts

    def out(host: Host, words: str, status: int = 0) -> None:
        host.machine.do(f"mpathpersist --out {words} {host.map}", status=status)

    def require_state(registered: list[Host], is_reserved: bool) -> None:
        said = own.machine.do(f"for what in keys reservation; do mpathpersist --in --read-$what {own.map}; done")
        keys = sorted(re.findall(r"^\s*0x(\w+)\s*$", said, re.M))
        wanted = [host.key for host in registered for _ in host.paths]
        qa.require(keys == wanted and (TYPES[kind] in said) == is_reserved, f"the keys are to be {wanted}, {'' if is_reserved else 'not '}reserved:\n{said}")

    for host in hosts:
        out(host, f"--register --param-sark=0x{host.key}")
    out(own, f"--reserve --prout-type={kind} --param-rk=0x{own.key}")
    require_state(hosts, True)
    out(other, f"--preempt-abort --prout-type={kind} --param-rk=0x{other.key} --param-sark=0x{own.key}")
    require_state([other], True)
    check_writes(hosts, (False, True), f"preempted by mpathpersist, with type {kind},")
    out(own, f"--reserve --prout-type={kind} --param-rk=0x{own.key}", MAP_CONFLICT)
    out(own, f"--register-ignore --param-sark=0x{own.key}")
    check_writes([own], (True,), f"registered again by mpathpersist, with type {kind},")
    out(other, f"--release --prout-type={kind} --param-rk=0x{other.key}")
    require_state(hosts, False)
    for host in hosts:
        out(host, f"--register --param-rk=0x{host.key} --param-sark=0")
    require_state([], False)
    qa.say(f"mpathpersist, type {kind}: a host is registered on every path, shut out of every path, and comes back")


def persist(host, words, status=0, paths=None):
    """sg_persist on each path; all must end with this status."""
    for path in host.paths if paths is None else paths:
        # What others did is told first, once for each path.
        code, said, _ = host.machine.status(f"sg_turs -n 3 {path} >/dev/null 2>&1 || true; sg_persist --no-inquiry {words} {path}")
        qa.require(code == status, f"host {host.key}: sg_persist {words} {path} ended with {code}, not {status}\n{said}")
        yield said


def each(host, words, status=0, paths=None):
    return list(persist(host, words, status, paths))


def validate(hosts):
    """The steps of Windows' validation: SCSI-3 persistent reservations, of the type that only registrants write."""
    own, other = hosts
    register = "--out --register-ignore --param-sark=0x{}"
    reserve = "--out --reserve --prout-type=5 --param-rk=0x{}"
    each(own, register.format(own.key))
    each(own, "--out --clear --param-rk=0x" + own.key, paths=own.paths[:1])
    each(own, reserve.format(own.key), CONFLICT)
    for host in hosts:
        each(host, register.format(host.key))
    for said in each(other, "--in --read-keys"):
        qa.require(said.count(f"0x{own.key}") == said.count(f"0x{other.key}") == len(own.paths), f"the keys are {said}")
    each(own, reserve.format(own.key), paths=own.paths[:1])
    # The path that reserved is the holder, and no other, of whichever host.
    each(own, reserve.format(own.key), CONFLICT, paths=own.paths[1:])
    each(other, reserve.format(other.key), CONFLICT)
    check_writes(hosts, (True, True), "with both registered")
    each(other, register.format(0))
    check_writes(hosts, (True, False), "with one registered")
    each(other, "--out --release --prout-type=5 --param-rk=0x" + other.key, CONFLICT)
    each(other, register.format(other.key))
    each(other, f"--out --preempt --prout-type=5 --param-rk=0x{other.key} --param-sark=0x{own.key}", paths=other.paths[:1])
    for said in each(own, "--in --read-reservation"):
        qa.require(f"Key=0x{other.key}" in said and "Write Exclusive, registrants only" in said, f"the reservation is {said}")
    check_writes(hosts, (False, True), "after one has preempted the other")
    each(own, register.format(own.key))
    each(own, reserve.format(own.key), CONFLICT)
    each(other, "--out --release --prout-type=5 --param-rk=0x" + other.key, paths=other.paths[:1])
    each(own, reserve.format(own.key), paths=own.paths[1:])
    each(own, "--out --clear --param-rk=0x" + own.key, paths=own.paths[1:])
    for said in each(other, "--in --read-keys"):
        qa.require("0x" not in said.partition("generation")[2].partition("\n")[2], f"after CLEAR there are keys: {said}")
    check_writes(hosts, (True, True), "after CLEAR")
    qa.say("register, reserve, refuse, preempt, release and clear, by every path of both hosts")


def main():
    if not shutil.which("fence_scsi"):
        raise qa.Skipped("fence_scsi is missing; run: apt-get install fence-agents")
    cluster = qa.Cluster.given()
    portals = cluster.portals
    folder = pathlib.Path(tempfile.mkdtemp(prefix="agents."))
    initiators = [f"{guest.INITIATOR}-{key}" for key in KEYS]
    with cluster.target(NAME) as target, guest.initiator(multipath=True, name=initiators[0]) as one, guest.initiator(multipath=True, name=initiators[1]) as two:
        target.create(IMAGE, SIZE)
        owner = qa.await_true("somebody serves the disk", lambda: server(cluster), MOVED_SECONDS, 1)
        (owned,) = [daemon["portals"][0] for daemon in cluster.lus_json("daemon", "ls") if daemon["id"] == owner]
        hosts = [Host(machine, key, folder / key) for machine, key in zip((one, two), KEYS, strict=True)]
        for host in hosts:
            host.attach(target.iqn, portals, owned)
        for kind in TYPES:
            by_maps(hosts, kind)
        for agent in ("fence_scsi", "fence_mpath"):
            fence(cluster, agent, hosts)
        validate(hosts)
        for host in hosts:
            host.linux.logout()
    shutil.rmtree(folder)


qa.run_check(main)
