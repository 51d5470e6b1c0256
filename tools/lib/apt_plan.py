"""Asks apt what an installation would do, and finds the packages that cannot be installed without a downgrade or a removal."""

import dataclasses
import os
import re
import subprocess
from collections.abc import Sequence

from ui import Failure

# Words for apt-get that only work together, such as two packages at one version.
Unit = tuple[str, ...]


@dataclasses.dataclass(frozen=True)
class Plan:
    """The result of `apt-get --simulate install`."""

    # NAME=VERSION of each package that apt would fetch.
    fetches: list[str]
    # What the machine would lose, such as `remove qemu-utils`.
    losses: list[str]
    # apt's message if it finds no solution.
    error: str = ""

    @property
    def is_safe(self) -> bool:
        return not self.losses and not self.error


def simulate(words: Sequence[str]) -> Plan:
    """Changes nothing, and does not need root."""
    argv = ["apt-get", "--simulate", "--no-install-recommends", "install", *words]
    done = subprocess.run(argv, env={**os.environ, "LC_ALL": "C"}, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        unmet = re.findall(r"(?m)^ .*(?:Depends|Breaks|Conflicts): .*", done.stdout)
        return Plan([], [], "\n".join([*unmet, done.stderr.strip() or f"apt-get exited with {done.returncode}"]))
    installs = re.findall(r"(?m)^Inst (\S+) (?:\[(\S+)\] )?\((\S+)", done.stdout)
    losses = [f"downgrade {name} from {old} to {new}" for name, old, new in installs if old and _is_older(new, old)]
    losses += [f"remove {name}" for name in re.findall(r"(?m)^(?:Remv|Purg) (\S+)", done.stdout)]
    return Plan([f"{name}={new}" for name, _, new in installs], losses)


def split(*parts: Sequence[Unit]) -> tuple[list[str], list[Unit]]:
    """The words that apt can install together without a loss, and the remaining units.

    A simulation takes seconds, so each part is tried whole, and bisected only if it conflicts."""
    safe: list[str] = []

    def conflicting(part: Sequence[Unit]) -> list[Unit]:
        words = [word for unit in part for word in unit]
        plan = simulate([*safe, *words])
        if plan.is_safe:
            safe.extend(words)
            return []
        # Without package lists every part would fail.
        if re.search("Unable to locate package|has no installation candidate", plan.error):
            raise Failure(f"apt-get cannot install the packages:\n{plan.error}", "check apt's sources")
        half = len(part) // 2
        return [*conflicting(part[:half]), *conflicting(part[half:])] if half else list(part)

    return safe, [unit for part in parts if part for unit in conflicting(part)]


def _is_older(version: str, other: str) -> bool:
    return subprocess.run(["dpkg", "--compare-versions", version, "lt", other], check=False).returncode == 0
