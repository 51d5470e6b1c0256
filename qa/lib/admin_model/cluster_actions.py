"""Commands that move disks or affect the whole cluster, and daemon failures. None of them may change what hosts see, except a restore."""

import contextlib
import copy
import threading
import time
from collections.abc import Iterator

import qa
from admin_model.access_actions import new_secret, secret_options
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.disk_actions import is_unit
from admin_model.ledger import Kind, held_keys
from admin_model.model import Disk, State, Target
from admin_model.site import COMMAND_S
from admin_model.verify import listed_group_snapshots
from admin_model.world import REALLY, Backup, World
from initiator import CHAP_NAME


def require_whole_cluster(world: World) -> None:
    if world.site.daemons is None or world.is_disturbed:
        raise NotApplicable


def owner_of(world: World, disk: Disk) -> str:
    return str(next((lu["owner"] for lu in world.site.cluster.lus_json("lu", "ls") if lu["name"] == disk.name), None) or world.site.daemon_ids[0])


@action("placement", 3, overlaps=True)
def move(world: World, choices: Choices) -> None:
    disk = world.disk(choices, is_unit)
    owner = owner_of(world, disk)
    other = choices.one("daemon", [id_ for id_ in world.site.daemon_ids if id_ != owner])
    if not choices.chance("pin", 0.25):
        world.run("lus lu move", disk.name, other, must=world.is_idle(disk) and not world.is_disturbed)
    elif world.run("lus lu pin", disk.name, other).ok:
        world.run("lus lu unpin", disk.name)


@action("placement", 1.5, overlaps=True)
def drain(world: World, choices: Choices) -> None:
    require_whole_cluster(world)
    owner = owner_of(world, world.disk(choices))
    world.must(choices.one("verb", ("lus daemon drain", "lus daemon out"), lambda verb: 3 if "drain" in verb else 1), owner)
    time.sleep(choices.fraction("pause"))
    world.must("lus daemon in", owner)


def _fail(world: World, choices: Choices, id_: str) -> None:
    daemons = world.site.daemons
    assert daemons
    is_killed = choices.chance("killed", 0.5)
    world.note(f"lus.{id_} is {'killed' if is_killed else 'stopped'}")
    (daemons.kill if is_killed else daemons.stop)(id_)
    if not is_killed and choices.chance("removed", 0.15):
        world.must("lus daemon rm", id_)
        world.model.remove_daemon(id_)
    time.sleep(3 * choices.fraction("absence") ** 2)
    daemons.start(id_)
    world.site.set_native_io("reads", id_)
    world.note(f"lus.{id_} is up again")


@action("placement", 2, overlaps=True)
def fail_daemon(world: World, choices: Choices) -> None:
    require_whole_cluster(world)
    owner = owner_of(world, world.disk(choices))
    world.is_disturbed = True
    _fail(world, choices, owner)


@contextlib.contextmanager
def daemon_fails_meanwhile(world: World, choices: Choices) -> Iterator[None]:
    """Stops or kills a daemon at a random moment of the block."""
    failures: list[Exception] = []

    def fail() -> None:
        try:
            time.sleep(0.6 * choices.fraction("moment"))
            _fail(world, choices, choices.one("failing daemon", world.site.daemon_ids))
        except Exception as failure:
            failures.append(failure)

    world.is_disturbed = True
    thread = threading.Thread(target=fail)
    thread.start()
    try:
        yield
    finally:
        thread.join()
    if failures:
        raise failures[0]


@action("cluster", 1.5, overlaps=True)
def change_cluster_settings(world: World, choices: Choices) -> None:
    require_whole_cluster(world)
    flag, secret = choices.one("flag", ("nomove", "nofailover")), new_secret()
    sequences: list[list[tuple[object, ...]]] = [
        [("lus set", flag), ("lus unset", flag)],
        [("lus health mute", "LUS_FLAG_SET", "--sticky"), ("lus health unmute",)],
        [("lus upgrade start",), ("lus upgrade finish",)],
        [("lus discovery auth set", *secret_options(world, secret)), ("lus discovery auth rm",)],
        [("PUT discoveryauth", f"username={CHAP_NAME}", f"password={secret}"), ("PUT discoveryauth", "username=", "password=")],
        [("lus init",), ("lus map enable",), ("lus daemon auth", world.site.daemon_ids[0], "-o", "-")],
    ]
    for verb, *words in sequences[choices.one("sequence", range(len(sequences)))]:
        world.must(str(verb), *words)


@action("cluster", 1.5, overlaps=True)
def back_up_map(world: World, choices: Choices) -> None:
    require_whole_cluster(world)
    if world.backup or any(operation.is_destructive for operation in world.unfinished):
        raise NotApplicable
    path = str(world.site.folder / "backup.json")
    world.must("lus map backup", path)
    units = {disk.key: (disk.name, disk.read_only, disk.limits, disk.detect_zeroes) for disk in world.model.units()}
    model = world.model
    world.backup = Backup(path, copy.deepcopy(model.targets), units, copy.deepcopy(model.portals), copy.copy(model.members), dict(model.schedules))


@action("cluster", 2)
def restore_map(world: World, choices: Choices) -> None:
    """The configuration goes back. Images do not, and a LUN that would lead a host to another disk is left out."""
    require_whole_cluster(world)
    backup, model = world.backup, world.model
    if backup is None or any(disk.state is State.TRASHED and disk.key not in backup.units for disk in model.disks.values()):
        raise NotApplicable
    world.unmount_all()
    epoch = world.site.cluster.lus_json("dump")["epoch"]
    result = world.use_file("lus map restore", backup.path, must=not world.unfinished)
    if not result.ok:
        return
    world.ledger.restores.append(epoch)
    _await_restarts(world, epoch)
    _keep_newer_secrets(backup.targets, model.targets)
    _remove_keys_of_lost_hosts(world, backup.targets)
    model.targets, model.portals, world.backup = backup.targets, backup.portals, None
    for disk in model.units():
        if disk.key in backup.units:
            _, disk.read_only, disk.limits, disk.detect_zeroes = backup.units[disk.key]
        else:
            disk.state, disk.is_forgotten = State.DETACHED, True
    _restore_group_and_schedules(world, backup)
    for key in backup.units.keys() - model.disks.keys():
        if model.members and key in model.members:
            world.must("lus lu group rm", world.group, backup.units[key][0])
            model.members.remove(key)
        world.must("lus lu rm", backup.units[key][0], "--keep-image", REALLY)
        model.unschedule(key)
    _drop_missing_luns(world, result.output)


def _remove_keys_of_lost_hosts(world: World, restored: dict[str, Target]) -> None:
    """A restore deletes no key, and the model has no place for the keys of hosts that are gone."""
    for key in held_keys(world.model):
        if key.target not in restored or (key.host and key.host not in restored[key.target].hosts):
            verb = "lus host tls rm" if key.kind is Kind.TLS else "lus host auth rm" if key.host else "lus target auth rm"
            world.must(verb, key.target, *filter(None, [key.host]))


def _await_restarts(world: World, epoch: int) -> None:
    """After a restore the daemons restart in place, and forget lus_native_io."""

    def have_restarted() -> bool:
        return all(it["state"] == "up" and it["up_from"] > epoch for it in world.site.cluster.lus_json("daemon", "ls"))

    qa.await_true("the daemons restart after the restore", have_restarted, COMMAND_S, pause=0.3)
    world.site.set_native_io("reads")


def _restore_group_and_schedules(world: World, backup: Backup) -> None:
    model = world.model
    model.schedules = backup.schedules
    model.set_members(backup.members)
    if model.members is not None and backup.has_lost_group:
        # The present snapshots are those of a later group with the same name. They must stay on the images in any case.
        listed = listed_group_snapshots(world)
        model.group_snapshots = [it for it in model.group_snapshots if it.name in listed]
    # A schedule that returns resumes the retention of its snapshots.
    for snapshot in (it for disk in model.disks.values() for it in disk.scheduled if it.schedule in model.schedules):
        snapshot.is_orphan = False


def _keep_newer_secrets(restored: dict[str, Target], present: dict[str, Target]) -> None:
    for iqn in restored.keys() & present.keys():
        restored[iqn].secret = present[iqn].secret or restored[iqn].secret
        for name in restored[iqn].hosts.keys() & present[iqn].hosts.keys():
            restored[iqn].hosts[name].secret = present[iqn].hosts[name].secret or restored[iqn].hosts[name].secret
            restored[iqn].hosts[name].tls_key = present[iqn].hosts[name].tls_key or restored[iqn].hosts[name].tls_key


def _drop_missing_luns(world: World, output: str) -> None:
    """Takes the LUNs out of the model that the restore said it left out."""
    dump = world.site.cluster.lus_json("dump")
    names = {lu["id"]: lu["name"] for lu in dump["lus"]}
    present = {(lun["target"], lun.get("group") or lun["host"] or "all", names[lun["lu"]]) for lun in dump["luns"]}
    present |= {(group["target"], group["name"], names.get(lun["lu"])) for group in dump.get("host_groups", ()) for lun in group["luns"]}
    present |= {(target, "reserve", name) for target, host, name in present if host.endswith(":nobody")}
    for target in world.model.targets.values():
        for scope, mapping in target.scopes().items():
            for key in list(mapping):
                disk = world.model.disks.get(key)
                if disk is None or (target.iqn, scope, disk.name) not in present:
                    qa.require(disk is None or disk.name in output, f"the restore left out a LUN of {disk and disk.name} and did not say so: {output}")
                    del mapping[key]
