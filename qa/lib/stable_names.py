"""Lists the names and defaults that doc/upgrade.md promises to keep, one in each line. qa/interfaces has the lists of the releases.

Tests of the programs keep the generated pages and the schema equal to the code."""

import json
import pathlib
import re
from collections.abc import Iterator

ROOT = pathlib.Path(__file__).resolve().parents[2]
SAVED = ROOT / "qa" / "interfaces"
# The kinds of line that need a cluster.
METRIC, DERIVED = "metric ", "derived "
# The defaults that have changed before 1.0.0.
CHANGED = {
    # This default now follows the cores, and still gives one client on a node with fewer than 16. doc/earlier-builds.md says so.
    "default lusd lus_data_clients = `1`": "default lusd lus_data_clients = `0`",
    # Both values mean encryption. CHANGELOG.md says so.
    "default lusd lus_peer_mode = `ceph`": "default lusd lus_peer_mode = `secure`",
}
# The REST API now refuses the edits that raised this check. CHANGELOG.md says so.
NEVER_RAISED = {"health LUS_RESTRICTION_DROPPED"}


def of_source(root: pathlib.Path) -> set[str]:
    def found(path: str, pattern: str) -> list[tuple[str, ...]]:
        return [it.groups() for it in re.finditer(pattern, (root / path).read_text(), re.MULTILINE)]

    schema = json.loads((root / "doc/spec.schema.json").read_text())
    routes = found("tools/lus/src/api/call.rs", r'"(api[^"]*)",\s*&\[([^]]*)\]')
    return {
        *(f"spec-key {name}.{key}" for name, it in {"spec": schema, **schema["definitions"]}.items() for key in it["properties"]),
        *(f"route {method.upper()} /{path}" for path, methods in routes for method in methods.split(", ")),
        *(f"health {code}" for (code,) in found("doc/health.md", r"^## (LUS_\w+)")),
        *(f"event {kind}" for (kind,) in found("lus-map/src/map/events.rs", r'^ +Self::\w+ => "(\w+)",')),
        *(f"alert {name}" for (name,) in found("tools/monitoring/lus-alerts.yml", r"- alert: \"?(\w+)")),
        *(f"default lusd {name} = {value or '(empty)'}" for name, value in found("doc/options.md", r"^\| `(\w+)` \| .+? \| (`[^`]*`|) \| .+ \|$")),
        *_defaults_of_lus((root / "doc/cli.md").read_text()),
    }


def _defaults_of_lus(reference: str) -> Iterator[str]:
    """Defaults that are described in a sentence are left out. qa/checks/interfaces observes those."""
    for section in reference.split("\n## "):
        command = section.partition("\n")[0].replace("Global options", "lus")
        for option, value in re.findall(r"(?m)^\| (?:`-\w`, )?`([^` ]+).*\[default: ([^ ;]+)[];]", section):
            yield f"default {command} {option} = {value}"


def of_metrics(scrape: str) -> set[str]:
    samples = re.findall(r"(?m)^(\w+)\{(.*)\} ", scrape)
    return {f"{METRIC}{name} {label}" for name, labels in samples for label in re.findall(r'(\w+)="[^"]*"', labels)}


def released() -> set[str]:
    return {CHANGED.get(line, line) for path in SAVED.glob("*.txt") for line in path.read_text().splitlines()} - NEVER_RAISED
