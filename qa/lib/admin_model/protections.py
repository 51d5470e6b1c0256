"""Checks that no command or request ends a setting that protects data without saying so."""

import dataclasses
from typing import Any

import qa
from admin_model.world import World

# The kind of a protection, and the names of its object.
Protection = tuple[str, ...]
# For each kind, the output must have one of these phrases when such a protection ends.
PHRASES = {
    "host list": ("to its listed hosts",),
    "address rule": ("the address rule",),
    "portal restriction": ("the portal restriction",),
    "TLS requirement": ("the TLS requirement",),
    "read-only": ("the read-only",),
    "schedule": ("snapshot schedule",),
    "secret": ("authentication", "chap"),
    "mutual secret": ("ends mutual", "no longer mutual", "own authentication", "' removed", "- chap"),
}


@dataclasses.dataclass
class Watch:
    """Compares the cluster's protections with those at the last check."""

    world: World
    # Whether each possible protection is in effect. An object that nobody can reach has no entry.
    _state: dict[Protection, bool] = dataclasses.field(default_factory=dict)
    _outputs_seen: int = 0

    def check(self) -> None:
        state, outputs = _observe(self.world), self.world.outputs
        said = "\n".join(outputs[self._outputs_seen :])
        for kind, *names in (it for it, is_on in state.items() if not is_on and self._state.get(it)):
            qa.require(any(phrase in said for phrase in PHRASES[kind]), f"{' '.join(names)} lost its {kind}, and no command said so: {said}")
            self.world.site.checked["ended protections"] += 1
        self._state, self._outputs_seen = state, len(outputs)


def _observe(world: World) -> dict[Protection, bool]:
    dump = world.site.cluster.lus_json("dump")
    state: dict[Protection, bool] = {}
    for lu in (it for it in dump["lus"] if world.prefix in it["name"]):
        groups = [it["name"] for it in dump["disk_groups"] if lu["id"] in it["members"]]
        state["read-only", lu["id"]] = lu["read_only"]
        state["schedule", lu["id"]] = any(it.get("lu") == lu["id"] or it.get("group") in groups for it in dump["schedules"])
    secrets = {it["target"]: it for it in world.site.cluster.lus_json("target", "auth", "ls")}
    for target in (it for it in dump["targets"] if world.prefix in it["iqn"]):
        state |= _of_target(world, dump, target, secrets.get(target["iqn"]))
    return state


def _of_target(world: World, dump: dict[str, Any], target: dict[str, Any], shared_secret: dict[str, Any] | None) -> dict[Protection, bool]:
    iqn = target["iqn"]
    hosts, groups, luns = ([it for it in dump[table] if it["target"] == iqn] for table in ("hosts", "host_groups", "luns"))
    admitted: dict[str, dict[str, Any]] = {name: {} for name in world.other_hosts if target["open"]}
    admitted |= {it["initiator"]: it for it in hosts}
    secrets = {it["host"]: it for it in world.site.cluster.lus_json("host", "auth", "ls", iqn)}
    state: dict[Protection, bool] = {("host list", iqn): not target["open"], ("address rule", iqn): "allow" in target}
    for name, host in admitted.items():
        secret = secrets.get(name, shared_secret)
        state["secret", iqn, name] = bool(secret)
        state["mutual secret", iqn, name] = bool(secret and secret["mutual_name"])
        state["TLS requirement", iqn, name] = host.get("tls", False)
        state["address rule", iqn, name] = "allow" in host
        state["portal restriction", iqn, name] = "portals" in host or any("portals" in it for it in groups if it["name"] == host.get("group"))
        for lun in (it for it in luns if it["host"] in (None, name)):
            state["read-only", iqn, name, lun["lu"]] = lun.get("read_only", False)
    return state
