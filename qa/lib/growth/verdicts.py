"""Decides from a run's samples whether each figure levels off, and how fast it grows otherwise. No I/O."""

import collections
import dataclasses
import statistics
from collections.abc import Sequence

# Two for each quarter of the run.
SAMPLES_MIN = 8
HOUR_S, YEAR_S = 3600, 365 * 86_400
# The events of the year to which growth is projected: a weekly crash, 100 new disks and hosts a day, and hourly snapshots of 10 disks.
YEAR = {"crash": 52, "restart": 104, "visit": 36_500, "snapshot": 87_600}


@dataclasses.dataclass(frozen=True)
class Sample:
    """The state of a healthy cluster between two steps of the run."""

    seconds: float
    # How often each kind of event has happened so far.
    events: dict[str, int]
    values: dict[str, int]
    # Each daemon's `up_from`. A restart in place changes it, but not the pid.
    instances: dict[str, int]


@dataclasses.dataclass(frozen=True)
class Figure:
    """A measured value. It must level off, unless it has a `limit` or a `rate_max`."""

    name: str
    is_bytes: bool = False
    # A rise counts only beyond this amount, and beyond this share of the value.
    noise: float = 0
    noise_share: float = 0
    # The event with which it grows by design: either up to `limit`, or forever by at most `rate_max` each time.
    event: str = ""
    limit: float | None = None
    rate_max: float | None = None

    def show(self, value: float, sign: str = "") -> str:
        for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
            if self.is_bytes and abs(value) >= size:
                return f"{value / size:{sign},.1f} {unit}"
        number = f"{value:{sign},.0f}" if abs(value) >= 10 else f"{value:{sign}.2g}"
        return f"{number} B" if self.is_bytes else number


@dataclasses.dataclass(frozen=True)
class Verdict:
    text: str
    # Whether the figure grows beyond its design.
    is_leak: bool = False


def longest_instance(samples: Sequence[Sample], daemon: str) -> list[Sample]:
    """The samples of a daemon's longest life. A restart frees whatever has leaked."""
    lives = collections.defaultdict(list)
    for sample in samples:
        lives[sample.instances[daemon]].append(sample)
    return max(lives.values(), key=len, default=[])


def quarters(values: Sequence[float]) -> list[float]:
    """The median of each quarter."""
    return [statistics.median(values[len(values) * part // 4 : len(values) * (part + 1) // 4]) for part in range(4)]


def judge(figure: Figure, samples: Sequence[Sample]) -> Verdict:
    """The first quarter is the warm-up. A figure grows if the last quarter is above the second, and it has not stopped rising by the third."""
    if len(samples) < SAMPLES_MIN:
        return Verdict(f"no verdict from {len(samples)} samples")
    if figure.rate_max is not None:
        return _judge_rate(figure, figure.rate_max, samples[0], samples[-1])
    values = [sample.values[figure.name] for sample in samples]
    if figure.limit is not None and max(values) > figure.limit:
        return Verdict(f"reached {figure.show(max(values))}, above its limit of {figure.show(figure.limit)}", is_leak=True)
    _, second, third, last = quarters(values)
    rise, noise = last - second, max(figure.noise, figure.noise_share * second)
    is_noise = rise <= noise or last - third <= noise / 4
    # A steady rise of any size is reported, because a small leak looks like that.
    if is_noise and not (third - second >= rise / 4 > 0 and last - third >= rise / 4):
        return Verdict(f"levels off ({figure.show(rise, '+')} since the second quarter)")

    def for_each(event: str) -> list[str]:
        count = _rise([sample.events.get(event, 0) for sample in samples])
        return [f"{figure.show(rise / count)} for each {event}"] if count else []

    per_second = rise / _rise([sample.seconds for sample in samples])
    hourly = f"{figure.show(per_second * HOUR_S)} an hour"
    if figure.limit is not None:
        return Verdict(f"grows by {[*for_each(figure.event), hourly][0]}, up to {figure.show(figure.limit)}")
    rates = " or ".join([*for_each("visit"), *for_each("round"), hourly])
    growth = f"{rates}: {figure.show(per_second * YEAR_S)} in a year of this load"
    return Verdict(f"still rises, within the noise, by {growth}") if is_noise else Verdict(f"grows by {growth}", is_leak=True)


def _rise(values: Sequence[float]) -> float:
    _, second, _, last = quarters(values)
    return last - second


def _judge_rate(figure: Figure, rate_max: float, first: Sample, last: Sample) -> Verdict:
    rise = last.values[figure.name] - first.values[figure.name]
    count = last.events.get(figure.event, 0) - first.events.get(figure.event, 0)
    is_leak = rise > rate_max * count + figure.noise
    if rise <= 0:
        return Verdict("does not grow")
    if not count:
        return Verdict(f"{figure.show(rise, '+')} without any {figure.event}", is_leak)
    text = f"grows by {figure.show(rise / count)} for each {figure.event}"
    if figure.event in YEAR:
        text += f": {figure.show(rise / count * YEAR[figure.event])} in a year with {YEAR[figure.event]:,}"
    return Verdict(f"{text}, but at most {figure.show(rate_max)} each is expected" if is_leak else text, is_leak)
