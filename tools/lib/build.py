"""Finds cargo, and builds the daemon and the admin command."""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import tomllib

from ui import Failure, progress

ROOT = pathlib.Path(__file__).resolve().parents[2]
# Cargo's name of a profile -> its folder below the target folder.
PROFILES = {"release": "release", "dev": "debug"}
BINARIES = ("lusd", "lus")
# A second binary of the package lusd, which lusd finds beside itself. `built` does not require it, because LUS 0.2 has none.
PORTAL_HELPER = "lusd-portal-helper"
# Overrides the default profile of tools/vstart and qa/run. tools/check sets it for its steps.
PROFILE_VARIABLE = "LUS_PROFILE"
# Every build in the dev profile uses these arguments, so that cargo resolves the same features and compiles each crate once.
ALL_FEATURES = ("--workspace", "--all-features")
_RUSTUP = "curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh"


def target_dir():
    """Cargo's target folder."""
    return pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").absolute()


def bin_dir(profile):
    """Where the binaries of a profile are."""
    return target_dir() / PROFILES[profile]


def built(profile):
    """Whether the binaries are there."""
    return all((bin_dir(profile) / name).exists() for name in BINARIES)


def default_profile(fallback):
    """The profile that the environment names, or `fallback`."""
    profile = os.environ.get(PROFILE_VARIABLE) or fallback
    if profile not in PROFILES:
        raise Failure(f"{PROFILE_VARIABLE} is '{profile}'", f"set it to {' or '.join(PROFILES)}")
    return profile


def newest_profile():
    """The profile whose binaries were built last; dev if none is built."""
    times = {profile: max((bin_dir(profile) / name).stat().st_mtime for name in BINARIES) for profile in PROFILES if built(profile)}
    return max(times, key=times.get, default="dev")


def release_arguments(*binaries: str) -> list[str]:
    """Every optimized build selects the same packages, so that cargo resolves the same features and compiles each crate once."""
    return ["--release", *(f"--package={name}" for name in (*BINARIES, "lus-load", "lus-micro")), *(f"--bin={name}" for name in binaries)]


def arguments(profile):
    """The arguments of `cargo build` for the binaries."""
    if profile == "release":
        return release_arguments(*BINARIES, PORTAL_HELPER)
    # With --examples cargo includes the features of dev-dependencies, as it does for tests.
    return [*ALL_FEATURES, "--examples", *(word for name in (*BINARIES, PORTAL_HELPER) for word in ("--bin", name))]


def environment():
    """The environment for cargo: its folder in PATH, an absolute target folder."""
    homes = [os.environ.get("CARGO_HOME"), os.path.expanduser("~/.cargo")]
    path = [os.environ.get("PATH", os.defpath), *(f"{home}/bin" for home in homes if home)]
    return {**os.environ, "PATH": ":".join(path), "CARGO_TARGET_DIR": str(target_dir())}


def require_cargo():
    """Fails, with rustup's own line, where cargo is missing or too old for this workspace."""
    wanted = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["rust-version"]
    todo = f"install Rust {wanted} or newer with rustup, then repeat: {_RUSTUP}"
    cargo = shutil.which("cargo", path=environment()["PATH"])
    if cargo is None:
        raise Failure("cargo is not installed", todo)
    # In the checkout: rustup then reads the toolchain file, and fetches that toolchain if it must.
    done = subprocess.run(
        [cargo, "--version"], cwd=ROOT, env=environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
    )
    version = re.match(r"cargo (\d+)\.(\d+)", done.stdout)
    if done.returncode != 0 or version is None:
        raise Failure(f"{cargo} --version fails, see above", todo)
    if tuple(map(int, version.groups())) < tuple(map(int, wanted.split(".")[:2])):
        raise Failure(f"{cargo} is {done.stdout.strip()}, too old", todo)
    return cargo


@contextlib.contextmanager
def meanwhile(profile):
    """Compiles silently during the block, which installs packages. The build that follows continues from there, and reports errors."""
    progress("build", "begins while the other packages are installed")
    quiet = {stream: subprocess.DEVNULL for stream in ("stdin", "stdout", "stderr")}
    cargo = subprocess.Popen([require_cargo(), "build", "--locked", *arguments(profile)], cwd=ROOT, env=environment(), process_group=0, **quiet)
    try:
        yield
    finally:
        # Until it is waited for, cargo keeps the ID of its process group, even if it has ended.
        os.killpg(cargo.pid, signal.SIGTERM)
        cargo.wait()


def build(profile, *options, env=None):
    """Builds the binaries, or finds that nothing changed; cargo shows its own progress. A cross build has `options` and `env`."""
    cargo = require_cargo()
    progress("build", f"cargo build, profile {profile}" + ("" if built(profile) else " (the first time takes minutes)"))
    words = [cargo, "build", *arguments(profile), *options]
    done = subprocess.run(words, cwd=ROOT, env=env or environment(), stdin=subprocess.DEVNULL, stdout=2)
    if done.returncode != 0:
        raise Failure("the build failed, see above", "for the bare cluster without daemons: tools/vstart up --lusds 0")
