"""Random choices that stay the same when other steps are left out, so that a failing list of steps can be shortened."""

import hashlib
import math
from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")


class NotApplicable(Exception):
    """An action has nothing to work on. It has not changed anything."""


class Choices:
    """The choices of one step. Each depends only on the seed, the step's number, the question and the option's own name (rendezvous hashing)."""

    def __init__(self, key: str) -> None:
        self.key = key

    def fraction(self, question: str) -> float:
        digest = hashlib.blake2b(f"{self.key}/{question}".encode(), digest_size=6).digest()
        return (int.from_bytes(digest, "big") + 0.5) / 2**48

    def chance(self, question: str, probability: float) -> bool:
        return self.fraction(question) < probability

    def ranked(self, question: str, options: Iterable[T], weight: Callable[[T], float] = lambda _: 1) -> list[T]:
        """The options with a positive weight, in random order. Heavier ones tend to come first."""
        possible = [option for option in options if weight(option) > 0]
        return sorted(possible, key=lambda option: -math.log(self.fraction(f"{question}/{option}")) / weight(option))

    def one(self, question: str, options: Iterable[T], weight: Callable[[T], float] = lambda _: 1) -> T:
        ranked = self.ranked(question, options, weight)
        if not ranked:
            raise NotApplicable
        return ranked[0]
