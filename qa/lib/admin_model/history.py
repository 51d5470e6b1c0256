"""Checks that `lus events` lists each restore and each removal of a host, also after later restores."""

import dataclasses
from typing import Any

import qa
from admin_model.ledger import Pair
from admin_model.world import World

Event = dict[str, Any]
# More events than the map and the archive keep.
ALL = 100_000


@dataclasses.dataclass
class History:
    world: World
    # Both as of the last check.
    _hosts: set[Pair] = dataclasses.field(default_factory=set)
    _restores: int = 0
    _removals: list[Event] = dataclasses.field(default_factory=list)

    def check(self) -> None:
        targets, restores = self.world.model.targets, self.world.ledger.restores
        hosts = {(iqn, name) for iqn, target in targets.items() for name in target.hosts}
        if len(restores) > self._restores:
            self._check_kept(self._events())
        elif removed := [pair for pair in self._hosts - hosts if pair[0] in targets]:
            events = self._events()
            self._removals += [self._removal(events, *pair) for pair in removed]
        self._hosts, self._restores = hosts, len(restores)

    def _events(self) -> list[Event]:
        events: list[Event] = self.world.site.cluster.lus_json("events", ALL)
        return events

    def _removal(self, events: list[Event], target: str, host: str) -> Event:
        """A rename removes the old name. One apply can change several targets, and its event names only the file."""
        floor = max([0, *self.world.ledger.restores, *(it["epoch"] for it in self._removals)])
        changes = [it for it in events if it["kind"] == "config" and it["epoch"] > floor]
        commands = (f"host rm {target} {host}", f"host rename {target} {host} ")
        found = [it for it in changes if any(command in it["reason"] for command in commands) or it["reason"].startswith("apply ")]
        qa.require(found, f"lus events lacks the removal of {host} from {target}: {changes[-5:]}")
        return found[-1]

    def _check_kept(self, events: list[Event]) -> None:
        epochs = self.world.ledger.restores
        restores = [it for it in events if it["kind"] == "restore" and it["epoch"] > epochs[0]]
        qa.require(len(restores) == len(epochs), f"lus events lists {len(restores)} of {len(epochs)} restores")
        listed = {(it["epoch"], it["reason"], it["who"]) for it in events}
        for removal in self._removals:
            qa.require((removal["epoch"], removal["reason"], removal["who"]) in listed, f"after a restore, lus events lacks {removal}")
        for event in (*restores, *self._removals):
            qa.require(event["who"].startswith("client."), f"an event names no cephx user: {event}")
        self.world.site.checked["restores in the history"] += len(restores)
        self.world.site.checked["removals in the history"] += len(self._removals)
