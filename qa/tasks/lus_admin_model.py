"""
Run the model test of administration (qa/lib/admin_model)
"""

import json
import logging
import pathlib
import sys
from collections.abc import Callable
from typing import Any

from teuthology import misc
from teuthology.exceptions import CommandFailedError
from teuthology.orchestra import run

from tasks import lusd

QA = pathlib.Path(__file__).resolve().parents[1]
sys.path.insert(0, str(QA / "lib"))
import c_sources  # noqa: E402
import qa  # noqa: E402

log = logging.getLogger(__name__)

DEFAULTS = {"client": "client.0", "seconds": 220, "seed": None, "pools": ["rbd"], "data_pools": [], "options": []}
REQUEST = "request:"


def task(ctx: Any, config: dict[str, Any] | None) -> None:
    """
    Run random administrative commands while a host writes, and compare the disks with a model.

    The test runs on the client's machine. It asks this task to kill, stop and start daemons,
    and to use their admin sockets.

    Keys, all optional; `overrides: lus_admin_model:` is merged into them:

        client: client.0
        seconds: 220            how long new steps are started
        seed: QA_SEED or random of the first episode
        pools: [rbd]            pools for images; the daemons must be allowed to use them
        data_pools: []          pools for the data of images
        options: []             more options of the test, such as [--weight, flatten=5]
    """
    settings = lusd.merged(ctx, config, "lus_admin_model", DEFAULTS)
    (remote,) = ctx.cluster.only(settings["client"]).remotes
    folder = f"{misc.get_testdir(ctx)}/admin-model"
    options = ["--exclusive", "--verbose", "--seconds", settings["seconds"], *settings["options"]]
    options += ["--seed", qa.seed() if settings["seed"] is None else settings["seed"]]
    options += [word for option, key in (("--pool", "pools"), ("--data-pool", "data_pools")) for pool in settings[key] for word in (option, pool)]
    try:
        _upload(remote, folder)
        args = ["sudo", "env", f"PYTHONPATH={folder}/qa/lib", "/usr/bin/python3", "-B", "-m", "admin_model", *map(str, options)]
        _serve(ctx, remote.run(args=args, stdin=run.PIPE, stdout=run.PIPE, wait=False, check_status=False))
    finally:
        remote.run(args=["sudo", "rm", "-rf", "--", folder])


def _upload(remote: Any, folder: str) -> None:
    remote.run(args=["mkdir", "-p", "--", f"{folder}/qa/lib/admin_model", f"{folder}/qa/lib/rest_api", f"{folder}/qa/clients"])
    modules = [QA / "lib" / f"{name}.py" for name in ("qa", "initiator", "nvme_host", "nvme_tls", "rest_api/__init__", "rest_api/rest", "c_sources")]
    for path in [*modules, *(QA / "lib" / "admin_model").glob("*.py"), *c_sources.of("session")]:
        remote.write_file(f"{folder}/qa/{path.relative_to(QA)}", path.read_bytes())


def _serve(ctx: Any, process: Any) -> None:
    """Logs the test's output and carries out its requests."""
    daemons, last_lines = lusd.Daemons(ctx), ["", ""]

    def ask(id_: str, *words: str) -> Any:
        try:
            return json.loads(daemons.run_beside(id_, "ceph", "daemon", f"client.lus.{id_}", *words))
        except (CommandFailedError, ValueError) as error:
            return {"error": str(error)}

    requests: dict[str, Callable[..., Any]] = {
        "kill": daemons.kill,
        "stop": daemons.stop,
        "start": daemons.start,
        "native_status": lambda id_: ask(id_, "native", "status"),
        "set_native_io": lambda id_, mode: ask(id_, "config", "set", "lus_native_io", mode),
        "native_paths": lambda id_: ask(id_, "config", "get", "lus_native_paths"),
        "set_native_paths": lambda id_, paths: ask(id_, "config", "set", "lus_native_paths", paths),
    }
    try:
        for received in iter(process.stdout.readline, None):
            line = received.decode(errors="replace") if isinstance(received, bytes) else received
            if not line:
                break
            if line.startswith(REQUEST):
                _, verb, *arguments = line.split()
                process.stdin.write(json.dumps(requests[verb](*arguments)) + "\n")
                process.stdin.flush()
            elif line.strip():
                log.info("%s", line.rstrip())
                last_lines = [last_lines[1], line]
    finally:
        process.stdin.close()
    if process.wait() != 0:
        raise AssertionError(f"the model test failed: {''.join(last_lines)}")
