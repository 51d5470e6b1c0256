"""Keys that leak and are revoked, and old files that bring them back. access_oracle.py judges the result."""

import base64
import contextlib
import json
import os
import pathlib
import zlib
from typing import Any

import nvme_tls
import qa
from admin_model import probes
from admin_model.access_actions import new_secret
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.cluster_actions import require_whole_cluster
from admin_model.ledger import Key, Kind, Login, Pair, expected_logins
from admin_model.model import Host, Target
from admin_model.tls_actions import drop_old_tls_keys
from admin_model.verify import verify
from admin_model.world import REALLY, World
from initiator import CHAP_NAME

CODE = "LUS_WITHDRAWN_KEY_IN_USE"
# Only guards against a hang. The daemons check their connections every 5 s.
HEALTH_S = 120


def _new_key(pair: Pair, kind: Kind) -> Key:
    raw = os.urandom(32)
    dhchap = f"DHHC-1:00:{base64.b64encode(raw + zlib.crc32(raw).to_bytes(4, 'little')).decode()}:"
    return Key(*pair, kind, {Kind.CHAP: new_secret(), Kind.DHCHAP: dhchap, Kind.TLS: nvme_tls.new_key()}[kind])


def _file(world: World, key: Key) -> pathlib.Path:
    path = world.site.folder / f"key-{zlib.crc32(key.text.encode()):08x}"
    path.write_text(f"{key.text}\n")
    return path


def _set_words(world: World, key: Key) -> tuple[Any, ...]:
    name = ("--chap-name", CHAP_NAME) if key.kind is Kind.CHAP else ()
    return ("lus host tls set" if key.kind is Kind.TLS else "lus host auth set", key.target, key.host, *name, "-i", _file(world, key))


def _adopt(world: World, key: Key) -> None:
    """Follows a command that has stored the key. It becomes the host's only one of its kind."""
    assert key.host
    host = world.model.targets[key.target].hosts.setdefault(key.host, Host())
    if key.kind is Kind.TLS:
        if host.tls_key:
            drop_old_tls_keys(world, key.target, key.host)
        host.requires_tls, host.tls_key = True, key.text
    else:
        host.secret = key.text
    world.ledger.learn(world.model)


def _set(world: World, key: Key) -> None:
    world.must(*_set_words(world, key), *([REALLY] if key.kind is Kind.TLS else []))
    _adopt(world, key)


def _victims(world: World, choices: Choices) -> dict[Pair, Kind]:
    """One host for each kind of key, as far as there are hosts."""
    model = world.model
    initiators = [(it.iqn, name) for it in model.iscsi_targets() for name in it.hosts if (it.iqn, name) != (world.main_target, world.main_host)]
    # By position, because the names of targets differ in each run.
    victims = {initiators[at]: Kind.CHAP for at in choices.ranked("initiator", range(len(initiators)))[:1]}
    if world.subsystem in model.targets:
        hosts = choices.ranked("hosts", world.nvme_hosts)
        victims |= {(world.subsystem, host.name): kind for host, kind in zip(hosts, (Kind.DHCHAP, Kind.TLS), strict=True)}
    if not victims:
        raise NotApplicable
    return victims


@action("keys", 1.5)
def set_keys(world: World, choices: Choices) -> None:
    for pair, kind in _victims(world, choices).items():
        _set(world, _new_key(pair, kind))


def _needs_key(world: World, pair: Pair, kind: Kind) -> bool:
    target = world.model.targets[pair[0]]
    return target.hosts[pair[1]].requires_tls if kind is Kind.TLS else bool(target.secret_of(pair[1]))


def _login(world: World, pair: Pair) -> Login:
    """The host's keys. It uses TLS if it can."""
    return max(expected_logins(world.model, pair))


def _connect_everywhere(world: World, stack: contextlib.ExitStack, pair: Pair) -> list[probes.Connection]:
    try:
        return [stack.enter_context(contextlib.closing(probes.connect(it, pair, _login(world, pair)))) for it in probes.portals_of(world, pair[0])]
    except probes.Refused as refused:
        raise qa.Failed(f"{pair[1]} is refused with its present keys: {refused}") from None


def _answers(connections: dict[Pair, list[probes.Connection]]) -> dict[str, set[bool]]:
    return {pair[1]: {answer for it in own for answer in it.answers()} for pair, own in connections.items()}


def _require_answers(what: str, connections: dict[Pair, list[probes.Connection]], expected: bool) -> None:
    wrong = [host for host, answers in _answers(connections).items() if answers != {expected}]
    qa.require(not wrong, f"{what}: {wrong}")


def _await_health(world: World, pairs: list[Pair], is_raised: bool) -> None:
    """Each host has one line, which names all daemons, or has none."""
    check: dict[str, Any] = {}

    def lines_of(pair: Pair) -> list[str]:
        return [it["message"] for it in check.get("detail", ()) if set(pair) <= set(it["message"].split())]

    def is_settled() -> bool:
        check.clear()
        check.update(world.site.cluster.lus_json("health", "detail")["checks"].get(CODE, {}))
        if not is_raised:
            return not any(map(lines_of, pairs))
        return all(any(f"lus.{id_}" in line for line in lines_of(pair)) for pair in pairs for id_ in world.site.daemon_ids)

    try:
        qa.await_true(f"{CODE} {'names' if is_raised else 'no longer names'} {[host for _, host in pairs]}", is_settled, HEALTH_S, pause=0.5)
    except qa.Failed as failure:
        raise qa.Failed(f"{failure}; it shows {check}") from None
    if is_raised:
        qa.require(all(len(lines_of(pair)) == 1 for pair in pairs), f"health names a host more than once: {check}")
        qa.require(check["summary"]["message"].startswith(f"{len(check['detail'])} host"), f"health counts a host more than once: {check}")


@action("keys", 1)
def revoke_leaked_keys(world: World, choices: Choices) -> None:
    """Replaces keys with which someone is connected to each daemon, or sets a first secret while someone is connected without one."""
    require_whole_cluster(world)
    victims = _victims(world, choices)
    for pair, kind in victims.items():
        # A first TLS key ends the plain connections by itself.
        if not _needs_key(world, pair, kind) and (kind is Kind.TLS or not choices.chance("first secret", 0.25)):
            _set(world, _new_key(pair, kind))
    with contextlib.ExitStack() as stack:
        leaked = {pair: _connect_everywhere(world, stack, pair) for pair in victims}
        for pair, kind in victims.items():
            _set(world, _new_key(pair, kind))
        valid = {pair: _connect_everywhere(world, stack, pair) for pair in victims}
        dropped = {pair: leaked.pop(pair) for pair, kind in victims.items() if kind is Kind.TLS}
        _require_answers("a connection outlasts lus host tls drop-old", dropped, False)
        _require_answers("a change of its key has interrupted a host", leaked, True)
        _await_health(world, list(leaked), True)
        is_for_all_hosts = choices.chance("all hosts", 0.5)
        for names in dict.fromkeys(pair[:1] if is_for_all_hosts else pair for pair in victims):
            world.must("lus host disconnect", *names, "--withdrawn")
        _require_answers("a connection with a withdrawn key outlasts lus host disconnect", leaked, False)
        _require_answers("lus host disconnect has ended a connection with a valid key", valid, True)
        # The hosts reconnect before the last probe logs out.
        verify(world, False)
    _await_health(world, list(victims), False)
    for kind in victims.values():
        world.site.checked[f"revoked {kind.value}s"] += 1


def _withdrawn(world: World) -> list[Key]:
    """The withdrawn keys of hosts whose target exists."""
    return [key for key in world.ledger.withdrawn(world.model) if key.host and key.target in world.model.targets]


def _is_listed(world: World, key: Key) -> bool:
    return key.host in world.model.targets[key.target].hosts


def _as_listed(keys: list[Key]) -> dict[str, Target]:
    return {iqn: Target(iqn, hosts={str(it.host): Host() for it in keys if it.target == iqn}) for iqn in {key.target for key in keys}}


@action("keys", 3)
def apply_old_key_files(world: World, choices: Choices) -> None:
    """The spec lists present and retired hosts, and their key files are outdated."""
    require_whole_cluster(world)
    withdrawn = _withdrawn(world)
    keys = list({(it.target, it.host, it.kind): it for it in (withdrawn[at] for at in choices.ranked("keys", range(len(withdrawn))))}.values())
    if not keys or world.unfinished:
        raise NotApplicable
    entries: dict[str, dict[str | None, dict[str, Any]]] = {}
    for key in keys:
        entry, name = entries.setdefault(key.target, {}).setdefault(key.host, {"name": key.host}), _file(world, key).name
        chap = {"secret_file": name, **({"name": CHAP_NAME} if key.kind is Kind.CHAP else {})}
        entry.update({"tls_key_file": name} if key.kind is Kind.TLS else {"chap": chap})
    path = world.site.folder / "old-spec"
    path.write_text(json.dumps({"targets": [{"name": iqn, "hosts": list(hosts.values())} for iqn, hosts in entries.items()]}))
    # A host is refused if it knows another disk under a number that all hosts have.
    must = all(_is_listed(world, key) or not world.model.targets[key.target].disks for key in keys)
    if world.use_file("lus apply", "-i", path, targets=_as_listed(keys), must=must).ok:
        for key in keys:
            _adopt(world, key)


@action("keys", 2)
def set_old_key(world: World, choices: Choices) -> None:
    """The REST API cannot ask for a confirmation, and a host that needs no key gains nothing from one. The reply then only names the key."""
    keys = [key for key in _withdrawn(world) if _is_listed(world, key)]
    key = keys[choices.one("key", range(len(keys)))]
    by_rest = key.kind is Kind.CHAP and choices.chance("rest", 0.4)
    if by_rest or not _needs_key(world, (key.target, str(key.host)), key.kind):
        request = ("PUT clientauth", key.target, key.host, f"username={CHAP_NAME}", f"password={key.text}")
        said = world.must(*(request if by_rest else _set_words(world, key))).output
        qa.require("withdrawn" in said, f"the reply does not say that the key was withdrawn: {said}")
    elif not world.use_file(*_set_words(world, key), confirms=choices.chance("confirmed", 0.7)).ok:
        return
    _adopt(world, key)


@action("keys", 3)
def import_retired_host(world: World, choices: Choices) -> None:
    """An old configuration of LIO still has the host and its secret."""
    keys = [key for key in _withdrawn(world) if key.kind is Kind.CHAP and not _is_listed(world, key)]
    key = keys[choices.one("key", range(len(keys)))]
    acl: dict[str, Any] = {"node_wwn": key.host, "chap_userid": CHAP_NAME, "chap_password": key.text, "mapped_luns": []}
    group = {"tag": 1, "enable": True, "attributes": {"authentication": 1, "generate_node_acls": 0}, "luns": [], "node_acls": [acl]}
    path = world.site.folder / "old-saveconfig.json"
    path.write_text(json.dumps({"storage_objects": [], "targets": [{"fabric": "iscsi", "wwn": key.target, "tpgs": [group]}]}))
    # The import may refuse or skip a host that would get disks or a secret that the file does not give it.
    target = world.model.targets[key.target]
    if target.disks or target.secret:
        raise NotApplicable
    world.use_file("lus import", "lio", path, targets=_as_listed([key]), must=True)
    _adopt(world, key)
