"""The confidence interval of a median, from order statistics. It assumes only that the rounds are independent."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

# Five rounds are the fewest that reach this. With up to seven, the interval is their whole range.
CONFIDENCE = 0.9


class Interval(NamedTuple):
    """Contains the true median with the probability `confidence`."""

    low: float
    high: float
    confidence: float

    @property
    def is_level(self) -> bool:
        """Whether a ratio with this interval shows no difference."""
        return self.low <= 1 <= self.high


def of_median(values: Sequence[float]) -> Interval:
    """The narrowest symmetric interval that reaches CONFIDENCE. With too few values it is their range, with a lower confidence."""
    ordered, count = sorted(values), len(values)

    def confidence(dropped: int) -> float:
        # The median lies outside if at most `dropped` values are on one side of it.
        return 1 - 2 * sum(math.comb(count, below) for below in range(dropped + 1)) / (1 << count)

    dropped = 0
    while confidence(dropped + 1) >= CONFIDENCE:
        dropped += 1
    return Interval(ordered[dropped], ordered[-1 - dropped], confidence(dropped))


def is_narrow(values: Sequence[float], percent: float) -> bool:
    """Whether the interval reaches CONFIDENCE, and its width is at most this share of the median."""
    found = of_median(values)
    return found.confidence >= CONFIDENCE and found.high - found.low <= statistics.median(values) * percent / 100
