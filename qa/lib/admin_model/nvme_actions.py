"""Commands on an NVMe subsystem. The other actions then resize, move, remove, back up and restore its disks like any others."""

import qa
from admin_model.access_actions import GROUP
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.cluster_actions import require_whole_cluster
from admin_model.disk_actions import unmap_everywhere
from admin_model.model import Group, Host, State, Target, stamp
from admin_model.world import REALLY, World


def _subsystem(world: World) -> Target:
    if world.subsystem not in world.model.targets:
        raise NotApplicable
    return world.model.targets[world.subsystem]


def _scope_options(scope: str) -> list[str]:
    return [] if scope == "all" else ["--group" if scope == GROUP else "--host", scope]


@action("nvme", 0.5)
def create_or_remove_subsystem(world: World, choices: Choices) -> None:
    """A subsystem opens ports and locks older programs out, so the episode must be the cluster's only user."""
    require_whole_cluster(world)
    if world.model.targets.pop(world.subsystem, None):
        world.must("lus target rm", world.subsystem, REALLY)
        return
    world.must("lus target create", world.subsystem)
    single, member = (host.name for host in world.nvme_hosts)
    for name in (single, member):
        world.must("lus host add", world.subsystem, name)
    world.must("lus host group add", world.subsystem, GROUP, member)
    world.model.targets[world.subsystem] = Target(world.subsystem, hosts={single: Host(), member: Host(group=GROUP)}, groups={GROUP: Group()})


@action("nvme", 1)
def switch_copy(world: World, choices: Choices) -> None:
    target = _subsystem(world)
    target.offers_copy = choices.chance("on", 0.7)
    world.must("lus target copy", target.iqn, "on" if target.offers_copy else "off")


@action("nvme", 4)
def map_namespace(world: World, choices: Choices) -> None:
    """A disk that iSCSI hosts have is refused until it is unmapped there."""
    target = _subsystem(world)
    disk = world.disk(choices, lambda it: it.state is State.SERVED and world.is_idle(it))
    scopes = target.scopes()
    scope = choices.one("scope", ("all", GROUP, world.nvme_hosts[0].name))
    if any(disk.key in other for other in (target.mappings() if scope == "all" else (target.disks, scopes[scope]))):
        raise NotApplicable
    words = [target.iqn, disk.name, *_scope_options(scope)]
    if world.model.is_mapped(disk) and not world.model.is_namespace(disk):
        qa.require(not world.run("lus lun map", *words).ok, f"{disk.name} is mapped by both protocols")
        unmap_everywhere(world, disk)
    read_only, number = choices.chance("read-only", 0.25), choices.one("number", (None, 0, 1, 2), lambda number: 4 if number is None else 1)
    words += (["--read-only"] if read_only else []) + ([] if number is None else ["--lun", str(number)])
    if world.run("lus lun map", *words, must=number is None).ok:
        scopes[scope][disk.key] = read_only


@action("nvme", 1.5)
def unmap_namespace(world: World, choices: Choices) -> None:
    scopes = _subsystem(world).scopes()
    scope = choices.one("scope", [scope for scope, mapping in scopes.items() if mapping])
    # A restore of the map can give mappings to a trashed disk, whose unmap is refused.
    disk = world.disk(choices, lambda it: it.key in scopes[scope] and it.state is not State.TRASHED and world.is_idle(it))
    qa.require(not world.run("lus lun map", world.main_target, disk.name).ok, f"{disk.name} is mapped by both protocols")
    world.must("lus lun unmap", world.subsystem, disk.name, *_scope_options(scope))
    del scopes[scope][disk.key]


@action("nvme", 2)
def write_namespace(world: World, choices: Choices) -> None:
    host = choices.one("host", world.nvme_hosts)
    view = _subsystem(world).view(host.name)
    disk = world.disk(choices, lambda it: it.key in view and it.state is State.SERVED and world.is_idle(it))
    uuid = next(lu["id"] for lu in world.units() if lu["name"] == disk.name)
    nsid = next(nsid for nsid, namespace in host.scan().items() if namespace[0] == uuid)
    world.note(f"{host} writes to {disk.name}")
    if host.write(nsid, disk.block_size, data := stamp(f"{host} in step {world.step}", 0, 4096)):
        disk.write(0, data)


@action("nvme", 0.7)
def reboot_nvme_host(world: World, choices: Choices) -> None:
    """The host forgets its disks, so their namespace IDs can be used again."""
    host = choices.one("host", [it for it in world.nvme_hosts if it.known])
    world.note(f"{host} disconnects")
    host.disconnect()
