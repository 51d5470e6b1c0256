"""A client in C (qa/clients) on this machine, as the rounds of kill_rounds.py, path_rounds.py and stale_rounds.py take it."""

import contextlib
import pathlib
import subprocess
from collections.abc import Sequence

import qa

# Of a client that was told to end.
CLIENT_S = 300


class Run:
    """A client that runs."""

    def __init__(self, child: "subprocess.Popen[str]") -> None:
        self.child = child

    def ended(self) -> bool:
        return self.child.poll() is not None

    def tell(self, line: str) -> None:
        with contextlib.suppress(BrokenPipeError):
            # Whoever waits for what comes of it sees that the client has ended.
            assert self.child.stdin is not None
            self.child.stdin.write(line + "\n")
            self.child.stdin.flush()

    def result(self) -> tuple[int, str, str]:
        out, err = self.child.communicate(timeout=CLIENT_S)
        return self.child.returncode, out, err


class Host:
    """This machine."""

    def __init__(self, client: str, log: pathlib.Path) -> None:
        self.client, self.log = client, log
        self._read, self._marks, self._read_from = 0, list[str](), log

    def begin(self, words: Sequence[str]) -> Run:
        return Run(qa.spawn([qa.client(self.client), *words], stdin=-1, stdout=-1, stderr=-1, text=True))

    run = begin

    def log_size(self) -> int:
        return self.log.stat().st_size

    def records(self) -> list[str]:
        log = pathlib.Path(self.log)
        if log != self._read_from:
            # The rounds of stale_rounds.py each have a log of their own.
            self._read, self._marks, self._read_from = 0, [], log
        if log.exists():
            # Only what is new: a log grows by some 50 KiB a second.
            with log.open() as file:
                file.seek(self._read)
                whole, newline, _ = file.read().rpartition("\n")
            self._read += len(whole + newline)
            self._marks += [line for line in whole.splitlines() if line[0] in "MV"]
        return self._marks
