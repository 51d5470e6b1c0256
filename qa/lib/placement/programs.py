"""Ceph's tools, which give the expected placement, and the example program of lusd-rados, which gives ours."""

import dataclasses
import difflib
import pathlib
import re
import sys

import qa

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import build  # noqa: E402

PG_LINE = re.compile(r"^(\d+)\.(\w+) raw \((\S+), p\S+\) up \((\S+), p(\S+)\) acting \((\S+), p(\S+)\)$", re.MULTILINE)
SHOWN_DIFFERENCES = 20


@dataclasses.dataclass(frozen=True)
class Pg:
    """One line of `osdmaptool --test-map-pgs-dump-all`."""

    pool: int
    seed: str
    raw: str
    up: str
    up_primary: str
    acting: str
    acting_primary: str

    @classmethod
    def all_in(cls, output: str) -> list["Pg"]:
        return [cls(int(pool), *rest) for pool, *rest in PG_LINE.findall(output)]

    def __str__(self) -> str:
        return f"{self.pool}.{self.seed} up ({self.up}, p{self.up_primary}) acting ({self.acting}, p{self.acting_primary})"


class CephTools:
    """Runs osdmaptool and crushtool, of this system or of the one below `root`."""

    def __init__(self, root: pathlib.Path | None = None) -> None:
        self._root = root
        self.version = self.run("osdmaptool", "--version").split()[2]
        self.release = int(self.version.split(".")[0])

    def run(self, *words: object) -> str:
        """Returns the tool's output. Paths must lie below `root`, if there is one."""
        root = self._root
        if root is not None:
            words = ("chroot", root, *(f"/{word.relative_to(root)}" if isinstance(word, pathlib.Path) else word for word in words))
        return qa.run(words).stdout


def build_example() -> pathlib.Path:
    """Builds the example, unless tools/check or tools/vstart has done so."""
    words = ["cargo", "build", "--locked", *build.ALL_FEATURES, "--example", "placement", "--manifest-path", qa.ROOT / "Cargo.toml"]
    qa.run(words, env=build.environment(), timeout=1200)
    return build.bin_dir("dev") / "examples" / "placement"


def describe(epoch: int, fsid: str, paused: bool, addresses: dict[int, str], pools: dict[int, str | None], pgs: list[Pg]) -> list[str]:
    """The expected output of `placement show`. `pools` gives the reason for which each pool is unsupported, if any."""
    lines = [f"epoch {epoch}", f"fsid {fsid.replace('-', '')}", f"reads {'paused' if paused else 'allowed'}"]
    lines += [f"osd.{osd} {address}" for osd, address in sorted(addresses.items())]
    for pool, reason in sorted(pools.items()):
        lines += [f"pool {pool} unsupported {reason}"] if reason else [str(pg) for pg in pgs if pg.pool == pool]
    return lines


def require_equal(subject: str, expected: list[str], example: pathlib.Path, *words: object) -> None:
    """Runs the example and fails with the first differences, if there are any."""
    ours = qa.run([example, *words]).stdout.splitlines()
    if ours != expected:
        differences = list(difflib.unified_diff(expected, ours, "Ceph", "lusd-rados", n=0, lineterm=""))
        raise qa.Failed("\n".join([f"{subject} differs:", *differences[:SHOWN_DIFFERENCES]]))
