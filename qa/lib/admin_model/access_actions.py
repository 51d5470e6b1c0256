"""Commands on targets, hosts, groups and LUNs, through `lus` and the REST API."""

import secrets

import qa
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.disk_actions import is_unit
from admin_model.model import Disk, Group, Host, Target
from admin_model.verify import check_login
from admin_model.world import CONFIRMED, REALLY, World
from initiator import CHAP_NAME

GROUP = "group"
# Reserved for documentation (RFC 5737), so no daemon has a portal there.
OTHER_NETWORK = "192.0.2.0/24"


def _target(world: World, choices: Choices) -> Target:
    return choices.one("target", world.model.iscsi_targets())


def _other_host(world: World, choices: Choices, target: Target) -> str:
    """Any host but the writer, which stays logged in."""
    return choices.one("host", [name for name in target.hosts if (target.iqn, name) != (world.main_target, world.main_host)])


def _members(target: Target) -> list[str]:
    return [name for name, host in target.hosts.items() if host.group]


def _is_stable(world: World, disk: Disk) -> bool:
    return is_unit(disk) and not any(operation.disk is disk and operation.is_destructive for operation in world.unfinished)


@action("access", 1.5, overlaps=True)
def create_or_remove_target(world: World, choices: Choices) -> None:
    iqn, by_rest = world.other_target, choices.chance("rest", 0.4)
    target = world.model.targets.get(iqn)
    if target is None:
        world.must("PUT target" if by_rest else "lus target create", iqn)
        world.model.targets[iqn] = Target(iqn)
    elif by_rest and choices.chance("gateway", 0.5):
        world.must(choices.one("method", ("PUT gateway", "DELETE gateway")), iqn, "lus.cluster")
    elif (world.run("DELETE target", iqn, CONFIRMED) if by_rest else world.must("lus target rm", iqn, REALLY)).ok:
        del world.model.targets[iqn]


@action("access", 5, overlaps=True)
def add_host(world: World, choices: Choices) -> None:
    target = _target(world, choices)
    name = choices.one("host", [name for name in world.other_hosts if name not in target.hosts])
    # The host is refused if it knows another disk under a number that all hosts have.
    if world.run("PUT client" if choices.chance("rest", 0.4) else "lus host add", target.iqn, name, must=not target.disks).ok:
        target.hosts[name] = Host()


@action("access", 1, overlaps=True)
def remove_host(world: World, choices: Choices) -> None:
    target = _target(world, choices)
    name = _other_host(world, choices, target)
    if (world.run("DELETE client", target.iqn, name, CONFIRMED) if choices.chance("rest", 0.4) else world.must("lus host rm", target.iqn, name, REALLY)).ok:
        del target.hosts[name]
        check_login(world, target, name)


@action("access", 2, overlaps=True)
def rename_host(world: World, choices: Choices) -> None:
    target = _target(world, choices)
    old = _other_host(world, choices, target)
    new = choices.one("new name", [name for name in world.other_hosts if name not in target.hosts])
    # The new name is refused if it knows another disk under one of the host's numbers.
    result = world.run("lus host rename", target.iqn, old, new, must=not target.view(old))
    # That refusal comes first, so this confirmation covers only the old name's loss.
    if "is connected to" in result.output and not result.ok:
        result = world.must("lus host rename", target.iqn, old, new, REALLY)
    if result.ok:
        target.hosts[new] = target.hosts.pop(old)
        check_login(world, target, old)
        check_login(world, target, new)


@action("access", 2)
def reboot_host(world: World, choices: Choices) -> None:
    """The host forgets its disks, so their numbers can be used again."""
    target = _target(world, choices)
    name = choices.one("host", target.hosts)
    world.unmount_all()
    world.note(f"{name} logs out of {target.iqn}")
    world.initiators[target.iqn, name].log_out()
    if choices.chance("forget", 0.4):
        world.run("lus host forget", target.iqn, name, REALLY)


@action("access", 9, overlaps=True)
def map_disk(world: World, choices: Choices) -> None:
    target, disk = _target(world, choices), world.disk(choices, lambda disk: _is_stable(world, disk))
    scope = choices.one("scope", target.scopes())
    hosts = list(target.hosts) if scope in ("all", "reserve") else _members(target) if scope == GROUP else [scope]
    mapping = target.scopes()[scope]
    # The model does not say how two mappings of one disk for one host are merged.
    others = target.mappings() if scope == "all" else [target.disks, mapping, *(target.view(name) for name in hosts)]
    if world.model.is_namespace(disk) or any(disk.key in other for other in others):
        raise NotApplicable
    read_only, number = choices.chance("read-only", 0.25), choices.one("number", (None, 0, 1, 2), lambda number: 4 if number is None else 1)
    if scope == "reserve":
        read_only, result = False, world.run("PUT targetlun", target.iqn, f"disk={disk.name}", *([] if number is None else [f"lun_id={number}"]))
    elif scope != "all" and choices.chance("rest", 0.3):
        request = ("PUT hostgroup", target.iqn, scope, f"disks={disk.name}") if scope == GROUP else ("PUT clientlun", target.iqn, scope, f"disk={disk.name}")
        read_only, result = False, world.run(*request)
    else:
        options = [] if scope == "all" else ["--group" if scope == GROUP else "--host", scope]
        options += (["--read-only"] if read_only else []) + ([] if number is None else ["--lun", str(number)])
        result = world.run("lus lun map", target.iqn, disk.name, *options, must=number is None)
    if result.ok:
        mapping[disk.key] = read_only


@action("access", 4, overlaps=True)
def unmap_disk(world: World, choices: Choices) -> None:
    target = _target(world, choices)
    scopes = target.scopes()
    scope = choices.one("scope", [scope for scope, mapping in scopes.items() if mapping], lambda scope: 0.4 if scope == world.main_host else 1)
    disk = world.disk(choices, lambda disk: disk.key in scopes[scope] and _is_stable(world, disk))
    world.writer.unmount(disk)
    if scope == "reserve":
        is_used = any(disk.key in mapping for name, mapping in scopes.items() if name != scope)
        qa.require(world.run("DELETE targetlun", target.iqn, f"disk={disk.name}", CONFIRMED).ok != is_used, "only a disk that nobody has may leave its target")
        if is_used:
            return
    elif scope in target.hosts and choices.chance("rest", 0.3):
        world.must("DELETE clientlun", target.iqn, scope, f"disk={disk.name}", CONFIRMED)
    else:
        world.must("lus lun unmap", target.iqn, disk.name, *([] if scope == "all" else ["--group" if scope == GROUP else "--host", scope]))
    del scopes[scope][disk.key]


@action("access", 3, overlaps=True)
def join_or_leave_group(world: World, choices: Choices) -> None:
    target = _target(world, choices)
    name, by_rest = _other_host(world, choices, target), choices.chance("rest", 0.4)
    host, group = target.hosts[name], target.groups.get(GROUP, Group())
    if host.group is None:
        if host.disks.keys() & group.disks.keys():
            raise NotApplicable
        if (world.run("PUT hostgroup", target.iqn, GROUP, f"members={name}") if by_rest else world.run("lus host group add", target.iqn, GROUP, name)).ok:
            host.group, target.groups[GROUP] = GROUP, group
    elif by_rest:
        # As with ceph-iscsi, the host keeps the group's disks.
        if world.run("PUT hostgroup", target.iqn, GROUP, f"members={name}", "action=remove", CONFIRMED).ok:
            host.group, host.disks = None, {**host.disks, **group.disks}
    elif world.run("lus host group rm", target.iqn, GROUP, name, REALLY).ok:
        host.group = None


@action("access", 1, overlaps=True)
def remove_group(world: World, choices: Choices) -> None:
    target = _target(world, choices)
    if GROUP not in target.groups:
        raise NotApplicable
    by_rest = choices.chance("rest", 0.5)
    if (world.run("DELETE hostgroup", target.iqn, GROUP, CONFIRMED) if by_rest else world.must("lus host group rm", target.iqn, GROUP, REALLY)).ok:
        group = target.groups.pop(GROUP)
        for host in (target.hosts[name] for name in _members(target)):
            host.group, host.disks = None, {**host.disks, **(group.disks if by_rest else {})}


@action("access", 1.5, overlaps=True)
def restrict_portals(world: World, choices: Choices) -> None:
    target = _target(world, choices)
    name, own = _other_host(world, choices, target), sorted({portal.rpartition(":")[0] for portal in world.site.portals})
    networks = {"off": ["--off"], "own": own, "other": [OTHER_NETWORK]}
    kind = choices.one("networks", networks)
    verb, subject = ("lus host group portals", GROUP) if target.hosts[name].group and choices.chance("group", 0.5) else ("lus host portals", name)
    result = world.run(verb, target.iqn, subject, *networks[kind], must=kind != "other")
    qa.require(kind != "other" or not result.ok, f"{verb} accepted a network without a portal")
    check_login(world, target, name)


@action("access", 1.5, overlaps=True)
def restrict_addresses(world: World, choices: Choices) -> None:
    """A host is locked out while its rule excludes it, whatever its target allows. The other hosts keep their sessions."""
    target = _target(world, choices)
    name = _other_host(world, choices, target)
    world.must("lus target allow", target.iqn, *choices.one("rule", (["--off"], ["0.0.0.0/0", "::/0"])))
    world.must("lus host allow", target.iqn, name, OTHER_NETWORK, REALLY)
    initiator = world.initiators[target.iqn, name]
    qa.await_true(f"{initiator} is locked out", lambda: not initiator.is_logged_in() and not initiator.may_log_in(target.secret_of(name)), 30)
    world.must("lus host allow", target.iqn, name, "--off")


def new_secret() -> str:
    """The cluster remembers the withdrawn secrets of earlier episodes, so a secret cannot depend on the seed."""
    return secrets.token_hex(8)


def secret_options(world: World, secret: str) -> tuple[object, ...]:
    path = world.site.folder / "secret"
    path.write_text(f"{secret}\n")
    return ("--chap-name", CHAP_NAME, "-i", path)


@action("access", 2, overlaps=True)
def change_secret(world: World, choices: Choices) -> None:
    target = _target(world, choices)
    name = _other_host(world, choices, target)
    of_target = target.iqn != world.main_target and choices.chance("of the target", 0.5)
    owner: Target | Host = target if of_target else target.hosts[name]
    names = (target.iqn,) if of_target else (target.iqn, name)
    secret = None if owner.secret and choices.chance("remove", 0.6) else new_secret()
    if choices.chance("rest", 0.4):
        world.must("PUT targetauth" if of_target else "PUT clientauth", *names, f"username={CHAP_NAME if secret else ''}", f"password={secret or ''}")
    elif secret:
        world.must("lus target auth set" if of_target else "lus host auth set", *names, *secret_options(world, secret))
    else:
        world.must("lus target auth rm" if of_target else "lus host auth rm", *names)
    owner.secret = secret
    check_login(world, target, name)
