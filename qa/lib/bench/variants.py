"""Configurations of the daemon or the OSDs that take turns within a run. The side SIDE+NAME is SIDE, with the same disk, under the variant NAME."""

import copy
import dataclasses
import os
import re
import shlex
from collections.abc import Sequence

import clusters
from bench import osds, sides


@dataclasses.dataclass
class Variant:
    """The differences from the cluster's own configuration."""

    flags: list[str] = dataclasses.field(default_factory=list)
    osd_flags: list[str] = dataclasses.field(default_factory=list)
    wrapper: list[str] = dataclasses.field(default_factory=list)
    program: str | None = None

    def command(self, argv: Sequence[str]) -> list[str]:
        """The daemon's command line under this variant."""
        if self.program and not clusters.supports_nvme(self.program):
            argv = [word for word in argv if not str(word).startswith("--lus-nvme-")]
        return [*self.wrapper, self.program or argv[0], *argv[1:], *self.flags]


def parse(arguments: Sequence[Sequence[str]]) -> dict[str, Variant]:
    """The variants of `--variant NAME SETTING...`, by name. Raises ValueError."""
    found: dict[str, Variant] = {}
    for name, *settings in arguments:
        if not re.fullmatch(r"[a-z0-9.-]+", name) or name in found:
            raise ValueError(f"{name}: a name must be unique, and consist of a-z, 0-9, . and -")
        variant = found[name] = Variant()
        for setting in settings:
            key, _, value = setting.partition("=")
            if not key or not value:
                raise ValueError(f"{setting}: expected KEY=VALUE")
            if key == "program":
                variant.program = os.path.abspath(value)
            elif key == "wrapper":
                variant.wrapper = shlex.split(value)
            elif key.startswith("osd."):
                variant.osd_flags.append(f"--{setting.removeprefix('osd.')}")
            else:
                variant.flags.append(f"--{setting}")
    return found


def expand(names: Sequence[str], bases: Sequence[sides.Side]) -> list[sides.Side]:
    """The sides of `names`, as copies of their base sides."""
    by_name = {side.name: side for side in bases}
    made = [copy.copy(by_name[sides.base(name)]) for name in names]
    for side, name in zip(made, names, strict=True):
        side.name = name
    return made


class Switch:
    """Puts a side's variant into effect. What any variant restarts is restarted for every side, so that none has warmer caches."""

    def __init__(self, cluster: clusters.Cluster, bench: sides.Bench, variants: dict[str, Variant]) -> None:
        self._cluster, self._bench, self._variants = cluster, bench, variants

    def select(self, side: sides.Side, backend: str) -> None:
        if not self._variants:
            return
        variant = self._variants.get(side.name.partition("+")[2], Variant())
        restarts_osds = any(other.osd_flags for other in self._variants.values())
        daemons = self._cluster.daemons() if sides.base(side.name) in sides.LUSD_MODES else []
        for daemon in daemons:
            daemon.stop()
        if restarts_osds:
            osds.restart(self._cluster, variant.osd_flags)
        for daemon in daemons:
            daemon.argv = variant.command(daemon.argv)
            daemon.start()
            side.pid = daemon.pid
        self._bench.make_ready(side, backend, cold=restarts_osds)
