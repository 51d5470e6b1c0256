"""The stored results of tools/check, from which `--resume` continues. Each tier has its last run, and copies of earlier ones."""

import dataclasses
import json
import pathlib
import shutil
import subprocess
import time
from collections.abc import Sequence
from typing import Any

from sources import Sources
from steps import Outcome, Step
from ui import Failure

DIRTY = "-dirty"
# The subfolder with the copies of earlier runs.
EARLIER = "earlier"


@dataclasses.dataclass(frozen=True)
class Result:
    """The outcome of one step, and the commit that it tested."""

    outcome: Outcome
    seconds: float
    commit: str
    # Of all its processes and daemons. None if the step has run no command.
    cpu_seconds: float | None = None
    # The digests of the product's source and of the step's own files. A pass is valid while both are unchanged.
    product: str = ""
    own_files: str = ""
    # As in Step.
    reduced: bool = False
    # In seconds since the epoch. It orders the results of different runs.
    ended: float = 0

    @property
    def is_pass(self) -> bool:
        """A skipped step has not passed: the machine may be able to run it now."""
        return self.outcome.passed > 0 and not (self.outcome.failed or self.outcome.skipped)

    def outdated(self, step: str, sources: Sources) -> str | None:
        """Why the result does not hold for these files, or None if it holds."""
        if self.product != sources.product:
            return f"the product's source has changed since it ran on {self.commit}"
        if self.own_files != sources.own_files(step):
            return f"its files have changed since it ran on {self.commit}"
        return None

    def retry_line(self, step: str) -> str:
        return f"{step}: needed another try after it failed on {self.commit}: {self.outcome.reason or 'a test failed'}"


def _result(stored: dict[str, Any]) -> Result:
    result = Result(**stored | {"outcome": Outcome(**stored["outcome"])})
    numbers, texts = (result.outcome.passed, result.outcome.failed, result.outcome.skipped, result.ended), (result.commit, result.outcome.reason)
    if not (all(isinstance(each, int | float) for each in numbers) and all(isinstance(each, str) for each in texts)):
        raise ValueError("a field of a result has the wrong type")
    return result


def commit_of(root: pathlib.Path) -> str:
    """The commit of a checkout, with `-dirty` if it has uncommitted or untracked files."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=root, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False).stdout.strip()

    commit = git("rev-parse", "--short=12", "HEAD") or "unknown"
    return commit + DIRTY if git("--no-optional-locks", "status", "--porcelain") else commit


@dataclasses.dataclass
class Run:
    """One run of a tier. It is saved after each step, so it survives a kill."""

    path: pathlib.Path
    commit: str
    sources: Sources
    # The command line's choice of steps. A resumed run makes the choice again, and so includes new steps.
    selection: dict[str, object]
    results: dict[str, Result] = dataclasses.field(default_factory=dict)
    # Every failed try of each step. A later pass must not hide a rare fault.
    failures: dict[str, list[Result]] = dataclasses.field(default_factory=dict)
    # Results of stages that this invocation does not run. They are saved, but do not count for its exit status.
    unselected: set[str] = dataclasses.field(default_factory=set)
    # Only for the tiers that explore. The others derive their seed from the product's source.
    fresh_seed: int | None = None

    @classmethod
    def new(cls, path: pathlib.Path, commit: str, sources: Sources, selection: dict[str, object]) -> "Run":
        """Replaces the run at `path`, but keeps its failures on the same product. A single stage also keeps the other results."""
        try:
            last = cls.last(path.parent, path.stem, commit, sources)
        except Failure:
            return cls(path, commit, sources, selection)
        return cls(path, commit, sources, selection, last.results if selection.get("stage") else {}, last.failures)

    @classmethod
    def last(cls, folder: pathlib.Path, tier: str | None, commit: str, sources: Sources) -> "Run":
        """The last run of `tier`, or of any tier, without the failures of other products. Its new results belong to `commit`."""
        path = max(folder.glob(f"{tier or '*'}.json"), key=lambda path: path.stat().st_mtime_ns, default=None)
        if path is None:
            raise Failure(f"this checkout has no run{f' of --{tier}' if tier else ''} to resume", "start one without --resume")
        run = cls._read(path, commit, sources)
        run.failures = {name: [each for each in tries if each.product == sources.product] for name, tries in run.failures.items()}
        return run

    @classmethod
    def all(cls, folder: pathlib.Path, commit: str, sources: Sources) -> list["Run"]:
        """The last run of each tier."""
        return [cls._read(path, commit, sources) for path in sorted(folder.glob("*.json"))]

    @classmethod
    def _read(cls, path: pathlib.Path, commit: str, sources: Sources) -> "Run":
        try:
            stored = json.loads(path.read_text())
            results = {name: _result(result) for name, result in stored["results"].items()}
            failures = {name: list(map(_result, tries)) for name, tries in stored["failures"].items()}
            return cls(path, commit, sources, dict(stored["selection"]), results, failures, fresh_seed=stored.get("fresh_seed"))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise Failure(f"{path} is damaged: {error}", "remove it") from None

    @property
    def seed(self) -> int:
        return self.sources.seed if self.fresh_seed is None else self.fresh_seed

    def save(self) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        partial = self.path.with_suffix(".partial")
        stored = {"selection": self.selection, "fresh_seed": self.fresh_seed, "results": self.results, "failures": self.failures}
        partial.write_text(json.dumps(stored, default=dataclasses.asdict, indent=1))
        partial.replace(self.path)

    def keep_copy(self) -> None:
        """Copies what is stored before this invocation changes it. A release needs those passes, and must see those failures."""
        if self.path.exists():
            copy = self.path.parent / EARLIER / f"{self.path.stem}-{time.time_ns()}.json"
            copy.parent.mkdir(exist_ok=True)
            shutil.copy(self.path, copy.with_suffix(".partial"))
            copy.with_suffix(".partial").replace(copy)

    def has_passed(self, name: str) -> bool:
        return name in self.results and self.results[name].is_pass

    def has_valid_pass(self, name: str) -> bool:
        return self.has_passed(name) and not self.outdated(name)

    def outdated(self, name: str) -> str | None:
        return self.results[name].outdated(name, self.sources)

    def has_failed(self, name: str) -> bool:
        return name in self.results and self.results[name].outcome.failed > 0

    def begin(self, steps: Sequence[Step]) -> None:
        """Drops the earlier results of the steps that run again."""
        for step in steps:
            self.results.pop(step.name, None)
        self.save()

    def earlier(self) -> dict[str, Outcome]:
        """The stored outcomes that count for this invocation."""
        return {name: result.outcome for name, result in self.results.items() if name not in self.unselected}

    def record(self, name: str, outcome: Outcome, seconds: float, cpu_seconds: float | None = None, reduced: bool = False) -> None:
        if self.sources.refresh() and not self.commit.endswith(DIRTY):
            self.commit += DIRTY
        cpu_seconds = None if cpu_seconds is None else round(cpu_seconds, 1)
        own_files = self.sources.own_files(name)
        self.results[name] = Result(outcome, round(seconds, 1), self.commit, cpu_seconds, self.sources.product, own_files, reduced, time.time())
        if outcome.failed:
            self.failures.setdefault(name, []).append(self.results[name])
        self.save()

    def retries(self) -> list[str]:
        """One line for each failed try of a step that has passed since."""
        return [each.retry_line(name) for name, tries in self.failures.items() if self.has_passed(name) for each in tries]

    def table(self) -> list[str]:
        """One line for each result: commit, verdict, time and step."""
        return [
            f"{result.commit:18}  {'failed' if self.has_failed(name) else 'ok' if self.has_passed(name) else 'skipped':7}  {result.seconds:5.0f} s  {name}"
            for name, result in self.results.items()
        ]
