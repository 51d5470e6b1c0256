"""Removes and adds in separate commands and requests. No host may gain or lose access on the way."""

import json

import qa
from admin_model.action import action
from admin_model.choice import Choices
from admin_model.verify import SETTLE_S
from admin_model.world import CONFIRMED, REALLY, World
from initiator import DATA_PROTECT, Initiator, IoError

# No host logs in from this address.
ELSEWHERE = "127.9.9.9"
# The access that each host must have, by the end of its name.
EXPECTED = {"free": "write", "reader": "read", "member": "read", "remote": "none", "keyed": "none"}
HOSTS = {role: f"{qa.IQN}:returning-{role}" for role in EXPECTED}
NEWCOMER = f"{qa.IQN}:newcomer"


def _access(world: World, target: str, host: str) -> str:
    """Tries to log in without a secret, to read and to write."""
    initiator = Initiator(world.site.portals, target, host)
    try:
        if not initiator.may_log_in(None) or not (luns := initiator.scan()):
            return "none"
        initiator.write(min(luns), 512, 0, initiator.read(min(luns), 512, 0, 512))
        return "write"
    except IoError as error:
        return "read" if error.key == DATA_PROTECT else str(error)
    finally:
        initiator.log_out()


def _await_access(world: World, target: str, host: str, expected: str) -> None:
    qa.await_true(f"{host} has the access '{expected}'", lambda: _access(world, target, host) == expected, SETTLE_S, pause=0.5)


def _check(world: World, target: str) -> None:
    # The unrestricted host shows that the daemons have the target.
    for role, host in HOSTS.items():
        _await_access(world, target, host, EXPECTED[role])


def _add(world: World, target: str, disk: str, *fields: str) -> None:
    world.must("PUT target", target)
    world.must("PUT disk", disk, "mode=create", *fields)
    world.must("PUT targetlun", target, f"disk={disk}")
    for role, host in reversed(HOSTS.items()):
        world.must("PUT client", target, host)
        if role == "member":
            world.must("PUT hostgroup", target, "group", f"members={host}", f"disks={disk}")
        else:
            world.must("PUT clientlun", target, host, f"disk={disk}")


def _add_with_lus(world: World, target: str, disk: str) -> None:
    world.must("lus target create", target)
    world.must("lus lu add", disk)
    world.must("lus host add", target, *HOSTS.values())
    world.must("lus host group add", target, "group", HOSTS["member"])
    for role, host in HOSTS.items():
        world.must("lus lun map", target, disk, *(("--group", "group") if role == "member" else ("--host", host)))


def _apply_is_refused(world: World, target: str, disk: str) -> None:
    path, hosts = world.site.folder / "returning.json", [{"name": host, "luns": [disk]} for host in HOSTS.values()]
    path.write_text(json.dumps({"disks": [disk], "targets": [{"name": target, "hosts": hosts}]}))
    result = world.run("lus apply", "-i", path)
    named = {role for role, host in HOSTS.items() if host in result.output}
    qa.require(not result.ok and named == EXPECTED.keys() - {"free"}, f"apply must name exactly the restricted hosts: {result.output}")


def _check_other_target(world: World, target: str, other: str, disk: str) -> None:
    """The restrictions of a removed target do not reach another target that gets its host and its disk."""
    # The daemons may still list the sessions that have just ended.
    world.must("lus target allow", target, ELSEWHERE, REALLY)
    world.must("lus target rm", target, REALLY)
    world.must("PUT target", other)
    for host in (HOSTS["remote"], NEWCOMER):
        world.must("PUT client", other, host)
        world.must("PUT clientlun", other, host, f"disk={disk}")
        _await_access(world, other, host, "write")


@action("access", 1)
def remove_and_add(world: World, choices: Choices) -> None:
    """The target and its disk exist only during this step, so the model need not know them."""
    target, disk = f"{world.other_target}-returning{world.step}", world.new_name(choices, world.site.pools[0])
    other = f"{world.other_target}-other{world.step}"
    world.keeps_restrictions = True
    try:
        _add(world, target, disk, "size=4M")
        world.must("lus lun map", target, disk, "--host", HOSTS["reader"], "--read-only", "--replace")
        world.must("lus lun map", target, disk, "--group", "group", "--read-only", "--replace")
        world.must("lus host allow", target, HOSTS["remote"], ELSEWHERE)
        world.must("lus host auth set", target, HOSTS["keyed"])
        # The setting locks older programs out, so it needs a cluster that the episode controls.
        by_name = set() if world.site.daemons is None else {HOSTS["free"]}
        for host in by_name:
            world.must("lus host register-by-name", target, host, "on")
        _check(world, target)
        for role, host in HOSTS.items():
            if role != "member" and choices.chance(f"unmap {role}", 0.5):
                qa.require(not world.run("DELETE clientlun", target, host, f"disk={disk}").ok, "a restricted target accepts a removal")
                world.must("DELETE clientlun", target, host, f"disk={disk}", CONFIRMED)
            if choices.chance(f"remove {role}", 0.5):
                world.must("lus host rm", target, host, REALLY)
        world.must("lus target rm", target, REALLY)
        if choices.chance("remove the disk", 0.5):
            world.must("DELETE disk", disk, "preserve_image=true")
        else:
            world.must("lus lu rename", disk, disk + "r")
            disk += "r"
        _apply_is_refused(world, target, disk)
        (_add if choices.chance("rest", 0.5) else _add_with_lus)(world, target, disk)
        _check(world, target)
        found = {it["host"] for it in world.site.cluster.lus_json("host", "ls", target) if it.get("register_by_name")}
        qa.require(found == by_name, f"the hosts {found} register by name after their return, expected {by_name}")
        _check_other_target(world, target, other, disk)
        world.site.checked["returning hosts"] += len(HOSTS)
    finally:
        world.keeps_restrictions = False
        for name in (target, other):
            world.run("lus target rm", name, REALLY, "--if-exists")
            world.run("lus restriction rm", "--target", name, "--if-exists")
        world.run("lus lu rm", disk, REALLY, "--if-exists")
