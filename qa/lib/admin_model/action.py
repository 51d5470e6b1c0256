"""The table of actions. An action chooses its arguments, runs commands, and applies their effect to the model."""

import dataclasses
from collections.abc import Callable, Mapping

from admin_model.choice import Choices, NotApplicable
from admin_model.world import World

Body = Callable[[World, Choices], None]


@dataclasses.dataclass(frozen=True)
class Action:
    body: Body
    group: str
    weight: float
    # The action may run while a long command does.
    overlaps: bool

    def __str__(self) -> str:
        return self.body.__name__


ACTIONS: dict[str, Action] = {}


def action(group: str, weight: float, overlaps: bool = False) -> Callable[[Body], Body]:
    def register(body: Body) -> Body:
        ACTIONS[body.__name__] = Action(body, group, weight, overlaps)
        return body

    return register


def perform(world: World, choices: Choices, candidates: list[Action], factors: Mapping[str, float], ran: Callable[[Action], None] = lambda _: None) -> None:
    """Runs one of the candidates that is applicable, and tells `ran`, even if it fails. `factors` scales the weights of actions or groups, by name."""
    for chosen in choices.ranked("action", candidates, lambda it: it.weight * factors.get(str(it), factors.get(it.group, 1))):
        touched = len(world.touched)
        try:
            chosen.body(world, choices)
        except NotApplicable:
            del world.touched[touched:]
            continue
        except Exception:
            ran(chosen)
            raise
        ran(chosen)
        return
