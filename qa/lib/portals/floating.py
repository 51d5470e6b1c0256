"""Floating portals in a suite's job: their addresses, and their placement."""

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from kill_rounds import Broken

ACTIVE_S = 60
POLL_S = 0.1


def addresses(ctx: Any, configured: Sequence[str] | None, count: int) -> list[str]:
    """Returns `count` unused addresses of the hosts' network, as ADDRESS/PREFIX. A lab must configure them. Under qa/run they come from tools/vstart."""
    if configured is None and getattr(ctx, "local", None):
        import network  # Only qa/run has tools/lib on its path.

        number = network.Network(ctx.local["cluster"]).find()
        if number is not None:
            return [f"{network.floating(number, index)}/24" for index in range(count)]
    if len(configured or []) < count:
        raise Broken(f"this task needs {count} floating addresses: set its key `addresses`, or with qa/run `overrides: {{lusd: {{cuts: true}}}}`")
    return list(configured or [])[:count]


def listed(lus: Callable[..., str]) -> dict[str, dict[str, Any]]:
    """Returns the entries of `lus portal ls` by address."""
    return {entry["address"]: entry for entry in json.loads(lus("portal", "ls", "-f", "json"))}


def await_active(lus: Callable[..., str], address: str, holder: str | None = None) -> dict[str, Any]:
    """Waits until a portal is active, on `holder` if one is given. Returns its entry."""
    end = time.monotonic() + ACTIVE_S
    while True:
        entry = listed(lus)[address]
        if entry["state"] == "active" and holder in (None, entry["holder"]):
            return entry
        if time.monotonic() > end:
            raise Broken(f"portal {address} is not active on {holder or 'any daemon'} after {ACTIVE_S} s: {entry}")
        time.sleep(POLL_S)


@contextlib.contextmanager
def portals(lus: Callable[..., str], prefixed: Sequence[str]) -> Iterator[dict[str, str]]:
    """Adds a floating portal for each ADDRESS/PREFIX for the duration of the block. Yields {address: "ADDRESS:PORT"}."""
    plain = [text.partition("/")[0] for text in prefixed]
    try:
        for text in prefixed:
            lus("portal", "add", text)
        yield {address: await_active(lus, address)["portal"] for address in plain}
    finally:
        for address in plain:
            lus("portal", "rm", address, "--yes-i-really-mean-it", "--if-exists")
