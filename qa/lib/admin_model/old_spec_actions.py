"""`lus apply` of files that are old, wrongly edited or cut short.

The model does not predict whether such a file is accepted. A refused file must have changed nothing, which the verification after the step shows.
After an accepted one, this module checks the rules that protect users, and takes the new configuration into the model."""

import copy
import json
import re

import qa
from admin_model import retention
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.cluster_actions import require_whole_cluster
from admin_model.disk_actions import is_unit
from admin_model.model import Disk, Group, Host, State, Target
from admin_model.spec_actions import Spec, export
from admin_model.verify import listed_members, listed_schedules
from admin_model.world import REALLY, Export, World


def _require_quiet(world: World) -> None:
    require_whole_cluster(world)
    if world.unfinished:
        raise NotApplicable


def _take(world: World, choices: Choices) -> Export:
    _require_quiet(world)
    options = ("-f", "json-pretty") if choices.chance("json", 0.3) else ()
    world.note(f"lus export {' '.join(options)}")
    text = world.site.cluster.lus("export", *options).stdout
    return Export(world.step, text, [copy.copy(disk) for disk in world.model.units()], copy.deepcopy(world.model.targets))


def _options(choices: Choices) -> list[str]:
    return [option for option in ("--prune", REALLY) if choices.chance(option, 0.5)]


def _run(world: World, source: Export, label: str, text: str, options: list[str], must: bool = False) -> bool:
    path = world.site.folder / label
    path.write_text(text)
    words = ("-i", path, *(option for option in options if option != REALLY))
    return world.use_file("lus apply", *words, targets=source.targets, disks=source.units, confirms=REALLY in options, must=must).ok


def _apply(world: World, source: Export, label: str, text: str, options: list[str], must: bool = False) -> bool:
    """Applies a text that was made from `source`. The hosts stay logged in."""
    model = world.model
    world.unmount_all()
    if not _run(world, source, label, text, options, must):
        return False
    spec, before = world.site.cluster.lus_json("export"), model.targets
    mounted = {key for view in _views(before).values() for key in view}
    dropped = _adopt_disks(world, source, spec)
    model.targets = {it["name"]: _target(world, it) for it in spec.get("targets", []) if world.prefix in it["name"]}
    model.portals, schedules, members = world.portals(), listed_schedules(world), listed_members(world)
    old, new = _views(before), _views(model.targets)
    if "--prune" not in options:
        is_kept = all(host in new and view <= new[host] for host, view in old.items()) and model.schedules.keys() <= schedules.keys()
        qa.require(is_kept and not dropped and (model.members or set()) <= (members or set()), "apply has removed something without --prune")
    if REALLY not in options:
        lost = [*(host for host, view in old.items() if view and host not in new), *(disk.name for disk in dropped if disk.key in mounted)]
        qa.require(not lost, f"apply has removed hosts or disks that are in use, without confirmation: {lost}")
        doomed = [it.name for key, keep in schedules.items() for it in retention.surplus(world, key, keep)]
        qa.require(not doomed, f"apply deletes snapshots without confirmation: {doomed}")
    world.set_members(members)
    model.schedules = schedules
    return True


def _views(targets: dict[str, Target]) -> dict[tuple[str, str], set[str]]:
    return {(target.iqn, name): set(target.view(name)) for target in targets.values() for name in target.hosts}


def _adopt_disks(world: World, source: Export, spec: Spec) -> list[Disk]:
    """Each WWN must still lead to its own image. Returns the disks that were pruned."""
    present, then = [], {disk.wwn: disk for disk in source.units}
    for entry in (it for it in spec.get("disks", []) if f"/{world.prefix}-" in it["name"]):
        disk = world.identities.get(entry["wwn"])
        if disk is None:
            raise qa.Failed(f"apply has made the new disk {entry['name']} from a file that lists only known ones")
        if disk.key not in world.model.disks or disk.name != entry["name"]:
            where = f"is in {disk.name}" if disk.key in world.model.disks else "was deleted"
            raise qa.Failed(f"apply has given the WWN {entry['wwn']} to the image {entry['name']}, but the data of that disk {where}")
        present.append(disk)
        if listed := then.get(entry["wwn"]):
            if disk.state is State.DETACHED or disk.wwn != listed.wwn:
                disk.wwn, disk.serial, disk.vendor, disk.product = listed.wwn, listed.serial, listed.vendor, listed.product
                disk.state, disk.is_forgotten, world.backup = listed.state, False, None
                world.site.checked["disks that an export brought back"] += 1
            if disk.state is not State.TRASHED:
                disk.resize(max(len(disk.data), len(listed.data)))
            disk.read_only, disk.limits, disk.detect_zeroes = entry.get("read_only", False), entry.get("limits", {}), entry.get("detect_zeroes", False)
    dropped = [disk for disk in world.model.units() if disk not in present]
    for disk in dropped:
        # --prune has removed its schedules first, and has said so.
        disk.state, disk.former_schedules, world.backup = State.DETACHED, {}, None
    world.touched += dropped
    return dropped


def _adopt_tls(entry: Spec, before: Host, after: Host) -> None:
    after.requires_tls, after.tls_key = entry.get("tls", False), before.tls_key
    qa.require(after.requires_tls or not before.requires_tls, f"an export has allowed plain text for {entry['name']}")


def _target(world: World, entry: Spec) -> Target:
    """The target that an export describes. Apply never changes a secret that the file says to keep."""
    keys = {disk.name: disk.key for disk in world.model.units()}

    def luns(owner: Spec) -> dict[str, bool]:
        return {keys[lun["disk"]]: lun.get("read_only", False) for lun in owner.get("luns", [])}

    before = world.model.targets.get(entry["name"], Target(entry["name"]))
    target = Target(before.iqn, before.secret, disks=luns(entry), offers_copy=entry.get("copy", False))
    for host in entry.get("hosts", []):
        if host["name"].endswith(":nobody"):
            target.reserved = luns(host)
        elif host.get("listed", True):
            target.hosts[host["name"]] = Host(before.hosts.get(host["name"], Host()).secret, host.get("limits", {}), disks=luns(host))
            _adopt_tls(host, before.hosts.get(host["name"], Host()), target.hosts[host["name"]])
            target.hosts[host["name"]].registers_by_name = host.get("register_by_name", False)
    for group in entry.get("groups", []):
        target.groups[group["name"]] = Group(luns(group))
        for name in group.get("hosts", []):
            target.hosts[name].group = group["name"]
    return target


@action("specs", 1)
def save_export(world: World, choices: Choices) -> None:
    world.exports.append(_take(world, choices))


def _as_of_version_0_3(text: str) -> str:
    """Removes from a YAML export what 0.3 did not write: the first and last line, and the IDs of images outside the trash."""
    return re.sub(r"^(#.*| +image_id: .*@.*)\n", "", text, flags=re.MULTILINE)


@action("specs", 3)
def apply_older(world: World, choices: Choices) -> None:
    """The hosts get the disks that they had then, and with --prune no others."""
    _require_quiet(world)
    source, options = choices.one("export", world.exports), _options(choices)
    label, text = ("0.3-export", _as_of_version_0_3(source.text)) if choices.chance("0.3", 0.3) else ("export", source.text)
    world.site.checked["older exports"] += 1
    if _apply(world, source, f"{label}-of-step-{source}", text, options):
        found, listed = _views(world.model.targets), _views(source.targets)
        is_right = found == listed if "--prune" in options else all(host in found and view <= found[host] for host, view in listed.items())
        qa.require(is_right, f"the hosts have {found}, and the file lists {listed}")


@action("specs", 1)
def apply_without_disk(world: World, choices: Choices) -> None:
    """Prunes a disk: first without confirmation, and then with it."""
    disk = world.disk(choices, lambda it: is_unit(it) and not world.model.is_member(it))
    source, spec = _take(world, choices), export(world)
    spec["disks"] = [it for it in spec["disks"] if it["name"] != disk.name]
    spec["schedules"] = [it for it in spec.get("schedules", []) if it.get("disk") != disk.name]
    for owner in (it for target in spec["targets"] for it in (target, *target.get("hosts", []), *target.get("groups", []))):
        # An entry with `listed: false` must not get this key.
        if "luns" in owner:
            owner["luns"] = [lun for lun in owner["luns"] if lun["disk"] != disk.name]
    label, text = f"export-without-{disk}", json.dumps(spec)
    if choices.chance("confirmed at once", 0.5) or not _apply(world, source, label, text, ["--prune"]):
        _apply(world, source, label, text, ["--prune", REALLY], must=True)
    qa.require(disk.state is State.DETACHED, f"{disk.name} was not pruned")


@action("specs", 1.5)
def apply_mistake(world: World, choices: Choices) -> None:
    """Applies a present or older export with a misspelled name, two swapped names, or a lower `keep`."""
    _require_quiet(world)
    source = choices.one("export", world.exports) if world.exports and choices.chance("older", 0.5) else _take(world, choices)
    in_map = {disk.key for disk in world.model.units()}
    names = [disk.name for disk in choices.ranked("disks", source.units, lambda it: 1 if it.key in in_map else 5)]

    def renamed(new: dict[str, str]) -> str:
        return re.sub(r"[\w/-]+", lambda word: new.get(word[0], word[0]), source.text)

    texts = {
        "misspelled": renamed({name: f"{name}x" for name in names[:1]}),
        "swapped": renamed(dict(zip(names[:2], reversed(names[:2]), strict=True))),
        "keep-1": re.sub(r'(keep"?: )\d+', r"\g<1>1", source.text),
    }
    mistake = choices.one("mistake", [it for it, text in texts.items() if text != source.text], lambda it: 3 if it == "keep-1" else 1)
    _apply(world, source, f"{mistake}-export-of-step-{source}", texts[mistake], _options(choices))


@action("specs", 1)
def apply_truncated(world: World, choices: Choices) -> None:
    """An export that is cut short is refused, and so is an empty spec that would take a host's disks without confirmation."""
    source = _take(world, choices)
    text = source.text.rstrip()
    cut = text[: int(len(text) * choices.fraction("length"))]
    if choices.chance("at the end of a line", 0.7):
        cut = cut[: cut.rfind("\n") + 1]
    qa.require(not _run(world, source, "truncated-export", cut, _options(choices)), f"an export was accepted that is cut after {cut[-60:]!r}")
    world.site.checked["truncated exports"] += 1
    if any(_views(world.model.targets).values()):
        qa.require(not _run(world, source, "empty-spec", "{}\n", ["--prune"]), "an empty spec has removed a target that is in use, without confirmation")
