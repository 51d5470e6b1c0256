"""Makes a release from a clean commit: the packages, the tar archive, the Helm chart, the manual, the SBOM and SHA256SUMS.

The version is that of Cargo.toml, and must have the first section of CHANGELOG.md. `tools/check --core --ci` must have passed on
this source, and the other steps of `--full` on an ancestor that is at most seven days older, in any work tree of this repository.
A step that covers a file which has changed since that ancestor must pass again.
The command lists the steps that rest on the ancestor, and prints the release's directory.
It does not tag or publish; CONTRIBUTING.md has the whole procedure."""

import argparse
import contextlib
import hashlib
import pathlib
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Collection, Iterator, Sequence

import build
import cross
import package
import release_test
import third_party
from commands import output_of
from ui import Failure, progress, report

CHECKSUMS = "SHA256SUMS"
CHART = "tools/helm/lus"
# For an interrupted tool to end its programs and to remove its files.
_GRACE_SECONDS = 10
_POLL_SECONDS = 0.02


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog="tools/release", description=__doc__)
    parser.add_argument("--output", type=pathlib.Path, metavar="DIR", help="default: target/dist/VERSION")
    parser.add_argument("--arch", choices=cross.ARCHITECTURES, action="append", help="make packages only for this architecture (repeatable; default: all)")
    parser.add_argument("--install", action="store_true", help="install missing Debian packages, and Rust's library for arm64")
    parser.add_argument("--allow-skip", action="append", default=[], metavar="STEP", help="accept that this step was skipped (repeatable)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        output = options.output or build.target_dir() / "dist" / package.cargo_version(build.ROOT)
        make(build.ROOT, output.resolve(), options.install, options.allow_skip, options.arch or ())
    except (Failure, OSError) as error:
        report(error if isinstance(error, Failure) else Failure(str(error)), parser.prog)
        return 1
    except KeyboardInterrupt:
        report(Failure("interrupted"), parser.prog)
        return 130
    print(output)
    return 0


def make(root: pathlib.Path, output: pathlib.Path, install: bool, allowed_skips: Collection[str] = (), architectures: Sequence[str] = ()) -> None:
    """Creates `output` by a rename, so that a failed or interrupted run leaves no partial release."""
    commit, version = _clean_commit(root), package.cargo_version(root)
    _check_changelog((root / "CHANGELOG.md").read_text(), version)
    if _git(root, "tag", "--list", f"v{version}") and _git(root, "rev-list", "-1", f"v{version}") != commit:
        raise Failure(f"the tag v{version} names another commit", "check it out, or raise the version")
    if output.exists():
        raise Failure(f"{output} exists", "remove it, or choose another --output")
    remarks = release_test.require_passed(root, allowed_skips)
    third_party.require_syft()
    architectures = list(dict.fromkeys(architectures or cross.ARCHITECTURES))
    # A missing cross compiler must not cost the native build.
    if any(map(cross.is_needed, architectures)):
        cross.require_rust(install)
    output.parent.mkdir(parents=True, exist_ok=True)
    flags = ["--install"] if install else []
    with tempfile.TemporaryDirectory(prefix=".lus-release-", dir=output.parent) as folder:
        # The output may be inside the checkout, which must stay clean.
        (pathlib.Path(folder) / ".gitignore").write_text("*\n")
        files = pathlib.Path(folder) / "files"
        files.mkdir()
        # The manual comes first, so that a broken link does not cost a build.
        site = pathlib.Path(_run(root / "tools/site", *flags)).parent
        _archive(site, files / f"manual-lus-{version}.tar.gz", f"manual-lus-{version}")
        package_chart(root, files)
        third_party.write_sbom(root, version, files / f"lus-{version}.cdx.json")
        for architecture in architectures:
            # tools/package removes other packages from its folder. Those without programs are the same for each architecture.
            packages = pathlib.Path(folder) / architecture
            _run(root / "tools/package", *flags, "--portable", "--output", str(packages), "--arch", architecture)
            for path in packages.iterdir():
                path.replace(files / path.name)
        if _clean_commit(root) != commit:
            raise Failure("HEAD moved during the build", "repeat the command")
        sums = [f"{_sha256(path)}  {path.name}\n" for path in sorted(files.iterdir())]
        (files / CHECKSUMS).write_text("".join(sums))
        files.rename(output)
    for remark in remarks or ["every step passed at its first try"]:
        progress("tests", remark)
    progress("release", f"LUS {version} from commit {commit}")


def package_chart(root: pathlib.Path, folder: pathlib.Path) -> pathlib.Path:
    """Writes the Helm chart into `folder` in the format of `helm package`, and returns the file."""
    version = package.cargo_version(root)
    if not {f"version: {version}", f"appVersion: {version}"} <= set((root / CHART / "Chart.yaml").read_text().splitlines()):
        raise Failure(f"{CHART}/Chart.yaml does not have version {version}", "correct its version and appVersion")
    archive = folder / f"lus-{version}.tgz"
    _archive(root / CHART, archive, "lus")
    return archive


def _git(root: pathlib.Path, *words: str) -> str:
    return output_of("git", "-C", root, *words)


def _clean_commit(root: pathlib.Path) -> str:
    """Untracked files count as changes, because the site and the packages include whole directories."""
    if changes := _git(root, "status", "--porcelain", "--untracked-files=normal"):
        raise Failure(f"the checkout has uncommitted changes:\n{changes}", "commit or remove them")
    return _git(root, "rev-parse", "HEAD")


def _check_changelog(changelog: str, version: str) -> None:
    heading, _, body = changelog.partition("\n## ")[2].partition("\n## ")[0].partition("\n")
    if heading != version or not body.strip():
        raise Failure(
            f"the first section of CHANGELOG.md does not describe version {version}",
            f"write the section '## {version}', or correct the version in Cargo.toml",
        )


def _run(tool: pathlib.Path, *arguments: str) -> str:
    """Returns a tool's standard output. Its progress and errors go to the terminal."""
    with tempfile.TemporaryFile("w+") as printed, _deferred_interrupts() as interrupts:
        child = subprocess.Popen([tool, *arguments], stdout=printed)
        while child.poll() is None and not interrupts:
            time.sleep(_POLL_SECONDS)
        if interrupts:
            child.send_signal(signal.SIGINT)
            try:
                child.wait(_GRACE_SECONDS)
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
        elif child.returncode != 0:
            raise Failure(f"tools/{tool.name} failed, see above")
        printed.seek(0)
        return printed.read().strip()


@contextlib.contextmanager
def _deferred_interrupts() -> Iterator[list[int]]:
    """Collects SIGINT and SIGTERM, and raises KeyboardInterrupt at the end. Raised at once, it could leave a tool running that has just started."""
    received: list[int] = []
    handlers = {number: signal.signal(number, lambda got, _: received.append(got)) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield received
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        if received:
            raise KeyboardInterrupt


def _archive(folder: pathlib.Path, archive: pathlib.Path, top: str) -> None:
    def normalized(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid, member.gid, member.uname, member.gname = 0, 0, "root", "root"
        member.mode = 0o755 if member.isdir() else 0o644
        return member

    with tarfile.open(archive, "w:gz", dereference=True) as file:
        file.add(folder, top, filter=normalized)


def _sha256(path: pathlib.Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


if __name__ == "__main__":
    sys.exit(main())
