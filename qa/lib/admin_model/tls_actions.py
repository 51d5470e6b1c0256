"""TLS keys of NVMe hosts. The hosts keep using TLS during the later steps, including backups, restores and applies."""

import nvme_tls
import qa
from admin_model.action import action
from admin_model.choice import Choices, NotApplicable
from admin_model.model import Host
from admin_model.nvme_multipath import NvmeHost
from admin_model.world import REALLY, World
from initiator import RETRY_S

# The failure of `lus host tls drop-old` if a daemon has not ended its connections.
NOT_DISCONNECTED = "connections with a withdrawn key may remain"


def _choose(world: World, choices: Choices, needs_key: bool) -> tuple[NvmeHost, Host]:
    target = world.model.targets.get(world.subsystem)
    if target is None:
        raise NotApplicable
    host = choices.one("host", [it for it in world.nvme_hosts if target.hosts[it.name].tls_key or not needs_key])
    return host, target.hosts[host.name]


def _expect(host: NvmeHost, what: str, key: str, is_admitted: bool) -> None:
    outcome = "admitted" if is_admitted else "refused"
    qa.await_true(f"{host} is {outcome} with {what}", lambda: host.may_connect(key) == is_admitted, RETRY_S, pause=0.5)


def drop_old_tls_keys(world: World, subsystem: str, host: str) -> None:
    result = world.repeat(lambda: world.run("lus host tls drop-old", subsystem, host, REALLY), NOT_DISCONNECTED)
    qa.require(result.ok, f"lus host tls drop-old has failed: {result.output}")


@action("nvme", 1.5)
def set_tls_key(world: World, choices: Choices) -> None:
    """The former key stays valid until it is dropped."""
    host, entry = _choose(world, choices, needs_key=False)
    old, key, path = entry.tls_key, nvme_tls.new_key(), world.site.folder / "tls-key"
    path.write_text(key)
    said = world.must("lus host tls set", world.subsystem, host.name, "-i", path, REALLY).output
    qa.require(not nvme_tls.reveals(said, key, host.name, world.subsystem), "lus prints a key from a file")
    entry.requires_tls, entry.tls_key = True, key
    _expect(host, "its new key", key, True)
    _expect(host, "plain text", "", False)
    if old:
        _expect(host, "its former key", old, True)
    drop_old_tls_keys(world, world.subsystem, host.name)
    if old:
        _expect(host, "a dropped key", old, False)


@action("nvme", 0.7)
def remove_tls_key(world: World, choices: Choices) -> None:
    host, entry = _choose(world, choices, needs_key=True)
    world.must("lus host tls rm", world.subsystem, host.name)
    _expect(host, "a removed key", entry.tls_key, False)
    entry.requires_tls, entry.tls_key = False, ""
