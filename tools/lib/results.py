"""The stored results of tools/check, from which `--resume` continues. Each tier keeps its last run."""

import dataclasses
import json
import pathlib
import subprocess
from collections.abc import Sequence

from steps import Outcome, Step
from ui import Failure


@dataclasses.dataclass(frozen=True)
class Result:
    """The outcome of one step, and the commit that it tested."""

    outcome: Outcome
    seconds: float
    commit: str


def commit_of(root: pathlib.Path) -> str:
    """The commit of a checkout, with `-dirty` if it has uncommitted or untracked files."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=root, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False).stdout.strip()

    commit = git("rev-parse", "--short", "HEAD") or "unknown"
    return f"{commit}-dirty" if git("--no-optional-locks", "status", "--porcelain") else commit


@dataclasses.dataclass
class Run:
    """One run of a tier. It is saved after each step, so it survives a kill."""

    path: pathlib.Path
    commit: str
    # The command line's choice of steps. A resumed run makes the choice again, and so includes new steps.
    selection: dict[str, object]
    results: dict[str, Result] = dataclasses.field(default_factory=dict)

    @classmethod
    def last(cls, folder: pathlib.Path, tier: str | None, commit: str) -> "Run":
        """The last run of `tier`, or of any tier. Its new results belong to `commit`."""
        path = max(folder.glob(f"{tier or '*'}.json"), key=lambda path: path.stat().st_mtime_ns, default=None)
        if path is None:
            raise Failure(f"this checkout has no run{f' of --{tier}' if tier else ''} to resume", "start one without --resume")
        try:
            stored = json.loads(path.read_text())
            results = {name: Result(Outcome(**result["outcome"]), result["seconds"], result["commit"]) for name, result in stored["results"].items()}
            return cls(path, commit, dict(stored["selection"]), results)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise Failure(f"{path} is damaged: {error}", "start a new run without --resume") from None

    def save(self) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        results = {name: dataclasses.asdict(result) for name, result in self.results.items()}
        partial = self.path.with_suffix(".partial")
        partial.write_text(json.dumps({"selection": self.selection, "results": results}, indent=1))
        partial.replace(self.path)

    def has_passed(self, name: str) -> bool:
        """A skipped step has not passed: the machine may be able to run it now."""
        result = self.results.get(name)
        return result is not None and result.outcome.passed > 0 and not result.outcome.failed

    def has_failed(self, name: str) -> bool:
        return name in self.results and self.results[name].outcome.failed > 0

    def begin(self, steps: Sequence[Step]) -> None:
        """Drops the earlier results of the steps that run again."""
        for step in steps:
            self.results.pop(step.name, None)
        self.save()

    def record(self, name: str, outcome: Outcome, seconds: float) -> None:
        self.results[name] = Result(outcome, round(seconds, 1), self.commit)
        self.save()

    def table(self) -> list[str]:
        """One line for each result: commit, verdict, time and step."""
        return [
            f"{result.commit:14}  {'failed' if self.has_failed(name) else 'ok' if self.has_passed(name) else 'skipped':7}  {result.seconds:5.0f} s  {name}"
            for name, result in self.results.items()
        ]
