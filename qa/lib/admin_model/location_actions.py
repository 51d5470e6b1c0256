"""Preferred locations. No daemon has one, so every disk must go on being served."""

import qa
from admin_model.action import action
from admin_model.choice import Choices
from admin_model.cluster_actions import require_whole_cluster
from admin_model.disk_actions import is_unit
from admin_model.world import World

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
