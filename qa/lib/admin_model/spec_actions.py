"""`lus export` and `lus apply`. Each action makes a valid edit to a present export, and applies it."""

import json
import re
import tempfile
from typing import Any

import qa
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.cluster_actions import require_whole_cluster
from admin_model.model import Host, State
from admin_model.setting_actions import draw_limits
from admin_model.verify import check_login
from admin_model.world import REALLY, World

Spec = dict[str, Any]


def export(world: World) -> Spec:
    """--prune affects the whole map, so the episode must be its only user."""
    require_whole_cluster(world)
    world.note("lus export")
    spec: Spec = world.site.cluster.lus_json("export")
    return spec


def _named(entries: list[Spec], name: str) -> Spec:
    return next(entry for entry in entries if entry["name"] == name)


def _maybe_prune(choices: Choices) -> list[str]:
    return ["--prune"] if choices.chance("--prune", 0.5) else []


def _apply(world: World, spec: Spec, *options: str, changes: bool, must: bool = True) -> bool:
    """Applies the spec, and compares what --dry-run reports before and afterwards with the expectation."""
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump(spec, file)
        file.flush()
        words = ("-i", file.name, *options)
        planned = world.run("lus apply", *words, "--dry-run", "-f", "json", must=must)
        if not planned.ok:
            return False
        kinds = set(re.findall('"kind":"([^"]+)"', planned.output))
        qa.require(f'"changed":{json.dumps(bool(kinds))}' in planned.output, f"the result contradicts its changes: {planned.output}")
        if "--prune" in options and any(disk.state is State.TRASHED for disk in world.model.disks.values()):
            kinds.discard("saved mappings")
        qa.require(bool(kinds) == changes, f"expected changed={changes}: {planned.output}")
        world.must("lus apply", *words)
        again = world.must("lus apply", *words, "--dry-run", "-f", "json")
        qa.require('"changed":false' in again.output, f"the cluster still differs from the spec: {again.output}")
    return True


@action("access", 1.5, overlaps=True)
def apply_export(world: World, choices: Choices) -> None:
    """Nothing changes, whatever state the disks are in. A running rollback, shrink or removal would outdate the export."""
    if any(operation.is_destructive for operation in world.unfinished):
        raise NotApplicable
    _apply(world, export(world), *_maybe_prune(choices), changes=False)


@action("disks", 1)
def apply_disk(world: World, choices: Choices) -> None:
    """Grows a disk and changes its limits and its zero detection."""
    disk = world.disk(choices, lambda it: it.state is State.SERVED and it.destination is None)
    spec, size = export(world), len(disk.data) + 65536
    limits, detect_zeroes = draw_limits(world, choices), choices.chance("detect_zeroes", 0.5)
    _named(spec["disks"], disk.name).update(size=f"{size}B", limits=limits or "none", detect_zeroes=detect_zeroes)
    _apply(world, spec, *_maybe_prune(choices), changes=True)
    world.writer.unmount(disk)
    disk.resize(size)
    disk.limits, disk.detect_zeroes = limits, detect_zeroes


@action("access", 1.5)
def apply_host(world: World, choices: Choices) -> None:
    """Adds a host, or prunes one together with its LUNs, its membership and its secret."""
    target = choices.one("target", world.model.iscsi_targets())
    name, spec = choices.one("host", [it for it in world.other_hosts if it != world.main_host]), export(world)
    entry = _named(spec["targets"], target.iqn)
    others = [host for host in entry.get("hosts", []) if host["name"] != name]
    if name not in target.hosts:
        entry["hosts"] = [*others, name]
        # The host is refused if it knows another disk under a number that all hosts have.
        if _apply(world, spec, *_maybe_prune(choices), changes=True, must=not target.disks):
            target.hosts[name] = Host()
        return
    entry["hosts"] = others
    for group in entry.get("groups", []):
        group["hosts"] = [member for member in group.get("hosts", []) if member != name]
    for_secret = ["--confirm", "data-loss"] if target.hosts[name].secret else []
    _apply(world, spec, "--prune", *([REALLY] if target.view(name) else for_secret), changes=True)
    del target.hosts[name]
    check_login(world, target, name)


@action("access", 2)
def apply_lun(world: World, choices: Choices) -> None:
    """Maps a disk to all hosts of a target, or prunes such a mapping."""
    target = choices.one("target", world.model.iscsi_targets())
    disk = world.disk(choices, lambda it: it.state is State.SERVED and (it.key in target.disks or all(it.key not in of for of in target.mappings())))
    if world.model.is_namespace(disk):
        raise NotApplicable
    spec = export(world)
    entry = _named(spec["targets"], target.iqn)
    entry["luns"] = [lun for lun in entry.get("luns", []) if lun["disk"] != disk.name]
    if disk.key in target.disks:
        world.writer.unmount(disk)
        _apply(world, spec, "--prune", "--confirm", "disruption", changes=True)
        del target.disks[disk.key]
        return
    read_only, number = choices.chance("read-only", 0.25), choices.one("number", (None, 0, 1, 2))
    entry["luns"].append({"disk": disk.name, "lun": number, "read_only": read_only})
    if _apply(world, spec, *_maybe_prune(choices), changes=True, must=number is None):
        target.disks[disk.key] = read_only
