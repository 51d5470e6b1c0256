"""The mutants and their results, which are kept in a file with one line of JSON for each."""

import dataclasses
import json
import pathlib
from collections.abc import Sequence

from mutation.areas import Area

CAUGHT, TIMEOUT, MISSED = "caught", "timeout", "missed"
# The mutant does not compile.
UNVIABLE = "unviable"
# The code of a missed mutant has changed or is gone.
REMOVED = "removed"


@dataclasses.dataclass(frozen=True)
class Mutant:
    # Stays the same when other lines of the file change.
    key: str
    name: str
    package: str
    file: str
    diff: str


@dataclasses.dataclass(frozen=True)
class Result:
    area: str
    key: str
    name: str
    outcome: str
    # The test that has failed.
    by: str
    seconds: float


def _share(results: Sequence[Result]) -> str:
    caught = sum(result.outcome in (CAUGHT, TIMEOUT) for result in results)
    viable = caught + sum(result.outcome == MISSED for result in results)
    return f"{caught}/{viable} {caught / viable:4.0%}" if viable else "-"


class Results:
    """The first and the last result of each mutant."""

    def __init__(self, path: pathlib.Path) -> None:
        self._path = path
        self._first: dict[str, Result] = {}
        self._last: dict[str, Result] = {}
        for line in path.read_text().splitlines() if path.exists() else ():
            self._remember(Result(**json.loads(line)))

    def _remember(self, result: Result) -> None:
        self._first.setdefault(result.key, result)
        self._last[result.key] = result

    def add(self, result: Result) -> None:
        with self._path.open("a") as file:
            file.write(json.dumps(dataclasses.asdict(result)) + "\n")
        self._remember(result)

    def has(self, mutant: Mutant) -> bool:
        return mutant.key in self._last

    def is_missed(self, mutant: Mutant) -> bool:
        return self.has(mutant) and self._last[mutant.key].outcome == MISSED

    def note_removed(self, area: Area, mutants: Sequence[Mutant]) -> None:
        """Records the missed mutants that are no longer among the area's `mutants`."""
        keys = {mutant.key for mutant in mutants}
        for result in list(self._last.values()):
            if result.area == area.name and result.outcome == MISSED and result.key not in keys:
                self.add(dataclasses.replace(result, outcome=REMOVED, seconds=0))

    def report(self, areas: Sequence[Area]) -> str:
        names = [area.name for area in areas]
        lines = [f"missed: {result.name}" for result in self._last.values() if result.outcome == MISSED and result.area in names]
        row = "{:14}{:>16}{:>16}{:>10}{:>10}{:>9}{:>10}".format
        lines.append(row("area", "caught at first", "caught now", "timeouts", "unviable", "removed", "s/mutant"))
        for title, chosen in [*((name, [name]) for name in names), ("all", names)]:
            first, last = ([result for result in results.values() if result.area in chosen] for results in (self._first, self._last))
            counts = (sum(result.outcome == outcome for result in last) for outcome in (TIMEOUT, UNVIABLE, REMOVED))
            lines.append(row(title, _share(first), _share(last), *counts, round(sum(result.seconds for result in first) / max(len(first), 1))))
        return "\n".join(lines)
