"""A Chromium without a screen, driven by Debian's chromium-driver in W3C's WebDriver protocol."""

import base64
import json
import pathlib
import sys
import urllib.error
import urllib.request
from typing import Any, Self

import qa

sys.path.insert(0, str(qa.ROOT / "tools" / "lib"))
import packages  # noqa: E402

# The key under which WebDriver names an element (W3C WebDriver 12).
ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
START_S = 30
WAIT_S = 30
# It runs as root here, and nothing but our own pages is shown.
ARGUMENTS = ("--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--window-size=1400,1500")


class Browser:
    """One window, which is closed with the block."""

    def __init__(self) -> None:
        packages.ensure(True, packages.BROWSER)
        port = qa.free_port()
        self._driver = f"http://127.0.0.1:{port}"
        log = (qa.scratch("browser") / "log").open("w")
        qa.spawn(["chromedriver", f"--port={port}"], stdout=log, stderr=log)
        qa.await_true("chromedriver answers", lambda: qa.port_answers(f"127.0.0.1:{port}"), START_S)
        options = {"browserName": "chrome", "goog:chromeOptions": {"args": list(ARGUMENTS)}}
        self._session = f"/session/{self._ask('POST', '/session', {'capabilities': {'alwaysMatch': options}})['sessionId']}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # Chromium outlives its driver.
        self._ask("DELETE", self._session)

    def open(self, url: str) -> None:
        """Goes to a page."""
        self._ask("POST", f"{self._session}/url", {"url": url})

    def script(self, text: str, *arguments: Any) -> Any:
        """What a function body returns in the page."""
        return self._ask("POST", f"{self._session}/execute/sync", {"script": text, "args": arguments})

    def find(self, xpath: str) -> str:
        """The first visible element of this path, waited for."""

        def found() -> str | None:
            for element in self._ask("POST", f"{self._session}/elements", {"using": "xpath", "value": xpath}):
                name = str(element[ELEMENT])
                if self._ask("GET", f"{self._session}/element/{name}/displayed"):
                    return name
            return None

        try:
            return str(qa.await_true(f"the page shows {xpath}", found, WAIT_S, pause=0.2))
        except qa.Failed:
            self.screenshot(qa.BUILD / "run" / "lost.png")
            raise

    def click(self, xpath: str) -> None:
        """Clicks on it."""
        self._ask("POST", f"{self._session}/element/{self.find(xpath)}/click", {})

    def fill(self, xpath: str, text: str) -> None:
        """Types into a field that is emptied first."""
        element = f"{self._session}/element/{self.find(xpath)}"
        self._ask("POST", f"{element}/clear", {})
        self._ask("POST", f"{element}/value", {"text": text})

    def screenshot(self, path: pathlib.Path) -> None:
        """What it shows now, as a PNG."""
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(base64.b64decode(self._ask("GET", f"{self._session}/screenshot")))

    def _ask(self, method: str, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self._driver}{path}", data, {"Content-Type": "application/json"}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=START_S + WAIT_S) as answer:
                return json.load(answer)["value"]
        except urllib.error.HTTPError as error:
            raise qa.Failed(f"the browser: {json.load(error)['value']['message'].splitlines()[0]}") from None
