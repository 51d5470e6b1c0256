"""Runs the external programs of tools/package."""

import os
import pathlib
import subprocess
import sys
from collections.abc import Mapping

from ui import Failure

# How much of a failed program's standard output is shown.
_LAST_LINES = 20


def output_of(*words: str | pathlib.Path, cwd: pathlib.Path | None = None, variables: Mapping[str, str] | None = None) -> str:
    """The standard output of a command, which must succeed. The locale and the time zone are fixed, because callers parse it."""
    env = {**os.environ, "LC_ALL": "C.UTF-8", "TZ": "UTC", **(variables or {})}
    done = subprocess.run(words, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode != 0:
        print(*done.stdout.splitlines()[-_LAST_LINES:], done.stderr.strip(), sep="\n", file=sys.stderr)
        raise Failure(f"{words[0]} failed, see above")
    return done.stdout.strip()
