"""What the threads of a run share: the number of the interval, the counts, and the log."""

import collections
import itertools
import pathlib
import subprocess
import threading
import time
from collections.abc import Callable

import qa
from second_site import sites
from second_site.oracle.host import SiteLost
from second_site.oracle.schedule import Schedule

# Guards against a hang. A command can wait for the link, and then for trimming.
_COMMAND_S = 600


class Run:
    def __init__(self, site: sites.Site) -> None:
        self.site, self.luns = site, itertools.count()
        self.schedule = Schedule(site.cluster, sites.POOL, site.folder / "schedule.log")
        self.counts: collections.Counter[str] = collections.Counter()
        self.interval = -1
        self.lost = threading.Event()
        self.log_path: pathlib.Path = site.folder / "history.log"
        self._changed = threading.Condition()
        self._commands: list[subprocess.Popen[str]] = []
        self._failures: list[Exception] = []

    def note(self, subject: str, text: str) -> None:
        with self._changed, open(self.log_path, "a") as log:
            print(f"{time.time():.3f} interval {self.interval} {subject}: {text}", file=log)

    def count(self, what: str, number: int = 1) -> None:
        with self._changed:
            self.counts[what] += number

    def start(self, body: Callable[[], object]) -> threading.Thread:
        """Runs `body` in a thread. Its failure fails the check at the next interval."""

        def guarded() -> None:
            try:
                body()
            except SiteLost:
                pass
            except Exception as failure:
                self._failures.append(failure)

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        return thread

    def raise_failure(self) -> None:
        if self._failures:
            raise self._failures[0]

    def next_interval(self) -> None:
        self.raise_failure()
        with self._changed:
            self.interval += 1
            self._changed.notify_all()

    def await_interval_after(self, interval: int) -> int:
        with self._changed:
            self._changed.wait_for(lambda: self.interval > interval or self.lost.is_set())
        self.pause(0)
        return self.interval

    def pause(self, seconds: float) -> None:
        """Also ends the calling thread once the site is lost."""
        if self.lost.wait(seconds):
            raise SiteLost

    def lus(self, subject: str, *words: str) -> bool:
        """Runs a command at the first site, and returns whether it has succeeded."""
        self.note(subject, f"lus {' '.join(words)}")
        with self._changed:
            self.pause(0)
            command = qa.spawn(["lus", *words], env=self.site.cluster.env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            self._commands.append(command)
        said = command.communicate(timeout=_COMMAND_S)[0]
        self.pause(0)
        self.note(subject, f"exit code {command.returncode}: {' '.join(said.split())}")
        qa.require(command.returncode >= 0 and "panicked" not in said, f"lus {' '.join(words)} has crashed: {said}")
        return bool(command.returncode == 0)

    def end(self) -> None:
        """Kills the clients of the first site."""
        with self._changed:
            self.lost.set()
            self._changed.notify_all()
        self.schedule.close()
        for command in self._commands:
            command.kill()
