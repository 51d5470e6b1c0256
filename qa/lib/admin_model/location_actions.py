"""Preferred locations. No daemon has one, so every disk must go on being served."""

import qa
from admin_model import retention
from admin_model.action import action
from admin_model.choice import Choices
from admin_model.cluster_actions import owner_of, require_whole_cluster
from admin_model.disk_actions import add_with_wwn, is_unit, record_return
from admin_model.model import State
from admin_model.schedule_actions import ONCE, start_schedule
from admin_model.verify import listed_schedules
from admin_model.world import REALLY, World

LOCATION = "datacenter=nowhere"


@action("placement", 1)
def prefer_location(world: World, choices: Choices) -> None:
    """The preference is removed again, because it raises a health check."""
    require_whole_cluster(world)
    disk = world.disk(choices, lambda it: is_unit(it) and world.is_idle(it))
    names = {"--lu": [disk.name], "--pool": [disk.name.partition("/")[0]], "--portal": list(world.model.portals)}
    option = choices.one("scope", [option for option, found in names.items() if found])
    scope = option, choices.one("name", names[option])

    def is_listed() -> bool:
        return any(row["location"] == LOCATION for row in world.site.cluster.lus_json("location", "ls"))

    world.must("lus location set", LOCATION, *scope)
    qa.require(is_listed(), f"lus location ls lacks the preference of {scope}")
    world.must("lus location unset", *scope)
    qa.require(not is_listed(), f"the preference of {scope} is left")


@action("placement", 0.7)
def add_again_with_settings(world: World, choices: Choices) -> None:
    """A disk that is removed and added again keeps its schedules, its location and its pin."""
    require_whole_cluster(world)
    model = world.model
    free = [it for it in model.disks.values() if it.state is State.SERVED and world.is_idle(it) and it.can_be_scheduled]
    disk = world.disk(choices, ([it for it in free if model.schedules_of(it)] or free).__contains__)
    if model.is_member(disk):
        world.must("lus lu group rm", world.group, disk.name)
        world.set_members((model.members or set()) - {disk.key})
    if not model.schedules_of(disk):
        start_schedule(world, (disk.key, ONCE), 2)
    owner = owner_of(world, disk)
    world.must("lus location set", LOCATION, "--lu", disk.name)
    world.must("lus lu pin", disk.name, owner)
    world.writer.unmount(disk)
    world.must("lus lu rm", disk.name, "--keep-image", REALLY)
    model.detach(disk)
    # A schedule that returns is new, and leaves the earlier snapshots alone.
    retention.check(world)
    add_with_wwn(world, choices, disk)
    record_return(world, disk)
    entry = next(it for it in world.site.cluster.lus_json("export")["disks"] if it["name"] == disk.name)
    found = (listed_schedules(world), entry.get("location"), entry.get("pin"))
    qa.require(found == (model.schedules, LOCATION, f"lus.{owner}"), f"{disk.name} was added again, and the schedules, its location and its pin are {found}")
    world.must("lus lu unpin", disk.name)
    world.must("lus location unset", "--lu", disk.name)
