"""Runs in the guest, and calls os-brick as Nova does. It stays running, because the imports take long under emulation.

It reads a request as JSON from the FIFO `requests` in its working directory, and writes the result to the FIFO `results`.
"""

import json
import logging
import os
import pathlib
import traceback
from typing import Any

import os_brick.privileged
from os_brick.initiator import connector
from oslo_config import cfg


def call(protocol: str, multipath: bool, method: str, arguments: list[Any]) -> Any:
    return getattr(connector.InitiatorConnector.factory(protocol, "", use_multipath=multipath, device_scan_attempts=6), method)(*arguments)


def main() -> None:
    logging.basicConfig(level=logging.INFO)
    # The process is root, so it needs no privilege daemon.
    os_brick.privileged.default.set_client_mode(False)
    cfg.CONF.set_override("lock_path", os.getcwd(), group="os_brick")
    while True:
        request = json.loads(pathlib.Path("requests").read_text())
        try:
            result = {"value": call(**request)}
        except Exception:  # The scenario reports every failure of os-brick.
            result = {"error": traceback.format_exc()}
        pathlib.Path("results").write_text(json.dumps(result))


main()
