"""Every host and key that an episode has had, and the access that the model gives them. Nothing here talks to the cluster."""

import dataclasses
import enum

from admin_model.model import Model, Target

# A target and a host.
Pair = tuple[str, str]


class Kind(enum.Enum):
    """The values are the names that `lus` uses."""

    CHAP = "CHAP secret"
    DHCHAP = "DH-HMAC-CHAP key"
    TLS = "TLS key"


@dataclasses.dataclass(frozen=True)
class Key:
    target: str
    # None for the target's own secret.
    host: str | None
    kind: Kind
    text: str


@dataclasses.dataclass(frozen=True, order=True)
class Login:
    """The keys that a host proves. Without `tls_key` it connects in plain text."""

    secret: str = ""
    tls_key: str = ""


@dataclasses.dataclass
class FileUse:
    """A restore, apply or import that has succeeded, or a command that has read a key from a file."""

    verb: str
    # The output of the unconfirmed command, if that was refused.
    refusal: str
    # The hosts and LUNs that the file plainly asks for. A backup asks for nothing.
    targets: dict[str, Target]
    # The keys of the disks that it lists as writable.
    writable: set[str]


def is_nvme(target: str) -> bool:
    return target.startswith("nqn.")


def secret_kind(target: str) -> Kind:
    return Kind.DHCHAP if is_nvme(target) else Kind.CHAP


def held_keys(model: Model) -> list[Key]:
    keys = []
    for iqn, target in model.targets.items():
        keys.append(Key(iqn, None, secret_kind(iqn), target.secret or ""))
        for name, host in target.hosts.items():
            keys += [Key(iqn, name, secret_kind(iqn), host.secret or ""), Key(iqn, name, Kind.TLS, host.tls_key)]
    return [key for key in keys if key.text]


def expected_logins(model: Model, pair: Pair) -> set[Login]:
    target, name = model.targets.get(pair[0]), pair[1]
    if target is None or not target.admits(name):
        return set()
    host = target.hosts[name]
    return {Login(target.secret_of(name) or "", key) for key in ("", host.tls_key) if key or not host.requires_tls}


@dataclasses.dataclass
class Ledger:
    # Both lists are in the order of first appearance.
    pairs: list[Pair] = dataclasses.field(default_factory=list)
    keys: list[Key] = dataclasses.field(default_factory=list)
    # Each name that a disk has had, by the disk's key.
    disk_names: dict[str, set[str]] = dataclasses.field(default_factory=dict)
    # The file that this step has used.
    file: FileUse | None = None
    # The map's epoch before each restore.
    restores: list[int] = dataclasses.field(default_factory=list)

    def learn(self, model: Model) -> None:
        pairs = [(iqn, name) for iqn, target in model.targets.items() for name in target.hosts]
        self.pairs += [pair for pair in pairs if pair not in self.pairs]
        self.keys += [key for key in held_keys(model) if key not in self.keys]
        for disk in model.disks.values():
            self.disk_names.setdefault(disk.key, set()).add(disk.name)

    def keys_of(self, pair: Pair, kind: Kind) -> list[Key]:
        """The keys that have been the host's own or its target's."""
        return [key for key in self.keys if key.target == pair[0] and key.host in (None, pair[1]) and key.kind is kind]

    def withdrawn(self, model: Model) -> list[Key]:
        held = held_keys(model)
        return [key for key in self.keys if key not in held]
