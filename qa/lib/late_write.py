"""Delays one write of a real initiator while another session reads the disk, and checks the outcome against the disk."""

import concurrent.futures
import time
from collections.abc import Callable

import qa
from initiator import BUSY, GOOD
from slow_relay import SlowRelay

# Longer than the stall bound, and shorter than the timeouts of the initiators.
HOLD_S = 4


def run(relay: SlowRelay, marker: bytes, write: Callable[[], bool], read: Callable[[], object], is_stored: Callable[[], bool], is_own_host: bool) -> str:
    """`write` sends data that contains `marker`, and returns whether the initiator reported success. `is_own_host` says whether `read` uses the writer's name.

    Returns what happened to the write: "executed", or after a refusal "retried" or "reported"."""
    relay.slow_down(marker, 0)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(write)
        try:
            relay.await_marker()
            seen = len(relay.responses())
            read()
            time.sleep(HOLD_S)
        finally:
            relay.release()
    refusals = [(status, sense.hex()) for status, sense in relay.responses()[seen:] if status != GOOD]
    qa.require(outcome.result() == is_stored(), f"the initiator reports {'success' if outcome.result() else 'an error'}, but the disk disagrees: {refusals}")
    if not refusals:
        qa.require(not is_own_host, "a late write was not refused, although its host had used the disk through another session")
        qa.require(outcome.result(), "the initiator reports an error without a refusal")
        return "executed"
    qa.require(all(status == BUSY and sense for status, sense in refusals), f"expected BUSY with sense data, but the refusals are {refusals}")
    if outcome.result():
        return "retried"
    qa.require(write() and is_stored(), "a refused write cannot be repeated")
    return "reported"
