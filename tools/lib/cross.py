"""Builds and runs the programs for arm64 on an x86-64 machine with Debian.

The libraries are Debian's arm64 packages, unpacked into a folder of their own, because librados cannot be installed for two architectures."""

import fcntl
import os
import pathlib
import platform
import shlex
import shutil

import build
from commands import output_of
from ui import Failure, progress

# Debian's name of an architecture -> that of Linux, RPM and Rust.
ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}
TARGET, GNU_TYPE = "aarch64-unknown-linux-gnu", "aarch64-linux-gnu"
PACKAGES = {f"g++-{GNU_TYPE}": f"{GNU_TYPE}-g++", "mmdebstrap": "mmdebstrap", "qemu-user": "qemu-aarch64"}
# The libraries of packages.BUILD.
LIBRARIES = ("libc6-dev", "librados-dev", "libradospp-dev", "librbd-dev", "libssl-dev", "libtcmalloc-minimal4")
# The emulator prefers a path of the sysroot to this machine's. An empty /tmp there would hide the tests' files from a listing.
EXCLUDED = ("/dev", "/tmp", "/var")
HOME = build.target_dir() / "cross"
SYSROOT = HOME / "sysroot"
EMULATOR = ("qemu-aarch64", "-L", str(SYSROOT))


def native() -> str:
    """Debian's name of this machine's architecture."""
    return next((name for name, machine in ARCHITECTURES.items() if machine == platform.machine()), platform.machine())


def is_needed(architecture: str) -> bool:
    if architecture not in (native(), "arm64"):
        raise Failure(f"this machine cannot build for {architecture}", f"choose --arch {native()}")
    return architecture != native()


def bin_dir(profile: str) -> pathlib.Path:
    return pathlib.Path(build.target_dir(), TARGET, build.PROFILES[profile])


def require_rust(install: bool) -> None:
    """Fails unless Rust has its standard library for arm64."""
    path = build.environment()["PATH"]
    libraries = output_of(os.environ.get("RUSTC", "rustc"), "--print=target-libdir", f"--target={TARGET}", cwd=build.ROOT, variables={"PATH": path})
    if any(pathlib.Path(libraries).glob("libstd-*.rlib")):
        return
    rustup = shutil.which("rustup", path=path)
    if not (install and rustup):
        raise Failure(f"Rust lacks the target {TARGET}", f"run: rustup target add {TARGET}")
    output_of(rustup, "target", "add", TARGET, cwd=build.ROOT)


def ensure_sysroot() -> None:
    """Unpacks the libraries of this machine's Debian release, unless they are there."""
    release = platform.freedesktop_os_release().get("VERSION_CODENAME", "")
    stamp, wanted = SYSROOT / "made-from", " ".join((release, *LIBRARIES, *EXCLUDED))
    HOME.mkdir(parents=True, exist_ok=True)
    with open(HOME / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if stamp.exists() and stamp.read_text() == wanted:
            return
        mirrors = output_of("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", f"Codename: {release}").split()
        if not mirrors:
            raise Failure(f"apt has no package list of Debian {release}", "build on Debian, after apt-get update")
        progress("arm64", f"unpacking the libraries of Debian {release} into {SYSROOT}")
        shutil.rmtree(SYSROOT, ignore_errors=True)
        # Without root, mmdebstrap would give the files of a folder to other users. An archive avoids that.
        archive = HOME / "sysroot.tar"
        output_of("mmdebstrap", "--variant=extract", "--architectures=arm64", f"--include={','.join(LIBRARIES)}", release, archive, mirrors[0])
        SYSROOT.mkdir()
        output_of("tar", "-C", SYSROOT, *(f"--exclude=.{folder}" for folder in EXCLUDED), "--no-same-owner", "-xf", archive)
        archive.unlink()
        for link in [path for path in SYSROOT.rglob("*") if path.is_symlink() and path.readlink().is_absolute()]:
            target = os.path.relpath(SYSROOT / link.readlink().relative_to("/"), link.parent)
            link.unlink()
            link.symlink_to(target)
        stamp.write_text(wanted)


def environment() -> dict[str, str]:
    """The environment in which `cargo --target TARGET` builds against the sysroot, and runs tests in the emulator."""
    # The build script of lusd-malloc asks this compiler for tcmalloc, so the sysroot must be part of the command.
    compilers = {name: script(HOME / "bin" / name, f"{GNU_TYPE}-{name}", f"--sysroot={SYSROOT}") for name in ("gcc", "g++")}
    suffix = TARGET.replace("-", "_")
    return {
        **build.environment(),
        f"CC_{suffix}": str(compilers["gcc"]),
        f"CXX_{suffix}": str(compilers["g++"]),
        f"CARGO_TARGET_{suffix.upper()}_LINKER": str(compilers["gcc"]),
        f"CARGO_TARGET_{suffix.upper()}_RUNNER": str(script(HOME / "bin" / "emulator", *EMULATOR)),
        f"PKG_CONFIG_SYSROOT_DIR_{suffix}": str(SYSROOT),
        f"PKG_CONFIG_LIBDIR_{suffix}": str(SYSROOT / "usr/lib" / GNU_TYPE / "pkgconfig"),
    }


def emulated(profile: str) -> pathlib.Path:
    """A folder with scripts that have the programs' names, and run them in the emulator."""
    folder = pathlib.Path(HOME, "emulated", build.PROFILES[profile])
    for name in (*build.BINARIES, build.PORTAL_HELPER):
        script(folder / name, *EMULATOR, str(bin_dir(profile) / name))
    return folder


def script(path: pathlib.Path, *words: str) -> pathlib.Path:
    """Writes a script that runs `words` with its own arguments."""
    text = f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n'
    if not path.exists() or path.read_text() != text:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    path.chmod(0o755)
    return path
