"""Runs episodes of random steps, and shortens the list of steps of one that fails."""

import contextlib
import dataclasses
import itertools
import time
from collections.abc import Iterable, Mapping

import qa
from admin_model import (  # noqa: F401 (they register the actions)
    access_actions,
    backup_actions,
    cluster_actions,
    disk_actions,
    group_actions,
    import_actions,
    key_actions,
    location_actions,
    long_actions,
    native_actions,
    nvme_actions,
    old_spec_actions,
    portal_actions,
    protection_actions,
    return_actions,
    schedule_actions,
    setting_actions,
    spec_actions,
    tls_actions,
)
from admin_model.access_oracle import AccessOracle
from admin_model.action import ACTIONS, perform
from admin_model.choice import Choices
from admin_model.history import History
from admin_model.protections import Watch
from admin_model.site import Site
from admin_model.verify import verify
from admin_model.world import World

_FEW = {"groups": 0.3, "schedules": 0.3, "backups": 0.3, "holds": 0.3, "native": 0.3}
_RARE = {"keys": 0.1, "access": 0.1, "cluster": 0.1, "disks": 0.3, "long": 0.3, "placement": 0.5, "snapshots": 0.15}
# Each episode stresses one area: the actions of its first steps, and factors for the weights of the others.
PROFILES: dict[str, tuple[tuple[str, ...], dict[str, float]]] = {
    "chains": (
        ("create", "clone", "clone"),
        {"access": 0, "keys": 0, "cluster": 0, "disks": 0.25, "placement": 0.5, "specs": 0, "schedules": 0.1, "groups": 0.3},
    ),
    "everything": (("create", "clone"), {"access": 0.25, "keys": 0.25}),
    "access": (("create", "create", "add_host", "back_up_map"), {"snapshots": 0.1, "long": 0.15, "disks": 0.3, "placement": 0.3, "cluster": 1.5, **_FEW}),
    "disks": (("create", "create"), {"access": 0.05, "keys": 0.05, "disks": 1.5, **_FEW}),
    "specs": (("create", "create", "save_export"), {**_RARE, **_FEW, "specs": 5, "save_export": 2, "rename": 6, "detach": 4, "remove": 2, "cluster": 0.5}),
    "backups": (("create", "create", "add_schedule"), {**_RARE, "backups": 3, "specs": 0.3, "back_up_map": 1, "restore_map": 1, "snapshots": 0.4}),
    "native": (("create", "snapshot"), {**_RARE, "native": 3, "snapshots": 0.6, "specs": 0, "schedules": 0, "groups": 0.1, "backups": 0.3}),
    "nvme": (("create", "create", "create_or_remove_subsystem", "map_namespace"), {**_RARE, **_FEW, "nvme": 2, "back_up_map": 1, "restore_map": 1}),
    "keys": (
        ("create", "add_host", "create_or_remove_subsystem", "set_keys", "back_up_map"),
        {**_RARE, **_FEW, "keys": 2, "access": 0.4, "remove_host": 4, "remove_tls_key": 3, "nvme": 0.5, "back_up_map": 4, "restore_map": 2},
    ),
}
FAULT_CHANCE = 0.07

# The number of a step, and its action. Without an action, one is drawn.
Step = tuple[int, str | None]
_attempts = itertools.count(1)


@dataclasses.dataclass
class Outcome:
    steps: list[Step]
    history: list[str]
    failure: str | None


@dataclasses.dataclass
class Runner:
    site: Site
    # Factors that replace those of the profiles.
    factors: Mapping[str, float]
    profile: str | None
    is_verbose: bool

    def profile_of(self, seed: int) -> str:
        return self.profile or list(PROFILES)[seed % len(PROFILES)]

    def draw(self, seed: int, count: int, deadline: float) -> Outcome:
        """Starts no step after the deadline."""
        first = PROFILES[self.profile_of(seed)][0]
        steps = enumerate([*first, *[None] * (count - len(first))], 1)
        return self.run(seed, itertools.takewhile(lambda _: time.monotonic() < deadline, steps))

    def run(self, seed: int, steps: Iterable[Step]) -> Outcome:
        world = World(self.site, seed, next(_attempts), self.factors, self.is_verbose)
        outcome = Outcome([], world.history, None)
        factors = {**PROFILES[self.profile_of(seed)][1], **self.factors}
        try:
            world.begin()
            protections, access, history = Watch(world), AccessOracle(world), History(world)
            access.check()
            for number, name in steps:
                self._step(world, Choices(f"{seed}/{number}"), (number, name), {name: 1} if name else factors, outcome)
                protections.check()
                access.check()
                history.check()
            world.step, world.is_disturbed = "end", False
            long_actions.resume_all(world)
            backup_actions.finish_all(world)
            verify(world, True)
            access.check(everything=True)
            native_actions.compare_all(world)
        except qa.Failed as failure:
            outcome.failure = str(failure)
        finally:
            world.end()
        return outcome

    def _step(self, world: World, choices: Choices, step: Step, factors: Mapping[str, float], outcome: Outcome) -> None:
        number, name = step
        world.step, world.recent, world.touched, world.is_disturbed = str(number), world.touched or world.recent, [], False
        has_fault = self.site.daemons and choices.chance("fault", FAULT_CHANCE * self.factors.get("faults", 1))
        with cluster_actions.daemon_fails_meanwhile(world, choices) if has_fault else contextlib.nullcontext():
            perform(world, choices, [ACTIONS[name]] if name else list(ACTIONS.values()), factors, lambda it: outcome.steps.append((number, str(it))))
        verify(world, False)

    def shorten(self, seed: int, failed: Outcome, seconds: float) -> Outcome:
        """Leaves out ever smaller runs of steps, and keeps each shorter list that still fails. Timing can make a list pass that could fail."""
        deadline, size = time.monotonic() + seconds, max(1, len(failed.steps) // 2)
        while size:
            end = len(failed.steps) - 1
            while end > 0:
                if time.monotonic() > deadline:
                    return failed
                start = max(0, end - size)
                outcome = self.run(seed, failed.steps[:start] + failed.steps[end:])
                if outcome.failure:
                    failed = outcome
                    qa.say(f"it also fails with {len(failed.steps)} steps")
                end = min(start, len(failed.steps) - 1)
            size //= 2
        return failed
