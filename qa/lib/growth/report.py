"""The figures of a run with their expected growth, the file of its samples, and the report that is made from that file."""

import contextlib
import dataclasses
import json
import pathlib
from collections.abc import Iterator

import ui
from growth import verdicts
from growth.verdicts import Figure, Sample

# The daemon that no fault restarts.
SURVIVOR = "a"
# The allocator's caches and the daemons' histories fill during the first half hour, which looks like a leak in a shorter run.
CONCLUSIVE_S = 3500
KIB, MIB = 1 << 10, 1 << 20

OF_DAEMON = (
    # The noise allows for the bounded tables that a run does not fill (doc/sizing.md).
    Figure("heap", is_bytes=True, noise=1 * MIB),
    Figure("anonymous memory", is_bytes=True, noise_share=0.1),
    Figure("resident memory", is_bytes=True, noise_share=0.1),
    Figure("threads", noise=5),
    Figure("descriptors", noise=8),
    Figure("helper's anonymous memory", is_bytes=True, noise=256 * KIB),
    Figure("helper's descriptors", noise=2),
)
# The parts of the pool that are still filling come apart from the rest, in which they would hide a leak.
OF_CLUSTER = (
    Figure(".lus bytes", is_bytes=True, noise=8 * KIB, event="visit", limit=16 * MIB),
    Figure(".lus objects", noise=3),
    Figure(".lus omap keys", noise=20, event="visit", limit=6000),
    Figure(".lus keys of increments", event="visit", limit=500),
    Figure(".lus keys of archived events", event="visit", limit=5100),
    Figure(".lus bytes of restrictions", is_bytes=True, event="visit", limit=8 * MIB),
    Figure(".lus bytes of secrets", is_bytes=True, event="visit", limit=1 * MIB),
    Figure(".lus other keys", noise=20),
    Figure(".lus other bytes", is_bytes=True, noise=16 * KIB),
    # One for the control client, and one for each data client.
    Figure("blocklist, lasting entries", noise=2, event="crash", rate_max=3),
    Figure("blocklist, brief entries", noise=4),
    Figure("OSD map bytes", is_bytes=True, noise=4 * KIB, event="crash", rate_max=200),
    # Two of them are the fence proof's.
    Figure("OSD epochs for the blocklist", noise=4, event="restart", rate_max=7),
    Figure("OSD epochs for snapshots", noise=20, event="snapshot", rate_max=5),
    # Ceph's own. LUS must cause none of them.
    Figure("OSD epochs for other reasons", noise=10, event="Ceph fault", rate_max=20),
)


class Journal:
    """A file with one JSON value on each line: the settings, a sample, or a problem. Each is written at once."""

    def __init__(self, path: pathlib.Path) -> None:
        self.path = path

    def append(self, kind: str, value: object) -> None:
        with self.path.open("a") as file:
            file.write(json.dumps({kind: dataclasses.asdict(value) if isinstance(value, Sample) else value}) + "\n")

    def report(self) -> "Report":
        report = Report()
        for line in self.path.read_text().splitlines():
            # A run that is killed can leave half a line.
            with contextlib.suppress(json.JSONDecodeError):
                entry = json.loads(line)
                report.settings |= entry.get("settings", {})
                report.samples += [Sample(**entry["sample"])] if "sample" in entry else []
                report.problems += [entry["problem"]] if "problem" in entry else []
        return report


@dataclasses.dataclass
class Report:
    settings: dict[str, object] = dataclasses.field(default_factory=dict)
    samples: list[Sample] = dataclasses.field(default_factory=list)
    problems: list[str] = dataclasses.field(default_factory=list)

    def _figures(self) -> Iterator[tuple[Figure, list[Sample], bool]]:
        """Each figure, its samples, and whether its growth fails the run."""
        for daemon in self.samples[0].instances:
            samples = verdicts.longest_instance(self.samples, daemon) if daemon == SURVIVOR else self.samples
            for figure in OF_DAEMON:
                yield dataclasses.replace(figure, name=f"lus.{daemon} {figure.name}"), samples, daemon == SURVIVOR
        for figure in OF_CLUSTER:
            yield figure, self.samples, True

    def _is_conclusive(self) -> bool:
        return self.samples[-1].seconds >= CONCLUSIVE_S

    def failures(self) -> list[str]:
        if not self.samples:
            return [*self.problems, "there is no sample"]
        found = list(self.problems)
        if len(life := verdicts.longest_instance(self.samples, SURVIVOR)) < len(self.samples):
            found.append(f"lus.{SURVIVOR} has restarted, so its figures cover only the time from {life[0].seconds:.0f} to {life[-1].seconds:.0f} s")
        if self._is_conclusive():
            events = self.samples[-1].events
            if events.get("round") and not events.get("failover to the survivor"):
                found.append(f"no disk has failed over to lus.{SURVIVOR}")
            judged = ((figure, verdicts.judge(figure, samples)) for figure, samples, counts in self._figures() if counts)
            found += [f"{figure.name} {verdict.text}" for figure, verdict in judged if verdict.is_leak]
        return found

    def text(self) -> str:
        lines = [", ".join(f"{name} {value}" for name, value in self.settings.items())]
        if self.samples:
            last = self.samples[-1]
            lines.append(f"{len(self.samples)} samples in {last.seconds / 60:.1f} minutes. Events:")
            lines += [f"{count:8,}  {event}" for event, count in sorted(last.events.items())]
            rows = [_row(figure, samples) for figure, samples, _ in self._figures()]
            lines += ["", ui.table(["FIGURE", "FIRST", "QUARTER 2", "QUARTER 3", "QUARTER 4", "PEAK", "VERDICT"], rows), ""]
            lines.append(f"A quarter's figure is its median. The daemons other than lus.{SURVIVOR} restart, so their figures decide nothing.")
            if not self._is_conclusive():
                lines.append("In less than an hour, caches are still filling and small leaks do not show. The verdicts of this run decide nothing.")
        return "\n".join([*lines, *(f"problem: {failure}" for failure in self.failures())]) + "\n"


def _row(figure: Figure, samples: list[Sample]) -> list[str]:
    values = [sample.values[figure.name] for sample in samples]
    medians = [figure.show(median) for median in verdicts.quarters(values)[1:]] if len(values) >= verdicts.SAMPLES_MIN else ["-"] * 3
    return [figure.name, figure.show(values[0]), *medians, figure.show(max(values)), verdicts.judge(figure, samples).text]
