"""A Ceph cluster that several steps of tools/check share."""

import pathlib
import subprocess
from collections.abc import Sequence

import build
import cpu_time
import steps
from cluster import Cluster
from steps import Context, Outcome, Step

VSTART = build.ROOT / "tools" / "vstart"
LIMIT_S = 600


class SharedCluster:
    """Started before the first step that uses it, and destroyed after the last."""

    def __init__(self, name: str, folder: pathlib.Path, lusds: int, profile: str, keep: bool) -> None:
        self.name, self._folder, self._lusds, self._profile, self._keep = name, folder, lusds, profile, keep
        self.start_step, self.stop_step = f"{name} starts", f"{name} stops"
        self._started = False
        self._crashes: set[str] = set()

    def exports(self) -> dict[str, str]:
        """The environment of `tools/vstart env`."""
        return Cluster(self._folder).exports()

    def stopped(self) -> list[str]:
        """The daemons that are not running."""
        return Cluster(self._folder).stopped()

    def around(self, chosen: Sequence[Step]) -> list[Step]:
        """`chosen`, with the steps that start and stop this cluster if any step uses it. Its users run one after the other."""
        users = [index for index, step in enumerate(chosen) if step.cluster is self]
        if not users:
            return list(chosen)
        first, last = chosen[users[0]], chosen[users[-1]]
        start = Step(self.start_step, self._start, beside=first.beside, needs=first.needs)
        previous = start
        for index in users:
            chosen[index].after += (previous.name,)
            chosen[index].needs += (start.name,)
            previous = chosen[index]
        stop = Step(self.stop_step, self._stop, beside=last.beside, after=(last.name,), needs=(start.name,))
        return [*chosen[: users[0]], start, *chosen[users[0] : users[-1] + 1], stop, *chosen[users[-1] + 1 :]]

    def run(self, step: Step, context: Context) -> Outcome:
        """Restarts the daemons that an earlier step left stopped, and runs `step`. It fails if a daemon has crashed since the previous step."""
        stopped = self.stopped()
        if stopped:
            context.note(f"restarts {' '.join(stopped)}")
            if self._vstart(context, "up", "--no-build").failed:
                return Outcome(failed=1, reason=f"{' '.join(stopped)} did not start again")
        # An earlier step has started the daemons, so they are not among this step's processes.
        cluster = Cluster(self._folder)
        used = cpu_time.of_trees(filter(None, (cluster.process(name).pid() for name in cluster.names())))
        outcome: Outcome = step.run(context)
        context.add_cpu(sum(max(seconds - used[pid], 0) for pid, seconds in cpu_time.of_trees(used).items()))
        before, self._crashes = self._crashes, set(Cluster(self._folder).crashes())
        if self._crashes - before:
            return Outcome(failed=1, reason=f"a daemon crashed: see {self._folder}/crash")
        return outcome

    def end(self) -> None:
        """Destroys the cluster after an interruption or a failed start."""
        if self._started and not self._keep:
            subprocess.run([VSTART, "destroy", "--dir", self._folder], stdin=subprocess.DEVNULL, capture_output=True, check=False)

    def _start(self, context: Context) -> Outcome:
        self._vstart(context, "destroy")
        # A failed start can leave processes too.
        self._started = True
        return self._vstart(context, "up", "--osds", "1", "--lusds", str(self._lusds), "--profile", self._profile, "--no-build")

    def _stop(self, context: Context) -> Outcome:
        crashes = Cluster(self._folder).crashes()
        if crashes:
            context.log.write_text("".join(f"{name}\n" for name in crashes))
            self._keep = True
            return Outcome(failed=1, reason=f"a daemon crashed: see {self._folder}/crash")
        if self._keep:
            return Outcome(passed=1, reason=f"kept: tools/vstart status --dir {self._folder}")
        outcome = self._vstart(context, "destroy")
        self._started = bool(outcome.failed)
        return outcome

    def _vstart(self, context: Context, verb: str, *words: str) -> Outcome:
        return steps.run_command(context, [VSTART, verb, "--dir", self._folder, *words], build.environment(), LIMIT_S)
