"""Maps changed files to the steps of `tools/check --full` that cover them.

A check names its code in `# covers:` lines, and a suite in its file covers.txt. qa/README.md describes both."""

import fnmatch
import functools
import pathlib
import re
import subprocess
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from build import ROOT
from ui import Failure

EVERYTHING = ("*",)
SIMULATION = "whole simulation"

# Rust tests, unit tests of the tools, and pages for developers. A check or a suite covers one only if it names that very file.
TESTS_AND_NOTES = "*/tests/* */test_*.py doc/internals/* qa/*.md lusd/*.md lus-map/*.md tools/README.md tools/lus/*README.md".split()
# A change of these files selects only the steps that cover them. Any other file, such as one of lus-map, can break every step and selects all.
CONTAINED = """
    lusd/block/* lusd/completion/* lusd/iscsi/* lusd/iscsi-tcp/* lusd/native/* lusd/nvme/* lusd/nvme-tcp/* lusd/peer/* lusd/portal-helper/*
    lusd/rados/* lusd/raft/* lusd/rbd/* lusd/sam/* lusd/scsi/* lusd/tasks/* lusd/tcp/*
    lusd/control/src/map* lusd/control/src/owner* lusd/control/src/portals* lusd/control/src/rados*
    lusd/src/admin* lusd/src/crash* lusd/src/log* lusd/src/metrics*

    tools/ansible/* tools/container/* tools/debian/* tools/firewalld/* tools/helm/* tools/lus/* tools/mgr/* tools/mkdocs/* tools/monitoring/*
    tools/needrestart/* tools/package tools/release tools/rpm/* tools/site
    tools/lib/abi.py tools/lib/benchmark_chart.py tools/lib/ceph-16.2-symbols.txt tools/lib/cross.py tools/lib/demo.py tools/lib/layout.py
    tools/lib/lint.py tools/lib/package.py tools/lib/package_*.py tools/lib/prebuilt.py tools/lib/release*.py tools/lib/site_*.py
    tools/lib/step-times.json tools/lib/third_party.py

    qa/bench/* qa/ceph-bugs qa/checks/* qa/fresh qa/fuzz/* qa/interfaces/* qa/load/* qa/lus/* qa/micro/* qa/released/* qa/run qa/simulate
    qa/mutants qa/lib/mutation/*
    qa/suites/lus/* qa/tasks/* qa/workunits/*
    qa/clients/crash_librbd.c qa/clients/fast_clock.c qa/clients/hang_open.c qa/clients/kill_after_prepare.c qa/clients/nbd_server.c qa/clients/session.c
    qa/clients/hang_map.c qa/clients/pause_snapshot.c
    qa/lib/admin_model/* qa/lib/cephadm_lab/* qa/lib/cut_off/* qa/lib/differential/* qa/lib/host_test/* qa/lib/no_retry/* qa/lib/nvme_linux/*
    qa/lib/growth/* qa/lib/outages/* qa/lib/placement/* qa/lib/san_boot/* qa/lib/stretch/* qa/lib/teuth/*
    qa/lib/admin.py qa/lib/build-released qa/lib/crashing.py qa/lib/health_checks/health_inventory.py qa/lib/health_checks/health_scenarios.py
    qa/lib/initiator.py qa/lib/late_write.py qa/lib/manual/production_guide.py qa/lib/mixed_versions.py qa/lib/native* qa/lib/nvme_host.py
    qa/lib/portals/portal_switch.py qa/lib/portals/portal_testbed.py qa/lib/released_state.py qa/lib/slow_relay.py qa/lib/spec_samples.py
    qa/lib/stable_names.py qa/lib/systems/ansible_nodes.py

    doc/* ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md LICENSE README.md SECURITY.md
    .ci/* .github/* .gitignore clippy.toml deny.toml pyproject.toml rustfmt.toml
""".split()

_DATA_PATH = "lusd/block/* lusd/completion/* lusd/iscsi/* lusd/iscsi-tcp/* lusd/rbd/* lusd/sam/* lusd/scsi/* lusd/tasks/* lusd/tcp/*"
_INITIATORS = "qa/load/src/iscsi* qa/load/src/nvme* qa/load/src/wire.rs"
_HARNESS = "qa/lib/teuth/* qa/lus/* qa/run qa/tasks/* qa/workunits/* !qa/tasks/lus_boot.py !qa/tasks/lus_nvme.py"
# The steps without a header: the pattern of their names, the code that they cover, and their own tests.
OTHER_STEPS = (
    (
        f"{SIMULATION} *",
        f"{_DATA_PATH} {_INITIATORS} lusd/nvme*/src/* lusd/peer/* lusd/raft/* lusd/control/src/* lus-map/*",
        "lusd/tests/simulation/*",
    ),
    ("hostile peers", f"{_DATA_PATH} {_INITIATORS}", "lusd/tests/hostile/* lusd/tests/data_path/gateway.rs lusd/tests/data_path/initiator*"),
    ("microbench", f"{_DATA_PATH} lusd/src/admin* lusd/src/crash* lusd/src/log* lusd/src/metrics*", "qa/bench/micro* qa/micro/*"),
    (
        "fuzz",
        "lusd/iscsi/* lusd/native/* lusd/nvme/* lusd/rados/* lusd/sam/* lusd/scsi/* tools/lus/spec/*"
        " tools/lus/src/config/executor.rs tools/lus/src/config/import* tools/lus/src/config/spec* qa/fuzz/*",
        "",
    ),
    ("timing", "", "lusd/ceph/tests/* qa/load/tests/*"),
    ("qa runner", _HARNESS, "qa/tests/suites/* qa/tests/test_runner.py qa/tests/workunits/*"),
    ("suite *", _HARNESS, ""),
)


class Rule(NamedTuple):
    """Selects the steps that match `step` for the files that match one of `globs`, and none of those that begin with `!`."""

    step: str
    globs: Sequence[str]
    # Whether the globs also reach TESTS_AND_NOTES.
    has_tests: bool = False

    def covers(self, path: str, is_test_or_note: bool) -> bool:
        if is_test_or_note and not self.has_tests:
            return path in self.globs
        return _matches(path, self.globs) and not _matches(path, (glob[1:] for glob in self.globs if glob.startswith("!")))


@functools.cache
def rules(root: pathlib.Path = ROOT) -> tuple[Rule, ...]:
    """One rule for each line of a header. A check or a suite also covers its own files."""
    found = [rule for step, code, tests in OTHER_STEPS for rule in (Rule(step, code.split()), Rule(step, tests.split(), has_tests=True))]
    for check in sorted(path for path in root.glob("qa/checks/*") if path.is_file()):
        lines = re.findall(r"(?m)^# covers: (.*)$", check.read_text(errors="replace"))
        found += [Rule(f"qa {check.name}", line.split()) for line in (f"qa/checks/{check.name}", *lines)]
    for suite in sorted(root.glob("qa/suites/lus/[!.]*")):
        found.append(Rule(f"suite {suite.name}", [f"qa/suites/lus/{suite.name}/*"]))
        listing = suite / "covers.txt"
        for line in filter(None, listing.read_text().splitlines() if listing.exists() else ()):
            job, colon, globs = line.partition(": ")
            if not colon or job.partition(" ")[0] != suite.name:
                raise Failure(f"{listing}: cannot read the line '{line}'", f"write '{suite.name}: GLOB ...' or '{suite.name} JOB: GLOB ...'")
            found.append(Rule(f"suite {job}", globs.split()))
    return tuple(found)


def patterns_of(path: str, root: pathlib.Path = ROOT) -> tuple[str, ...]:
    """The patterns of the step names that cover a file."""
    is_test_or_note = _matches(path, TESTS_AND_NOTES)
    if not is_test_or_note and not _matches(path, CONTAINED):
        return EVERYTHING
    return tuple(dict.fromkeys(rule.step for rule in rules(root) if rule.covers(path, is_test_or_note)))


def names_file(step: str, path: str) -> bool:
    """Whether a step's own rules name a file. A file that selects every step does not count for that reason alone."""
    is_test_or_note = _matches(path, TESTS_AND_NOTES)
    return any(fnmatch.fnmatchcase(step, rule.step) and rule.covers(path, is_test_or_note) for rule in rules())


def _matches(text: str, patterns: Iterable[str]) -> bool:
    return bool(_compiled(tuple(patterns)).match(text))


@functools.cache
def _compiled(globs: tuple[str, ...]) -> "re.Pattern[str]":
    """One expression for all globs, because each run of tools/check matches every file against every rule."""
    return re.compile("|".join(map(fnmatch.translate, globs)) or "(?!)")


def covering(paths: Iterable[str], names: Sequence[str]) -> set[str]:
    """The step names in `names` that cover at least one of `paths`."""
    patterns = {pattern for path in paths for pattern in patterns_of(path)}
    return {name for pattern in patterns for name in fnmatch.filter(names, pattern)}


def default_revision(root: pathlib.Path) -> str:
    """The current branch's upstream, or `main` if it has none."""
    known = (name for name in ("@{upstream}", "main") if _git(root, "rev-parse", "--verify", "--quiet", name).returncode == 0)
    return next(known, "HEAD")


def merge_base(root: pathlib.Path, revision: str) -> str:
    """The commit at which the history left `revision`."""
    base = _git(root, "merge-base", "--end-of-options", revision, "HEAD")
    if base.returncode != 0:
        raise Failure(f"cannot compare with '{revision}': {base.stderr.strip() or 'no common history'}", "name a commit, a branch or a tag")
    return base.stdout.strip()


def paths_since(root: pathlib.Path, revision: str) -> list[str]:
    """The files that have changed since the history left `revision`, including uncommitted and untracked files."""
    base = merge_base(root, revision)
    # Both names of a renamed file count.
    listings = (_git(root, "diff", "--name-only", "--no-renames", "-z", base), _git(root, "ls-files", "--others", "--exclude-standard", "-z"))
    for listing in listings:
        if listing.returncode != 0:
            raise Failure(f"git cannot list the changed files: {listing.stderr.strip()}")
    return sorted({path for listing in listings for path in listing.stdout.split("\0") if path})


def _git(root: pathlib.Path, *words: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(["git", *words], cwd=root, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False)
