"""The measured times of the release test's steps. `tools/check --save-times` merges those of the recorded runs into the table."""

import dataclasses
import json
import pathlib
from collections.abc import Sequence

from results import Run
from ui import Failure

TABLE = pathlib.Path(__file__).with_name("step-times.json")


@dataclasses.dataclass(frozen=True)
class Times:
    """One measurement of a step that passed."""

    seconds: float
    cpu_seconds: float
    commit: str

    @property
    def cores(self) -> float:
        return self.cpu_seconds / max(self.seconds, 1)


def load(path: pathlib.Path = TABLE) -> dict[str, Times]:
    try:
        return {name: Times(float(row["seconds"]), float(row["cpu_seconds"]), row["commit"]) for name, row in json.loads(path.read_text()).items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise Failure(f"cannot read {path}: {error}", "restore it from git") from None


def save(runs: Sequence[Run], names: set[str], path: pathlib.Path = TABLE) -> int:
    """Renews the row of each step from its newest pass in `runs`, and returns the number of those rows. Rows that are not in `names` are dropped."""
    new = {
        name: Times(result.seconds, result.cpu_seconds, result.commit)
        for name, result in sorted((item for run in runs for item in run.results.items()), key=lambda item: item[1].ended)
        if name in names and result.is_pass and not result.reduced and result.cpu_seconds is not None
    }
    rows = [f"\n {json.dumps(name)}: {json.dumps(dataclasses.asdict(times))}" for name, times in sorted((load(path) | new).items()) if name in names]
    path.write_text("{" + ",".join(rows) + "\n}\n")
    return len(new)
