"""The image of tools/container/Containerfile, as a folder. A system of our own stands for Debian's image, so no registry is asked."""

import json
import pathlib
import shutil

import qa
from systems.clean_system import LIMIT_S, System

FILE = qa.ROOT / "tools/container/Containerfile"


def by_buildah(base: pathlib.Path, context: pathlib.Path, folder: pathlib.Path) -> tuple[System, list[str]]:
    """Builds it on the archive `base`, in `folder`; the image and its entry point."""

    def buildah(*words: str | pathlib.Path) -> str:
        return qa.run(["buildah", "--root", folder / "store", "--runroot", folder / "run", "--storage-driver=vfs", *words], timeout=LIMIT_S).stdout.strip()

    empty = buildah("from", "scratch")
    buildah("add", empty, base, "/")
    buildah("commit", "--rm", empty, "localhost/base")
    buildah("build", "--isolation=chroot", "--pull-never", "--build-arg=BASE=localhost/base", "-t", "localhost/lusd", "-f", FILE, context)
    entry = json.loads(buildah("inspect", "--type=image", "localhost/lusd"))["OCIv1"]["config"]["Entrypoint"]
    system = System(pathlib.Path(buildah("mount", buildah("from", "--pull-never", "localhost/lusd"))))
    # An engine brings these.
    system.unpack(base, "./dev")
    return system, entry


def by_steps(base: pathlib.Path, context: pathlib.Path, folder: pathlib.Path) -> tuple[System, list[str]]:
    """The same without a builder: takes each step in a chroot."""
    system, entry = System(folder), []
    for line in FILE.read_text().replace("\\\n", " ").splitlines():
        step, _, rest = line.partition(" ")
        if step == "FROM":
            system.unpack(base)
            for name in ("/etc/hosts", "/etc/resolv.conf"):
                shutil.copy(name, system.path(name))
        elif step == "RUN":
            system.run("sh", "-c", rest)
        elif step == "ADD":
            pattern, to = rest.split()
            (archive,) = context.glob(pattern)
            qa.run(["tar", "-C", system.path(to), "-xf", archive])
        elif step == "WORKDIR":
            system.path(rest).mkdir(parents=True, exist_ok=True)
        elif step == "ENTRYPOINT":
            entry = json.loads(rest)
        else:
            qa.require(step in ("", "#", "ARG", "LABEL"), f"{FILE}: only a builder knows {step}")
    return system, entry
