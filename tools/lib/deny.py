"""The cargo-deny steps of tools/check."""

import shutil
from collections.abc import Mapping

import build
import steps
from steps import Context, Outcome

# Built once into target/tools if it is not installed.
VERSION = "0.20.2"
ROOT = build.ROOT / "target" / "tools"
LIMIT_BUILD_S = 3000
LIMIT_CHECK_S = 600
LIMIT_FETCH_S = 60


def install(context: Context, cargo: str, environment: Mapping[str, str]) -> Outcome:
    """Builds cargo-deny unless it is installed."""
    return Outcome(passed=1) if _program(context, cargo, environment) else Outcome(failed=1)


def policy(context: Context, cargo: str, environment: Mapping[str, str]) -> Outcome:
    """Checks licences, duplicate versions and sources."""
    program = _program(context, cargo, environment)
    if program is None:
        return Outcome(failed=1)
    return steps.run_command(context, [program, "--locked", "check", "licenses", "bans", "sources"], environment, LIMIT_CHECK_S)


def advisories(context: Context, cargo: str, environment: Mapping[str, str]) -> Outcome:
    """Checks for known vulnerabilities. Skipped if the advisory database is unreachable."""
    program = _program(context, cargo, environment)
    if program is None:
        return Outcome(failed=1)
    fetched = steps.run_command(context, [program, "--locked", "fetch", "db"], environment, LIMIT_FETCH_S)
    unreachable = "failed to fetch advisory database" in context.log.read_text(errors="replace")
    if fetched.failed and (unreachable or fetched.timed_out):
        return Outcome(skipped=1, reason="the advisory database cannot be fetched from this network")
    if fetched.failed:
        return fetched
    return steps.run_command(context, [program, "--locked", "check", "advisories"], environment, LIMIT_CHECK_S)


def _program(context: Context, cargo: str, environment: Mapping[str, str]) -> str | None:
    """The path of cargo-deny, or None if it cannot be built."""
    found = shutil.which("cargo-deny", path=f"{environment['PATH']}:{ROOT}/bin")
    if found:
        return found
    context.note("builds cargo-deny, once")
    # Optimizing it takes longer than it ever runs.
    words = ["nice", cargo, "install", "--locked", "--debug", "--root", ROOT, "--version", VERSION, "cargo-deny"]
    quick = {**environment, "CARGO_TARGET_DIR": str(ROOT / "build"), "CARGO_PROFILE_DEV_DEBUG": "0"}
    done = steps.run_command(context, words, quick, LIMIT_BUILD_S)
    shutil.rmtree(ROOT / "build", ignore_errors=True)
    return None if done.failed else str(ROOT / "bin" / "cargo-deny")
