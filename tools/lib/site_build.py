"""Builds the manual as a web site with navigation and search in target/site, and prints the path of its first page.

The site needs no web server and no internet. The build fails on a broken link or anchor, and on a page that the
navigation lacks. The first run installs MkDocs from PyPI into target/tools/mkdocs."""

import argparse
import json
import pathlib
import shutil
import subprocess
import sys
import tempfile

import package
import packages
import site_pages
from build import ROOT
from ui import Failure, progress, report

SETTINGS = ROOT / "tools/mkdocs"
VENV = ROOT / "target/tools/mkdocs"
OUTPUT = ROOT / "target/site"


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog="tools/site", description=__doc__)
    parser.add_argument("--install", action="store_true", help="install the package python3-venv if it is missing")
    arguments = parser.parse_args()
    try:
        build_site(arguments.install)
    except Failure as failure:
        report(failure, parser.prog)
        return 1
    except KeyboardInterrupt:
        report(Failure("interrupted"), parser.prog)
        return 130
    print(OUTPUT / "index.html")
    return 0


def build_site(install: bool) -> None:
    """Replaces OUTPUT, but only if the build succeeds."""
    with tempfile.TemporaryDirectory(prefix="lus-site-") as folder:
        work = pathlib.Path(folder)
        site_pages.stage(ROOT, work / "docs")
        config = {
            "INHERIT": str(SETTINGS / "mkdocs.yml"),
            "site_name": f"LUS {package.cargo_version(ROOT)}",
            "hooks": [str(SETTINGS / "hooks.py")],
            "nav": site_pages.navigation(ROOT),
        }
        (work / "mkdocs.yml").write_text(json.dumps(config))
        _run(_python(install), "mkdocs", "build", "--config-file", work / "mkdocs.yml")
        if OUTPUT.exists():
            shutil.rmtree(OUTPUT)
        shutil.move(work / "site", OUTPUT)


def _python(install: bool) -> pathlib.Path:
    """The interpreter that has MkDocs. Its environment is rebuilt when the requirements or Python change."""
    python, stamp, requirements = VENV / "bin/python", VENV / "made-from", SETTINGS / "requirements.txt"
    wanted = requirements.read_text() + sys.version
    if not stamp.exists() or stamp.read_text() != wanted:
        packages.ensure(install, packages.VENV)
        progress("site", f"installing MkDocs into {VENV}")
        _run(pathlib.Path(sys.executable), "venv", "--clear", VENV)
        _run(python, "pip", "install", "--no-input", "--no-deps", "--no-compile", "--requirement", requirements)
        stamp.write_text(wanted)
    return python


def _run(python: pathlib.Path, module: str, *arguments: str | pathlib.Path) -> None:
    done = subprocess.run([python, "-IBm", module, *arguments], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Failure(f"{module} failed:\n{done.stderr}{done.stdout}".rstrip())


if __name__ == "__main__":
    sys.exit(main())
