"""An NVMe host for lus/thrash and lus/upgrade. fio writes and verifies in passes, each with its own pattern, so a lost or late write is found."""

import contextlib
from collections.abc import Callable, Iterator

import linux_host
import qa
from nvme_linux.testbed import Testbed

FOLDER = linux_host.FOLDER
# The rate leaves processor time to the cluster. A pass is long against the start of fio.
ENVIRONMENT = "RAW_BLOCKS=768 RAW_IOPS=150"


@contextlib.contextmanager
def running(bed: Testbed, prove: bool) -> Iterator[Callable[[], None]]:
    """Yields a function that fails unless all paths return and the load advances. `prove` first plants damage, which must be found."""
    host = bed.host
    bed.connect_all()
    device = host.device()
    host.run(["install", "-D", "/dev/fd/0", f"{FOLDER}/host.sh"], linux_host.SCRIPT.read_bytes(), linux_host.COMMAND_SECONDS)

    def script(words: str) -> str:
        return host.read(f"{ENVIRONMENT} {FOLDER}/host.sh {words} {FOLDER}")

    def passes() -> int:
        return int(script("passes").split()[1])

    def await_progress() -> None:
        before = passes()
        bed.await_paths()
        qa.await_true("the NVMe host completes a pass", lambda: passes() > before, linux_host.COMMAND_SECONDS, pause=2)

    if prove:
        bed.say(f"planted for the NVMe host: {script(f'plant raw {device}').strip()}")
    script(f"begin raw {device}")
    yield await_progress
    count = passes()
    script("stop")
    script(f"check raw {device}")
    bed.say(f"the NVMe host verified {count} passes without an error, and recovered {host.kernel_log().count('Successfully reconnected')} controllers")
