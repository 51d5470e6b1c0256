"""Commands that could end a protection as a side effect, on a target that has them all."""

import qa
from admin_model.action import action
from admin_model.choice import Choices
from admin_model.protections import Watch
from admin_model.world import REALLY, World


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
        checked("lus target allow", portal)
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
        checked(choices.one("removal", ("lus host rm", "DELETE client")), host)
    finally:
        world.run("lus target rm", target, REALLY)
