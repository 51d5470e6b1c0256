"""Builds all Rust test programs in one cargo run, and runs them without cargo.

Cargo locks its target folder and runs one test program at a time. Running the programs directly lets them overlap with clippy and with each other.
"""

import dataclasses
import json
import pathlib
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import build
import steps
from steps import Context, Outcome

CLUSTER_FEATURE = "cluster-tests"
# The test programs run without cargo, which would take this seed from .cargo/config.toml.
PROPERTY_SEED = {"PROPTEST_RNG_SEED": "1"}
# A program often ends with one long test, during which a second program can use the other cores.
PROGRAMS_AT_ONCE = 2


@dataclasses.dataclass(frozen=True)
class Program:
    """A test executable."""

    # The name of the cargo target, such as `data_path`.
    name: str
    path: str
    # The folder of its package. Cargo runs tests there.
    folder: str
    needs_cluster: bool


def programs_of(messages: Iterable[str]) -> list[Program]:
    """The test programs that cargo's JSON messages announce."""
    found = []
    for message in (json.loads(line) for line in messages if line.startswith("{")):
        if message["reason"] == "compiler-artifact" and message["executable"] and message["profile"]["test"]:
            target, folder = message["target"], pathlib.Path(message["manifest_path"]).parent
            found.append(Program(target["name"], message["executable"], str(folder), CLUSTER_FEATURE in target.get("required-features", [])))
    return sorted(found, key=lambda program: program.path)


class RustTests:
    """The test programs of one run of tools/check."""

    def __init__(self, cargo: str, environment: Mapping[str, str], selection: Sequence[str] = build.ALL_FEATURES) -> None:
        """`selection` has cargo's arguments for the profile and the programs."""
        self._cargo, self._environment, self._selection = cargo, environment, selection
        self._programs: list[Program] = []

    def build(self, context: Context, limit: int) -> Outcome:
        """Builds the test programs, and the binaries of their packages."""
        words = [self._cargo, "test", "--locked", *self._selection, "--no-run"]
        outcome = steps.run_command(context, words, self._environment, limit)
        if outcome.failed:
            return outcome
        # Everything is built, so this run only lists the artifacts.
        listed = subprocess.run([*words, "--message-format=json"], cwd=build.ROOT, env=self._environment, capture_output=True, text=True, check=False)
        self._programs = programs_of(listed.stdout.splitlines())
        return outcome if listed.returncode == 0 else Outcome(failed=1, reason="cargo cannot list the test programs")

    def run(self, context: Context, wanted: Callable[[Program], bool], arguments: Sequence[str], environment: Mapping[str, str], limit: int) -> Outcome:
        """Runs the wanted programs and counts their tests. Programs that share a cluster run one after the other."""
        programs = list(filter(wanted, self._programs))
        at_once = 1 if len(programs) < 2 or any(program.needs_cluster for program in programs) else PROGRAMS_AT_ONCE

        def run_program(program: Program, log: pathlib.Path) -> Outcome:
            words = ["env", "--chdir", program.folder, program.path, *arguments]
            outcome: Outcome = steps.run_command(context, words, {**PROPERTY_SEED, **self._environment, **environment}, limit, log_path=log)
            return outcome

        outcomes = []
        with tempfile.TemporaryDirectory(dir=context.log.parent) as folder, ThreadPoolExecutor(at_once) as pool:
            logs = [context.log if at_once == 1 else pathlib.Path(folder, str(index)) for index in range(len(programs))]
            for log, outcome in zip(logs, pool.map(run_program, programs, logs), strict=True):
                if log != context.log:
                    with context.log.open("ab") as whole:
                        whole.write(log.read_bytes())
                if outcome.timed_out:
                    pool.shutdown(cancel_futures=True)
                    return outcome
                outcomes.append(outcome)
        outcome = steps.by_test_results(any(each.failed for each in outcomes), context.log)
        # A failed step shows the end of its log, which may belong to a program that passed.
        text = context.log.read_text(errors="replace")
        with context.log.open("a") as log:
            log.writelines(re.findall(r"^---- .*?(?=^stack backtrace:|^---- |^failures:)", text, re.MULTILINE | re.DOTALL))
        return outcome
