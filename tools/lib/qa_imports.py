"""Finds the Python files of qa/lib that a check or a suite imports, directly or indirectly."""

import functools
import pathlib
import re
from collections.abc import Iterable

_IMPORT = re.compile(r"(?m)^\s*(?:from ([\w.]+) import (\([^)]*\)|.*)|import ([\w.]+))")


@functools.cache
def of_check(root: pathlib.Path, name: str) -> frozenset[str] | None:
    """The paths relative to `root`, or None if there is no such check."""
    check = root / "qa/checks" / name
    return _closure(root, [check]) if check.is_file() else None


@functools.cache
def of_suite(root: pathlib.Path, name: str) -> frozenset[str] | None:
    """The imports of the tasks and workunits that the suite names, or None if there is no such suite."""
    suite = root / "qa/suites/lus" / name
    if not suite.is_dir():
        return None
    words = {"lusd", *(word for path in suite.rglob("*.yaml*") for word in re.findall(r"[\w-]+", path.read_text()))}
    programs = [path for path in (*root.glob("qa/tasks/*.py"), *root.glob("qa/workunits/*/*")) if path.stem in words]
    # A task may run a package of its own name as a program, as lus_admin_model does.
    return _closure(root, [*programs, *(root / "qa/lib" / path.stem.removeprefix("lus_") / "__main__.py" for path in programs)])


@functools.cache
def of_any(root: pathlib.Path) -> frozenset[str]:
    """The files that tests reach only by an import. Those of `vm` and `teuth` also run as the programs qa/vm and qa/run."""
    found = _closure(root, [*root.glob("qa/checks/*"), *root.glob("qa/tasks/*.py"), *root.glob("qa/workunits/*/*")])
    return frozenset(path for path in found if not path.startswith(("qa/lib/vm/", "qa/lib/teuth/")))


def _closure(root: pathlib.Path, programs: Iterable[pathlib.Path]) -> frozenset[str]:
    found: set[str] = set()
    left = list(programs)
    while left:
        new = _direct(root, left.pop()) - found
        found |= new
        left += [root / path for path in new]
    return frozenset(found)


@functools.cache
def _direct(root: pathlib.Path, program: pathlib.Path) -> frozenset[str]:
    modules: set[str] = set()
    for package, names, module in _IMPORT.findall(program.read_text(errors="replace") if program.is_file() else ""):
        modules |= {module or package, (module or package).partition(".")[0], *(f"{package}.{name}" for name in re.findall(r"\w+", names))}
    candidates = (f"qa/lib/{module.replace('.', '/')}{ending}" for module in modules for ending in (".py", "/__init__.py"))
    return frozenset(path for path in candidates if (root / path).is_file())
