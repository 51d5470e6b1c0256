"""QoS limits, zero detection, and registration by name."""

import qa
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.disk_actions import is_unit
from admin_model.model import Disk, Limits
from admin_model.verify import listed_limits
from admin_model.world import World

# The rates are too high to slow an episode down.
TOTALS: Limits = {"iops": 5000, "bandwidth": "4G"}
DIRECTIONAL: Limits = {"read_iops": 4000, "write_iops": 3000, "read_bandwidth": "2G", "write_bandwidth": "1G"}


def draw_limits(world: World, choices: Choices) -> Limits:
    """Limits for one direction lock older programs out, so they need a cluster that the episode controls."""
    candidates = TOTALS if world.site.daemons is None else TOTALS | DIRECTIONAL
    if choices.chance("no limits", 0.3):
        return {}
    return {key: value for key, value in candidates.items() if choices.chance(key, 0.4)}


def _options(old: Limits, new: Limits) -> list[str]:
    """Names only the limits that change, so that the command must keep the others."""
    changed = [key for key in TOTALS | DIRECTIONAL if old.get(key) != new.get(key)]
    return [f"--{key.replace('_', '-')}={new.get(key, 'none')}" for key in changed] if new else ["--off"]


def _unit(world: World, choices: Choices) -> Disk:
    return world.disk(choices, lambda disk: is_unit(disk) and not any(it.disk is disk and it.is_destructive for it in world.unfinished))


@action("disks", 1, overlaps=True)
def limit(world: World, choices: Choices) -> None:
    disk, limits = _unit(world, choices), draw_limits(world, choices)
    world.must("lus lu limit", disk.name, *_options(disk.limits, limits))
    disk.limits = limits


@action("access", 0.7, overlaps=True)
def limit_host(world: World, choices: Choices) -> None:
    target = choices.one("target", world.model.targets.values())
    name, limits = choices.one("host", target.hosts), draw_limits(world, choices)
    world.must("lus host limit", target.iqn, name, *_options(target.hosts[name].limits, limits))
    target.hosts[name].limits = limits
    found = next(listed_limits(it) for it in world.site.cluster.lus_json("host", "ls", target.iqn) if it["host"] == name)
    qa.require(found == limits, f"the limits of {name} are {found}, expected {limits}")


@action("disks", 1, overlaps=True)
def detect_zeroes(world: World, choices: Choices) -> None:
    if world.site.daemons is None:
        raise NotApplicable
    disk = _unit(world, choices)
    disk.detect_zeroes = not disk.detect_zeroes
    world.must("lus lu detect-zeroes", disk.name, "on" if disk.detect_zeroes else "off")


@action("access", 1, overlaps=True)
def register_by_name(world: World, choices: Choices) -> None:
    """The setting locks older programs out, so it needs a cluster that the episode controls."""
    if world.site.daemons is None:
        raise NotApplicable
    target = choices.one("target", world.model.iscsi_targets())
    name = choices.one("host", target.hosts)
    host = target.hosts[name]
    host.registers_by_name = not host.registers_by_name
    world.must("lus host register-by-name", target.iqn, name, "on" if host.registers_by_name else "off")
