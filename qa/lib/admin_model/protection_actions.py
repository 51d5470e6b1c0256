"""Commands that could end a protection as a side effect, on a target that has them all."""

import qa
from admin_model.action import action
from admin_model.choice import Choices
from admin_model.protections import Watch
from admin_model.world import CONFIRMED, REALLY, World


def _join_unrestricted_group(world: World, target: str, host: str, portal: str) -> None:
    """A host that has left a group keeps the group's portals until it joins another."""
    world.must("lus host add", target, host)
    world.must("lus host group add", target, "old", host)
    world.must("lus host group portals", target, "old", portal)
    world.must("lus host group rm", target, "old", host)
    for fields in ((), (CONFIRMED,)):
        result = world.run("PUT hostgroup", target, "new", f"members={host}", *fields)
        is_right = result.ok == bool(fields) and "the portal restriction" in result.output
        qa.require(is_right, f"a request that ends a portal restriction must say so, and needs a confirmation: {result.output}")
    world.must("lus host rm", target, host)
    for group in ("old", "new"):
        world.must("lus host group rm", target, group)


@action("access", 1)
def change_protected_target(world: World, choices: Choices) -> None:
    """The target has no disks and exists only during this step, so the model need not know it."""
    target, host, watch = f"{world.other_target}-protected", world.other_hosts[0], Watch(world)
    portal = world.site.portals[0].rpartition(":")[0]
    credentials = ("username=protected", "password=secret-protected")

    def checked(verb: str, *words: str) -> None:
        world.must(verb, target, *words)
        watch.check()

    world.must("lus target create", target)
    try:
        _join_unrestricted_group(world, target, host, portal)
        checked("lus target allow", portal, "127.9.9.9")
        checked("PUT targetauth", "action=disable_acl")
        qa.require("address rule" not in world.outputs[-1], "a change of the ACL mode dropped the address rule")
        world.must("lus host add", target, host)
        world.must("lus host allow", target, host, portal)
        world.must("lus host portals", target, host, portal)
        if choices.chance("shared secret", 0.5):
            world.must("lus target auth set", target, "--mutual")
        checked("lus host auth set", host, "--mutual")
        checked("lus host auth set", host)
        checked("PUT clientauth", host, *credentials)
        qa.require(not world.run("PUT clientauth", target, host, "user_name=misspelled").ok, "a request without credentials removed CHAP")
        qa.require(world.site.cluster.lus_json("host", "auth", "ls", target)[0]["mutual_name"], "a key change dropped the target's key")
        checked("PUT clientauth", host, *credentials, "mutual_username=", "mutual_password=")
        refused = world.run("DELETE client", target, host)
        is_named = all(it in refused.output for it in ("the address rule", "the portal restriction", host))
        qa.require(not refused.ok and is_named, f"a request has lifted a host's restrictions without confirmation: {refused.output}")
        qa.require(world.site.cluster.lus_json("host", "auth", "ls", target), "a refused request has removed the host's secret")
        removal = choices.one("removal", ("lus host rm", "DELETE client"))
        checked(removal, host, CONFIRMED if removal == "DELETE client" else REALLY)
    finally:
        world.run("lus target rm", target, REALLY)
