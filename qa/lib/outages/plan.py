"""The dimensions of the check, its command line, and the seeded sample of their combinations."""

import argparse
import dataclasses
import math
import os
import random
from collections.abc import Iterator, Mapping, Sequence

import qa

SHORT_S, LONG_S = 30, 8 * 60
# Ceph recovers from the other outages by itself, however long the OSD stays away.
LASTING = ("pause", "min-size", "no-quorum", "full")

# Each dimension is an option. An outage has one value of each of these.
OF_TRIAL = {
    "outage": {
        "silent-osd": "the OSD of node a stops answering",
        "lost-node": "node a loses power, with its monitor, OSD and daemon",
        "pause": "`ceph osd pause`",
        "min-size": "the OSDs of the nodes a and b are down",
        "no-quorum": "the monitors of the nodes a and b stop answering",
        "full": "the pools of the images reach their quota",
    },
    "map-copy": {"yes": "node a has the primary copy of the LUS map", "no": "it has no copy"},
    "meanwhile": {
        "nothing": "",
        "start": "lus.a was stopped before the outage, and starts; lus.b if node a is lost",
        "restart": "that daemon is restarted",
        "kill": "that daemon is killed, and starts after the outage",
        "move": "the disks move to lus.c",
        "settings": "the disks get other limits, and then move",
    },
}
# Several loads run in the same outage. Each has one value of each of these, and a host.
OF_LOAD = {
    "route": {
        "owner": "lus.a owns the disks, and has the host's first path",
        "forwarder": "lus.a owns the disks, and lus.b has that path",
        "other-owner": "lus.b owns the disks, and has that path",
        "other-forwarder": "lus.b owns the disks, and lus.a has that path",
    },
    "luns": {"1": "", "3": ""},
    "depth": {"one": "one command at a time", "window": "128 commands of 4 KiB", "large": "128 commands of 1 MiB"},
    "disk": {
        "plain": "objects of 4 MiB",
        "small-objects": "objects of 1 MiB",
        "large-objects": "objects of 32 MiB",
        "clone": "",
        "coded": "the data is in an erasure-coded pool",
        "limited": "with limits of LUS and of librbd",
    },
}


@dataclasses.dataclass(frozen=True)
class Load:
    host: str
    route: str
    luns: str
    depth: str
    disk: str

    def __str__(self) -> str:
        return f"--host {self.host} --route {self.route} --luns {self.luns} --depth {self.depth} --disk {self.disk}"

    @property
    def owner(self) -> str:
        return "b" if self.route.startswith("other") else "a"

    @property
    def first_path(self) -> str:
        return "a" if self.route in ("owner", "other-forwarder") else "b"


@dataclasses.dataclass(frozen=True)
class Trial:
    outage: str
    map_copy: str
    meanwhile: str
    seconds: int
    loads: tuple[Load, ...]

    def __str__(self) -> str:
        return f"--outage {self.outage} --map-copy {self.map_copy} --meanwhile {self.meanwhile} --seconds {self.seconds}"


def _deck(values: Sequence[str], dice: random.Random) -> Iterator[str]:
    """Draws every value once before it repeats one, so that even a small sample has them all."""
    while True:
        yield from dice.sample(values, len(values))


def sample(values: Mapping[str, Sequence[str]], count: int, seconds: int, dice: random.Random) -> list[Trial]:
    """Each trial has one load for each entry of `values["host"]`."""
    decks = {name: _deck(of_name, dice) for name, of_name in values.items()}

    def loads() -> tuple[Load, ...]:
        return tuple(dict.fromkeys(Load(host, *(next(decks[name]) for name in OF_LOAD)) for host in values["host"]))

    return [Trial(next(decks["outage"]), next(decks["map-copy"]), next(decks["meanwhile"]), seconds, loads()) for _ in range(count)]


def from_command_line(description: str | None, hosts: Mapping[str, str], usual_hosts: Sequence[str], count: int, is_long: bool) -> list[Trial]:
    """The trials that the command line selects. The long form has three times as many, and adds an outage of LONG_S."""
    dimensions = {**OF_TRIAL, "host": hosts, **OF_LOAD}
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    for name, choices in dimensions.items():
        lines = (f"{value}: {meaning}".removesuffix(": ") for value, meaning in choices.items())
        parser.add_argument(f"--{name}", dest=name, nargs="+", choices=choices, metavar="VALUE", help="\n".join(lines))
    parser.add_argument("--seconds", type=int, help=f"the length of each outage (default: {SHORT_S})")
    parser.add_argument("--trials", type=int, metavar="N", help=f"the number of outages (default: {count}, or as many as the options leave)")
    parser.add_argument("--seed", default=os.environ.get("QA_SEED") or str(random.randrange(1 << 32)), help="default: QA_SEED, or a random one")
    parser.add_argument("--list", action="store_true", help="print the sample, and run nothing")
    options = parser.parse_args()
    values = {name: getattr(options, name) or list(usual_hosts if name == "host" else choices) for name, choices in dimensions.items()}
    count = options.trials or min(count * (3 if is_long else 1), math.prod(len(values[name]) for name in OF_TRIAL))
    dice = random.Random(options.seed)
    trials = sample(values, count, options.seconds or SHORT_S, dice)
    lasting = [outage for outage in values["outage"] if outage in LASTING]
    if is_long and lasting and not options.seconds:
        trials += sample({**values, "outage": lasting}, 1, LONG_S, dice)
    qa.say(f"--seed {options.seed}: {len(trials)} outages")
    if options.list:
        print("\n".join(f"{trial} {load}" for trial in trials for load in trial.loads))
        parser.exit()
    return trials
