"""Programs from PyPI that a check imports: each set in a folder of its own below target/qa, made once."""

import fcntl
import hashlib
import pathlib
import shutil
import sys

import qa


def folder(name: str, *requirements: str, timeout: int = 600) -> pathlib.Path:
    """Where the packages are, with what they need; a check puts it into `sys.path`."""
    made_of = hashlib.sha256("\n".join([sys.version, *requirements]).encode()).hexdigest()[:12]
    place = qa.BUILD / "pypi" / f"{name}-{made_of}"
    place.parent.mkdir(parents=True, exist_ok=True)
    with open(place.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not place.exists():
            qa.say(f"installs {' '.join(requirements)}, once")
            fresh = place.with_suffix(".new")
            shutil.rmtree(fresh, ignore_errors=True)
            words = ["install", "--no-input", "--disable-pip-version-check", "--quiet", "--target", fresh, *requirements]
            done = qa.run([_python(), "-m", "pip", *words], check=False, timeout=timeout)
            if done.returncode != 0:
                raise qa.Failed(f"pip cannot install {' '.join(requirements)}: {(done.stderr.strip() or 'no reason given').splitlines()[-1]}")
            fresh.rename(place)
    return place


def _python() -> pathlib.Path:
    """An interpreter of our version that has pip: that of qa/run."""
    from teuth import venv

    return venv.python()
