"""A backup job: `rbd export` of a snapshot to a medium that stalls after the first bytes, for as many steps as the test likes."""

import os
import select
import subprocess
import tempfile
import time

import qa
from admin_model.model import Snapshot
from admin_model.site import COMMAND_S, Result, Site


class Reader:
    def __init__(self, site: Site, step: str, snapshot: Snapshot, hold: str | None) -> None:
        self.step, self.snapshot, self.hold = step, snapshot, hold
        self.started = time.monotonic()
        # The snapshot had expired when the export began. Only a hold is safe against that race.
        self.is_late = False
        # The snapshots that it reads from. `rbd export` does not notice a later flatten.
        self.sources = [snapshot]
        while parent := self.sources[-1].parent:
            self.sources.append(parent)
        self._errors = tempfile.TemporaryFile()
        # With one request at a time, it reads no further than the pipe holds.
        argv = ["rbd", "export", "--no-progress", "--rbd-concurrent-management-ops", "1", f"{snapshot.disk.name}@{snapshot}", "-"]
        # A job with a hold hides its reads, so that only the hold protects it.
        argv += ("--rbd-atime-update-interval", "0") if hold else ()
        self._process = qa.spawn(argv, env=site.cluster.env, stdout=subprocess.PIPE, stderr=self._errors)
        self.data = self._read(512)

    def __str__(self) -> str:
        return self.step

    def _read(self, size: int) -> bytes:
        qa.require(select.select([self._process.stdout], [], [], COMMAND_S)[0], f"the export of {self.snapshot} hangs")
        return os.read(self._process.stdout.fileno(), size)

    def finish(self) -> Result:
        self.data += b"".join(iter(lambda: self._read(qa.MIB), b""))
        status = self._process.wait(COMMAND_S)
        self._errors.seek(0)
        errors = self._errors.read().decode(errors="replace")
        self.abort()
        return Result(status == 0, errors.strip())

    def abort(self) -> None:
        self._process.kill()
        qa.end(self._process)
        self._process.stdout.close()
        self._errors.close()
