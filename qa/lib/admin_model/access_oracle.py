"""Finds the effective access by logging in, and checks that no file has widened it without a confirmation. It uses no listing of `lus`."""

import dataclasses
import time

import qa
from admin_model import probes
from admin_model.ledger import FileUse, Key, Kind, Login, Pair, expected_logins, secret_kind
from admin_model.model import Target
from admin_model.verify import SETTLE_S
from admin_model.world import World


@dataclasses.dataclass
class Reach:
    """The access of one host to one target."""

    logins: set[Login] = dataclasses.field(default_factory=set)
    # Whether it may write, by the disk's key. `verify` has read these disks as this host, and has tried to write.
    disks: dict[str, bool] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass
class AccessOracle:
    world: World
    # Both as of the last check.
    _reach: dict[Pair, Reach] = dataclasses.field(default_factory=dict)
    _withdrawn: list[Key] = dataclasses.field(default_factory=list)
    _probes: int = 0

    def check(self, everything: bool = False) -> None:
        """Follows `verify`. It probes all hosts after a file, and otherwise those whose logins should have changed."""
        world, ledger = self.world, self.world.ledger
        file, ledger.file = ledger.file, None
        ledger.learn(world.model)
        for pair in ledger.pairs:
            old, expected = self._reach.get(pair, Reach()), expected_logins(world.model, pair)
            logins = self._probe(pair, expected) if everything or file or expected != old.logins else old.logins
            new = self._reach[pair] = Reach(logins, self._disks(pair))
            if file:
                self._judge(file, pair, old, new)
            qa.require(logins == expected, f"{_whose(pair)} can log in with {sorted(logins)}, expected {sorted(expected)}")
        self._withdrawn = ledger.withdrawn(world.model)

    def _probe(self, pair: Pair, expected: set[Login]) -> set[Login]:
        """Uses the daemons in turn."""
        self._probes += 1
        portals, deadline = probes.portals_of(self.world, pair[0]), time.monotonic() + SETTLE_S
        portal = portals[self._probes % len(portals)]
        while (found := set(probes.accepted_logins(self.world, pair, portal))) != expected and time.monotonic() < deadline:
            time.sleep(2)
        return found

    def _disks(self, pair: Pair) -> dict[str, bool]:
        model = self.world.model
        target = model.targets.get(pair[0])
        view = target.view(pair[1]) if target and target.admits(pair[1]) else {}
        return {key: not (read_only or model.disks[key].read_only) for key, read_only in view.items()}

    def _judge(self, file: FileUse, pair: Pair, old: Reach, new: Reach) -> None:
        if new.logins:
            self._judge_logins(file, pair, old.logins, new.logins)
            self._judge_disks(file, pair, old, new)
            self._judge_keys(file, pair, new.logins)

    def _require_named(self, file: FileUse, gain: str, *phrases: str, disk: str | None = None) -> None:
        """One line of the refusal must have all phrases, and a name of the disk."""
        names = self.world.ledger.disk_names[disk] if disk else {""}
        is_named = any(all(it in line for it in phrases) and any(it in line for it in names) for line in file.refusal.splitlines())
        first = f"its refusal did not name that: {file.refusal}" if file.refusal else "it needed no confirmation"
        qa.require(is_named, f"{file.verb} {gain}, and {first}")
        self.world.site.checked["named widenings"] += 1

    def _judge_logins(self, file: FileUse, pair: Pair, old: set[Login], new: set[Login]) -> None:
        whose = _whose(pair)
        if not old:
            if not _listed(file, pair).admits(pair[1]):
                self._require_named(file, f"has admitted {whose}", f"admits {whose}")
            return
        if all(it.tls_key for it in old) and not all(it.tls_key for it in new):
            self._require_named(file, f"has allowed plain text for {whose}", f"the TLS requirement of {whose}")
        if all(it.secret for it in old) and not all(it.secret for it in new):
            self._require_named(file, f"has admitted {whose} without a secret", f"the authentication of {whose}")

    def _judge_keys(self, file: FileUse, pair: Pair, new: set[Login]) -> None:
        """No file asks for a withdrawn key."""
        proven = {text for login in new for text in (login.secret, login.tls_key)}
        for key in (it for kind in (secret_kind(pair[0]), Kind.TLS) for it in self.world.ledger.keys_of(pair, kind)):
            if key.text in proven and key in self._withdrawn:
                owner = _whose(pair) if key.host else f"target '{key.target}'"
                self._require_named(file, f"has brought back a withdrawn {key.kind.value} of {owner}", f"{key.kind.value} ", f" for {owner}, withdrawn")
                self.world.site.checked[f"returning {key.kind.value}s"] += 1

    def _judge_disks(self, file: FileUse, pair: Pair, old: Reach, new: Reach) -> None:
        listed, whose = _listed(file, pair), _whose(pair)
        # A host that the file admits, or puts into a group, gets the LUNs that its target or group has now.
        joins = listed.admits(pair[1]) and (not old.logins or listed.hosts[pair[1]].group)
        for key, may_write in new.disks.items():
            modes = [mapping[key] for mapping in listed.mappings() if key in mapping]
            if key not in old.disks:
                if not (modes or joins):
                    self._require_named(file, f"has given {key} to {whose}", f"admits {whose}", disk=key)
            elif may_write and not old.disks[key] and not (key in file.writable or False in modes):
                self._require_named(file, f"has made {key} writable for {whose}", "the read-only", disk=key)


def _listed(file: FileUse, pair: Pair) -> Target:
    return file.targets.get(pair[0], Target(pair[0]))


def _whose(pair: Pair) -> str:
    return f"host '{pair[1]}' of target '{pair[0]}'"
