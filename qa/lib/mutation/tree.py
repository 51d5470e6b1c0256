"""A copy of the sources with its own build, in which mutants are applied and tested.

cargo-mutants only generates the mutants. Its own runner builds all test programs before it runs the first, and here a unit test often
catches a mutant in a fraction of the time that the daemon's build takes.
"""

import collections
import contextlib
import fcntl
import hashlib
import json
import os
import pathlib
import re
import resource
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence

from mutation.areas import Area, Tests
from mutation.results import CAUGHT, MISSED, TIMEOUT, UNVIABLE, Mutant, Result

ROOT = pathlib.Path(__file__).resolve().parents[3]
# The seeds are those of the default tier of tools/check.
ENVIRONMENT = {"CARGO_INCREMENTAL": "1", "LUS_SIM_SEEDS": "10", "PROPTEST_RNG_SEED": "1", "RUST_BACKTRACE": "0"}
# Tests count as hung after this many seconds, plus a multiple of their time without a mutant.
TIMEOUT_SECONDS, TIMEOUT_FACTOR = 15, 3
BASELINE_SECONDS_MAX = 1800
# A mutant can allocate in an endless loop.
TEST_BYTES_MAX = 8 << 30


class Failure(Exception):
    """The run cannot go on."""


class Tree:
    def __init__(self, folder: pathlib.Path) -> None:
        self._sources, self._target = folder / "sources", folder / "build"
        self._sources.mkdir(parents=True, exist_ok=True)
        self._lock = (folder / "lock").open("w")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Failure(f"another run uses {folder}") from None
        cargo_bin = pathlib.Path(os.environ.get("CARGO_HOME", pathlib.Path.home() / ".cargo")) / "bin"
        self._environment = {**os.environ, **ENVIRONMENT, "CARGO_TARGET_DIR": str(self._target), "PATH": f"{os.environ['PATH']}:{cargo_bin}"}
        self._baselines: dict[Tests, float] = {}
        self._copy_sources()

    def _copy_sources(self) -> None:
        """Writes only the files that differ, so that cargo rebuilds little. That also undoes the mutant of a killed run."""
        listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=ROOT, text=True)
        copies = {self._sources / name: ROOT / name for name in listed.split("\0") if (ROOT / name).is_file()}
        for path in self._sources.rglob("*"):
            if path.is_file() and path not in copies:
                path.unlink()
        for copy, original in copies.items():
            if not copy.exists() or copy.read_bytes() != original.read_bytes():
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(original.read_bytes())

    @contextlib.contextmanager
    def _process(self, words: Sequence[str], folder: pathlib.Path, errors: int) -> Iterator["subprocess.Popen[str]"]:
        """Starts a program, and kills it and its children at the end."""
        with subprocess.Popen(
            words, cwd=folder, env=self._environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, errors="replace", process_group=0
        ) as process:
            try:
                yield process
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)

    def _cargo(self, *words: str) -> tuple[int, str, str]:
        with self._process(["cargo", *words], self._sources, subprocess.PIPE) as cargo:
            output, errors = cargo.communicate()
        return cargo.returncode, output, errors

    def mutants(self, area: Area, seed: int) -> list[Mutant]:
        """The mutants of an area, in an order that depends only on the seed."""
        if gone := [file for file in area.files if not (self._sources / file).exists()]:
            raise Failure(f"{gone[0]} does not exist: correct qa/lib/mutation/areas.py")
        status, output, errors = self._cargo("mutants", "--list", "--json", "--workspace", *(f"--file={file}" for file in area.files))
        if status:
            raise Failure(f"cannot list the mutants. `cargo install --locked cargo-mutants` installs the tool.\n{errors}")
        seen: collections.Counter[str] = collections.Counter()
        mutants = []
        for listed in json.loads(output):
            change = "\n".join(line for line in listed["diff"].splitlines() if line.startswith(("-", "+")))
            seen[change] += 1
            key = hashlib.sha256(f"{change} {seen[change]}".encode()).hexdigest()[:16]
            mutants.append(Mutant(key, listed["name"], listed["package"], listed["file"], listed["diff"]))
        return sorted(mutants, key=lambda mutant: hashlib.sha256(f"{seed} {mutant.key}".encode()).digest())

    def test(self, mutant: Mutant, area: Area) -> Result:
        stages = [tests for tests in area.tests if tests.package in (None, mutant.package)]
        for tests in stages:
            self._measure_baseline(tests)
        begun, path = time.monotonic(), self._sources / mutant.file
        original = path.read_bytes()
        outcome, by = MISSED, ""
        try:
            subprocess.run(["patch", "--quiet", "--force", path], input=mutant.diff, text=True, check=True)
            for tests in stages:
                program = self._build(tests)
                outcome, by = self._run(program, tests, TIMEOUT_SECONDS + TIMEOUT_FACTOR * self._baselines[tests]) if program else (UNVIABLE, "")
                if outcome != MISSED:
                    break
        finally:
            path.write_bytes(original)
        return Result(area.name, mutant.key, mutant.name, outcome, by, round(time.monotonic() - begun, 1))

    def _measure_baseline(self, tests: Tests) -> None:
        """Requires that the tests pass without a mutant. They would otherwise catch every mutant."""
        if tests in self._baselines:
            return
        name, program = " ".join(tests.program), self._build(tests)
        if not program:
            raise Failure(f"`cargo test {name}` does not compile")
        begun = time.monotonic()
        outcome, by = self._run(program, tests, BASELINE_SECONDS_MAX)
        if outcome != MISSED:
            raise Failure(f"`cargo test {name}` fails without a mutant: {by or outcome}")
        self._baselines[tests] = time.monotonic() - begun
        print(f"  baseline {self._baselines[tests]:4.0f} s  {name}", flush=True)

    def _build(self, tests: Tests) -> tuple[str, pathlib.Path] | None:
        """Returns the program and the folder of its package, or None if the compiler rejects the source."""
        status, output, errors = self._cargo("test", "--locked", "--no-run", "--message-format=json", *tests.program)
        messages = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        if status:
            # An error of the linker or of a full disk has no place in the source.
            if any(it["reason"] == "compiler-message" and it["message"]["level"] == "error" and it["message"]["spans"] for it in messages):
                return None
            raise Failure(f"cargo has failed:\n{errors}")
        built = next(it for it in messages if it["reason"] == "compiler-artifact" and it["profile"]["test"])
        return built["executable"], pathlib.Path(built["manifest_path"]).parent

    def _run(self, program: tuple[str, pathlib.Path], tests: Tests, limit: float) -> tuple[str, str]:
        """Runs tests until the first one fails. Returns the outcome, and the name of that test."""
        begun = time.monotonic()
        with self._process([program[0], "--test-threads=4", *tests.filters], program[1], subprocess.DEVNULL) as process:
            resource.prlimit(process.pid, resource.RLIMIT_DATA, (TEST_BYTES_MAX, TEST_BYTES_MAX))
            timer = threading.Timer(limit, process.kill)
            timer.start()
            try:
                for line in process.stdout or ():
                    if line.startswith("running 0 tests"):
                        raise Failure(f"no test matches {' '.join(tests.filters)}: correct qa/lib/mutation/areas.py")
                    if failed := re.match(r"test (\S+) .*\.\.\. FAILED", line):
                        return CAUGHT, failed[1]
                status = process.wait()
            finally:
                timer.cancel()
        if status == 0:
            return MISSED, ""
        return (TIMEOUT, "") if time.monotonic() - begun >= limit else (CAUGHT, f"exit status {status}")
