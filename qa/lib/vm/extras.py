"""Adds small Debian packages to a running guest of the kind `platforms`, for a test that alone needs them."""

import hashlib
import pathlib
import tempfile

from ui import Failure
from vm import CACHE, agent, platforms, releases
from vm import image as base


def install(folder: pathlib.Path, names: list[str]) -> None:
    """Unpacks the packages and their missing dependencies. No maintainer script runs."""
    status, _, errors = agent.run(folder, ["sh", "-ec", "busybox tar -xzC /; ldconfig"], _archive(names).read_bytes(), base.STEP_SECONDS)
    if status != 0:
        raise Failure(f"cannot unpack {' '.join(names)} in the guest: {errors.decode(errors='replace')}")


def _archive(names: list[str]) -> pathlib.Path:
    """The archive lies beside the image, so a new image discards it."""
    image = platforms.image()
    archive = image / f"extras-{hashlib.sha256(repr(names).encode()).hexdigest()[:8]}.tar.gz"
    if not archive.exists():
        present = {file.partition("_")[0] for file in (image / "packages").read_text().split()}
        with tempfile.TemporaryDirectory(prefix="new.", dir=CACHE) as name:
            work = pathlib.Path(name)
            packages = releases._download(work, platforms.SUITE, names)
            packages += [path for path in work.glob("archives/*.deb") if platforms.PYTHON.match(path.name)]
            for package in packages:
                if package.name.partition("_")[0] not in present:
                    base._run(["dpkg-deb", "--extract", package, work / "root"])
            base._run(["tar", "-czf", work / "archive", "-C", work / "root", "--exclude=doc", "--exclude=man", "etc", "usr"])
            (work / "archive").rename(archive)
    return archive
