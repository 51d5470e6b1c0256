"""Digests of the files that a result of tools/check depends on: the product's source, and each step's own files."""

import fnmatch
import functools
import hashlib
import os
import pathlib
import subprocess
from collections.abc import Callable, Iterable, Mapping

import changed
import qa_imports

SEED_BITS = 30
# The files from which cargo builds `lusd` and `lus`, unless they match NOT_PRODUCT. `*` also matches `/`.
PRODUCT = ("Cargo.toml", "Cargo.lock", "rust-toolchain.toml", ".cargo/*", "lusd/*", "lus-map/*", "tools/lus/*", "tools/mgr/lus/*")
NOT_PRODUCT = ("*/tests/*", "*/tests.rs", "*/examples/*", "*.md")
# These files choose, order and record the steps. They cannot change whether the product passes one.
RUNNER = tuple(
    f"tools/lib/{name}.py" for name in "admission changed check core_tier qa_imports results schedule shared_results sources step_times steps tiers".split()
)
# No Rust test reads these files.
PYTHON_TESTS = ("qa/bench/*", "qa/checks/*", "qa/lib/*", "qa/suites/*", "qa/tasks/*", "qa/tests/*", "qa/workunits/*", "tools/lib/*", ".github/*")
_TOUCHED = "changed during the run"


class Sources:
    """The files of a checkout as a run found them at its start."""

    def __init__(self, root: pathlib.Path, read: Callable[[], Mapping[str, str]]) -> None:
        """`read` returns the path and the digest of each file."""
        self._root, self._read = root, read
        self._files = dict(read())
        self._own_files: dict[str, str] = {}
        self.product = self._digest(is_product)
        self.seed = int(self.product, 16) % (1 << SEED_BITS)

    @classmethod
    def of(cls, root: pathlib.Path) -> "Sources":
        return cls(root, lambda: files_of(root))

    def refresh(self) -> bool:
        """Returns whether a file has changed since the start. Later results that depend on it are valid for none of its versions."""
        now = self._read()
        touched = {path for path in {*self._files, *now} if now.get(path) != self._files.get(path)}
        self._files |= dict.fromkeys(touched, _TOUCHED)
        self.product = self._digest(is_product)
        if touched:
            self._own_files.clear()
        return bool(touched)

    def own_files(self, step: str) -> str:
        """The digest of the files besides the product's source that can change the result of a step."""
        if step not in self._own_files:
            self._own_files[step] = self._digest(lambda path: not is_product(path) and owns(self._root, step, path))
        return self._own_files[step]

    def _digest(self, is_wanted: Callable[[str], bool]) -> str:
        listing = "".join(f"{path}\0{digest}\0" for path, digest in sorted(self._files.items()) if is_wanted(path))
        return hashlib.sha256(os.fsencode(listing)).hexdigest()[:16]


def files_of(root: pathlib.Path) -> dict[str, str]:
    """The path and the digest of each file that git knows or would add, whether or not it is committed."""
    words = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(words, cwd=root, stdin=subprocess.DEVNULL, capture_output=True, check=False).stdout
    found = {}
    for name in map(os.fsdecode, filter(None, listed.split(b"\0"))):
        path = os.path.join(root, name)
        try:
            content = os.fsencode(os.readlink(path)) if os.path.islink(path) else pathlib.Path(path).read_bytes()
        except OSError:
            # The file was removed, or is the folder of another repository.
            continue
        found[name] = hashlib.sha256(content).hexdigest()
    return found


@functools.cache
def is_product(path: str) -> bool:
    return _matches(path, PRODUCT) and not _matches(path, NOT_PRODUCT)


def owns(root: pathlib.Path, step: str, path: str) -> bool:
    """Whether a file outside the product's source can change the result of a step."""
    kind, _, subject = ("suite smoke" if step == "harness" else step).partition(" ")
    if kind == "build" or step.endswith((" starts", " stops")):
        # These run again with each step that needs them.
        return False
    if step in ("tests", "tests data path") or step.startswith("cluster tests"):
        # The Rust tests also read the manual and the saved releases.
        return not _matches(path, PYTHON_TESTS)
    if step in ("clippy", "docs", "tests doc", "attach cycles"):
        return path.endswith((".rs", ".toml"))
    if step.startswith((changed.SIMULATION, "tests simulation")):
        return _is_covered(f"{changed.SIMULATION} part", path) and not _matches(path, PYTHON_TESTS)
    if step in ("hostile peers", "timing"):
        return _is_covered(step, path) and not _matches(path, PYTHON_TESTS)
    if step == "microbench":
        return _matches(path, ("qa/bench/micro*", "qa/micro/*", "qa/load/*"))
    suite = subject.partition(" ")[0]
    imported = qa_imports.of_check(root, subject) if kind == "qa" else qa_imports.of_suite(root, suite) if kind == "suite" else None
    if imported is None:
        # The lints and the tests of the tools, which are quick, and the steps that only --weekly and --soak have.
        return True
    if path in qa_imports.of_any(root) and _patterns_of(path) == changed.EVERYTHING:
        return path in imported
    return path in imported or _is_covered(f"{kind} {subject}", path) or _is_covered(f"{kind} {suite}", path)


def _is_covered(step: str, path: str) -> bool:
    """Whether `--changed` selects the step for this file."""
    return _matches(step, _patterns_of(path))


@functools.cache
def _patterns_of(path: str) -> tuple[str, ...]:
    is_unit_test = "/src/" in path and path.endswith("/tests.rs")
    return () if is_unit_test or path in RUNNER else changed.patterns_of(path)


def _matches(text: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatchcase(text, pattern) for pattern in patterns)
