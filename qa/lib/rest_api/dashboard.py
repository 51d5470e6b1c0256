"""The Ceph Dashboard of Debian's package `ceph-mgr-dashboard`, in a cluster of tools/vstart.

The package is unpacked below target/qa where it is not installed: installing it would bring the whole of Ceph to its version.
"""

import json
import pathlib
import shutil
import ssl
import sys
import time
import urllib.error
import urllib.request
from typing import Any

import clusters
import qa
from manual import user_pages

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import packages  # noqa: E402

MODULES = pathlib.Path("/usr/share/ceph/mgr")
USER, PASSWORD = "qa", "correct-horse-7"
VERSION = "application/vnd.ceph.api.v1.0+json"
START_S = 60
TASK_S = 60


def package() -> pathlib.Path:
    """The module as Debian has it."""
    packages.ensure(True, packages.DASHBOARD)
    if (MODULES / "dashboard").exists():
        return MODULES / "dashboard"
    place = qa.BUILD / "dashboard"
    unpacked = place / "package" / MODULES.relative_to("/") / "dashboard"
    if not unpacked.exists():
        shutil.rmtree(place, ignore_errors=True)
        place.mkdir(parents=True)
        qa.run(["dpkg-deb", "-x", packages.download("ceph-mgr-dashboard", place), place / "package"])
    return unpacked


class Dashboard:
    """A dashboard that runs, and a user's session with its REST API."""

    def __init__(self, cluster: clusters.Cluster) -> None:
        self.cluster = cluster
        self.port = qa.free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.token = ""

    def start(self) -> None:
        """Has the manager load it, and logs in."""
        (self.cluster.dir / "mgr-modules" / "dashboard").symlink_to(package())
        for option, value in (("server_addr", "127.0.0.1"), ("server_port", self.port), ("ssl", "false")):
            self._ceph("config", "set", "mgr", f"mgr/dashboard/{option}", str(value), "--force")
        # The manager does not know it yet, and begins anew because of it.
        self._ceph("mgr", "module", "enable", "dashboard", "--force")
        secret = qa.scratch("dashboard") / "password"
        secret.write_text(PASSWORD)
        qa.await_true("the dashboard takes a user", lambda: self._makes_user(secret), START_S, pause=0.5)
        qa.await_true("the dashboard answers", self._login, START_S, pause=0.5)

    def register(self, url: str) -> None:
        """Makes the REST API of iSCSI known, by the commands of doc/api.md."""
        folder = qa.scratch("gateway")

        def shell(line: str) -> str:
            # The dashboard follows its own settings a moment later.
            words = ["sh", "-c", f'cd "$0" && {line}', folder]
            qa.await_true(line, lambda: qa.run(words, env=self.cluster.env, check=False).returncode == 0, START_S, pause=0.3)
            return ""

        admin = user_pages.Typist(user_pages.Place.DASHBOARD, shell, {"https://dashboard:PASSWORD@HOST:5000": url})
        admin.type(*admin.left)

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        """A call of the dashboard's own REST API; a task that it begins is waited for."""
        data = None if body is None else json.dumps(body).encode()
        headers = {"Accept": VERSION, "Content-Type": "application/json", "Authorization": f"Bearer {self.token}"}
        request = urllib.request.Request(f"{self.url}/{path}", data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=TASK_S, context=ssl.create_default_context()) as answer:
                status, text = answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            raise qa.Failed(f"the dashboard answers {error.code} to {method} {path}: {error.read().decode()[:600]}") from None
        if status == 202:
            self._finish(json.loads(text))
        return json.loads(text) if text.strip() else None

    def _finish(self, task: dict[str, Any]) -> None:
        end = time.monotonic() + TASK_S
        while time.monotonic() < end:
            tasks = self.ask("GET", "api/task")
            # Edits of one target have the same name and metadata. The latest of them is listed first.
            for done in [] if tasks["executing_tasks"] else tasks["finished_tasks"]:
                if (done["name"], done["metadata"]) == (task["name"], task["metadata"]):
                    qa.require(done["success"], f"{task}: {done['exception']}")
                    return
            time.sleep(0.2)
        raise qa.Failed(f"not within {TASK_S} s: {task}")

    def _ceph(self, *words: str) -> None:
        qa.run(["ceph", *words], env=self.cluster.env)

    def _makes_user(self, secret: pathlib.Path) -> bool:
        words = ["ceph", "dashboard", "ac-user-create", USER, "-i", secret, "administrator", "--force-password"]
        return qa.run(words, env=self.cluster.env, check=False).returncode == 0

    def _login(self) -> bool:
        try:
            self.token = self.ask("POST", "api/auth", {"username": USER, "password": PASSWORD})["token"]
        except OSError:
            return False
        return True
