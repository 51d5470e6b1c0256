"""Plays the administrator of one `lus host test`."""

import contextlib
import json
import re
import subprocess
import tarfile
from collections.abc import Iterator
from typing import Any

import clusters
import qa

# Guards only against a hang.
WAIT_S = 400
LAST_PROMPT = "Do the checksums match"


class Run:
    """A running `lus host test`. The constructor returns once the scratch disk is mapped."""

    def __init__(self, cluster: clusters.Cluster, target: str, host: str, *options: str, attended: bool = True) -> None:
        self.cluster = cluster
        self.folder = qa.scratch(f"{cluster.dir.name}-run")
        self.report = self.folder / "report.tar.gz"
        words = ["lus", "host", "test", target, host, "--size", "64M", "--report", self.report, "-f", "json", *options]
        with (self.folder / "out").open("w") as out, (self.folder / "err").open("w") as err:
            self.process = qa.spawn(words, stdin=subprocess.PIPE if attended else subprocess.DEVNULL, stdout=out, stderr=err, env=cluster.env)
        found = self.await_message(r"created the scratch disk (\S+):\n +(?:LUN|namespace) (\d+)")
        self.disk, self.lun = found[1], int(found[2])

    def messages(self) -> str:
        return str((self.folder / "err").read_text())

    def await_message(self, pattern: str) -> re.Match[str]:
        qa.await_true(f"lus host test prints {pattern}", lambda: self.process.poll() is not None or re.search(pattern, self.messages()), WAIT_S)
        found = re.search(pattern, self.messages())
        if not found:
            raise qa.Failed(f"lus host test has ended without printing {pattern}:\n{self.messages()}")
        return found

    def linux_commands(self) -> str:
        """The latest commands that the test has printed for a Linux host."""
        return str(re.findall(r"On Linux:\n((?: {7}.*\n)+)", self.messages())[-1])

    def answer(self, line: str = "") -> None:
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

    def moves(self) -> None:
        """Says that the load runs, and waits until the moves are over."""
        self.answer()
        self.await_message(LAST_PROMPT)

    def ends_with(self, status: int) -> None:
        qa.await_true("lus host test ends", lambda: self.process.poll() is not None, WAIT_S)
        said = self.messages() + (self.folder / "out").read_text()
        qa.require(self.process.returncode == status, f"lus host test has exited with {self.process.returncode}, not {status}:\n{said}")

    def requires(self, status: int, **expected: str) -> Any:
        """Waits for the end, and compares the exit status and the verdicts. No other item may fail. Returns the result."""
        self.ends_with(status)
        result = json.loads((self.folder / "out").read_text())
        found = {it["item"]: it["verdict"] for it in result["verdicts"] if it["item"] in expected or it["verdict"] == "fail"}
        qa.require(found == expected, f"expected {expected}, but the result is {json.dumps(result, indent=1)}")
        with tarfile.open(self.report) as archive:
            files = {member.name.partition("/")[2]: member for member in archive}
            qa.require("lus.a/hosts.json" in files, f"the report has only {sorted(files)}")
            stored = json.load(archive.extractfile(files["host_test.json"]))  # type: ignore[arg-type]
        qa.require(stored["verdicts"] == result["verdicts"], f"the report has other verdicts: {stored}")
        qa.say(f"{result['result']}: " + "; ".join(it["detail"] for it in result["verdicts"][:3] + result["verdicts"][-1:]))
        return result


def inventory(cluster: clusters.Cluster) -> dict[str, list[str]]:
    """The LUs, the images, and the objects that tests and LUs have in the LUS pool."""
    objects = qa.run(["rados", "-p", ".lus", "ls"], env=cluster.env).stdout.split()
    return {
        "lus": sorted(lu["name"] for lu in cluster.lus_json("lu", "ls")),
        "images": sorted(cluster.rbd_json("ls", "rbd")),
        "objects": sorted(name for name in objects if name.startswith(("host_test.", "lu."))),
    }


@contextlib.contextmanager
def leaving_nothing(cluster: clusters.Cluster) -> Iterator[None]:
    before = inventory(cluster)
    yield
    after = inventory(cluster)
    qa.require(after == before, f"the cluster had {before}, and now has {after}")
