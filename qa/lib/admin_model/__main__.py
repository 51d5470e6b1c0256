"""The command line of the model test."""

import argparse
import itertools
import json
import math
import os
import sys
import time
from collections.abc import Callable
from typing import Any

import qa
from admin_model.action import ACTIONS
from admin_model.episodes import PROFILES, Outcome, Runner, Step
from admin_model.site import Daemons, Site

# Starts a line on stdout that asks the parent process to act on a daemon.
REQUEST = "request:"


class AskParent:
    """The daemons of a teuthology job. The task reads each request, and answers with a line of JSON when it is done."""

    def _ask(self, verb: str, id_: str, argument: str = "") -> Any:
        # One write, so that the output of another thread cannot split the line.
        os.write(sys.stdout.fileno(), f"\n{REQUEST} {verb} {id_} {argument}\n".encode())
        answer = sys.stdin.readline()
        qa.require(answer, f"the request {verb} for lus.{id_} was not answered")
        reply = json.loads(answer)
        qa.require(not (reply and "error" in reply), f"the request {verb} for lus.{id_} failed: {reply}")
        return reply

    def kill(self, id_: str) -> None:
        self._ask("kill", id_)

    def stop(self, id_: str) -> None:
        self._ask("stop", id_)

    def start(self, id_: str) -> None:
        self._ask("start", id_)

    def native_status(self, id_: str) -> dict[str, Any]:
        return self._ask("native_status", id_)

    def set_native_io(self, id_: str, mode: str) -> None:
        self._ask("set_native_io", id_, mode)

    def swap_native_paths(self, id_: str, paths: str) -> str:
        old = self._ask("native_paths", id_)["lus_native_paths"]
        self._ask("set_native_paths", id_, paths)
        return str(old or "none").replace(" ", ",")


def _steps(text: str) -> list[Step]:
    steps = [step.split(":") for step in text.split(",")]
    if any(len(step) != 2 or step[1] not in ACTIONS for step in steps):
        raise argparse.ArgumentTypeError(f"expected NUMBER:ACTION,... with these actions: {' '.join(ACTIONS)}")
    return [(int(number), name) for number, name in steps]


def _factor(text: str) -> tuple[str, float]:
    name, _, factor = text.partition("=")
    if name not in (known := {"faults", *ACTIONS, *(action.group for action in ACTIONS.values())}):
        raise argparse.ArgumentTypeError(f"expected NAME=FACTOR with one of these names: {' '.join(sorted(known))}")
    return name, float(factor)


def _arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="admin-model", description="A seeded random test of administration.")
    parser.add_argument("--seed", type=int, default=qa.seed(), help="seed of the first episode (default: QA_SEED, or random)")
    parser.add_argument("--seconds", type=float, default=0, help="run episodes with the following seeds for this long (default: one episode)")
    parser.add_argument("--steps", type=int, default=30, help="steps in an episode (default: 30)")
    parser.add_argument("--replay", type=_steps, metavar="NUMBER:ACTION,...", help="run these steps of the seed, as a failure prints them")
    parser.add_argument("--profile", choices=PROFILES, help="area to stress (default: depends on the seed)")
    parser.add_argument("--weight", type=_factor, action="append", default=[], metavar="NAME=FACTOR", help="scale an action, a group or `faults`")
    parser.add_argument("--shorten", type=float, default=300, metavar="SECONDS", help="time for shortening a failure (default: 300)")
    parser.add_argument("--pool", action="append", help="pool for images (default: rbd)")
    parser.add_argument("--data-pool", action="append", default=[], help="pool for the data of images")
    parser.add_argument("--exclusive", action="store_true", help="nobody else uses the cluster: also kill daemons, change the whole map and lus_native_io")
    parser.add_argument("--verbose", action="store_true", help="print each command")
    return parser.parse_args(words)


def _report(options: argparse.Namespace, runner: Runner, seed: int, failed: Outcome) -> qa.Failed:
    qa.say(f"seed {seed} fails: {failed.failure}\n" + "\n".join(failed.history))
    runner.is_verbose = False
    shortest = runner.shorten(seed, failed, options.shorten)
    if shortest is not failed:
        qa.say("the shortest list of commands that fails:\n" + "\n".join(shortest.history))
    steps = ",".join(f"{number}:{name}" for number, name in shortest.steps)
    return qa.Failed(f"{shortest.failure}\nto repeat it, with the same pools and weights: --seed {seed} --replay {steps}")


def main(words: list[str], daemons: Callable[[], Daemons]) -> Site:
    options = _arguments(words)
    site = Site(qa.Cluster.given(), options.pool or ["rbd"], options.data_pool, daemons() if options.exclusive else None)
    runner = Runner(site, dict(options.weight), options.profile, options.verbose)
    deadline, total = time.monotonic() + options.seconds, 0
    with site.prepared():
        for seed in itertools.count(options.seed):
            outcome = runner.run(seed, options.replay) if options.replay else runner.draw(seed, options.steps, deadline if options.seconds else math.inf)
            if outcome.failure:
                raise _report(options, runner, seed, outcome)
            total += len(outcome.steps)
            qa.say(f"seed {seed} ({runner.profile_of(seed)}): {len(outcome.steps)} steps passed, {total} in all")
            if time.monotonic() >= deadline:
                break
    qa.say("succeeded/refused: " + ", ".join(f"{verb} {count[True]}/{count[False]}" for verb, count in sorted(site.counts.items())))
    qa.say("checked: " + ", ".join(f"{count} {what}" for what, count in sorted(site.checked.items())))
    return site


if __name__ == "__main__":
    qa.run_check(lambda: main(sys.argv[1:], AskParent))
