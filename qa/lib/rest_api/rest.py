"""`lus api` under test: its certificate, its user, its process, and plain requests to it."""

import json
import pathlib
import ssl
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from base64 import b64encode
from typing import Any

import qa

USER, PASSWORD = "dashboard", "correct-horse"
START_S = 30


class Api:
    """One instance on a free port of the loopback. Checks run side by side, so each needs its own `folder`."""

    def __init__(self, cluster: qa.Cluster, name: str, keyring: pathlib.Path, folder: str) -> None:
        self.folder = qa.scratch(folder)
        self.port = qa.free_port()
        self.log = self.folder / "log"
        self.cert, self.key, self.credentials = (self.folder / part for part in ("api.crt", "api.key", "api.secret"))
        subject = ["-subj", "/CN=lus", "-addext", "subjectAltName=IP:127.0.0.1", "-days", "1"]
        qa.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", *subject, "-keyout", self.key, "-out", self.cert])
        self.credentials.write_text(f"{USER}\n{PASSWORD}\n")
        self.env = cluster.env
        self.words = ["lus", "--id", name, "--keyring", keyring, "api", "--listen", f"127.0.0.1:{self.port}", "--cert", self.cert, "--key", self.key]
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        """Without user and password."""
        return f"https://127.0.0.1:{self.port}"

    @property
    def service_url(self) -> str:
        """With them, as the Dashboard wants it."""
        return f"https://{USER}:{PASSWORD}@127.0.0.1:{self.port}"

    def start(self) -> None:
        """Starts it and waits until it listens."""
        with self.log.open("a") as log:
            self.process = qa.spawn([*self.words, "--reuse-luns", "--credentials", self.credentials], stdout=log, stderr=log, env=self.env)
        qa.await_true("the API listens", self._listens, START_S)

    def _listens(self) -> bool:
        assert self.process is not None
        qa.require(self.process.poll() is None, f"lus api ended:\n{self.log.read_text()}")
        return qa.port_answers(f"127.0.0.1:{self.port}")

    def refuses_to_start(self, *words: str | pathlib.Path) -> str:
        """What it says when it does not start with these words."""
        done = qa.run([*self.words, *words], env=self.env, check=False, timeout=START_S)
        qa.require(done.returncode != 0, f"lus api starts with {words}")
        return done.stderr

    def ask(self, method: str, path: str, *, user: str | None = f"{USER}:{PASSWORD}", agent: str | None = None, **fields: str) -> tuple[int, dict[str, Any]]:
        """Status and JSON of an answer; the certificate is looked at."""
        headers = {"Authorization": f"Basic {b64encode(user.encode()).decode()}"} if user else {}
        if agent:
            headers["User-Agent"] = agent
        data = urllib.parse.urlencode(fields).encode() if fields else None
        request = urllib.request.Request(f"{self.url}/api{path}", data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=60, context=ssl.create_default_context(cafile=str(self.cert))) as answer:
                return answer.status, json.load(answer)
        except urllib.error.HTTPError as error:
            return error.code, json.load(error)

    def refused(self, status: int, method: str, path: str, says: str, **fields: str) -> None:
        """A request that must be refused with this status and a reason that has these words."""
        got, answer = self.ask(method, path, **fields)
        qa.require(got == status and says in answer["message"], f"{method} {path} {fields}: {got} {answer}, not {status} '{says}'")
