"""Native multipath: path policies, disconnects with dirty data, and the pause that each fault causes."""

import contextlib
from collections.abc import Iterator

import faults
import qa
from nvme_linux.host import await_value, fio_job
from nvme_linux.relay import HoldingRelay
from nvme_linux.testbed import Testbed

PAUSE_ROUNDS = 3
# A cut from both networks looks like a power loss to the host and to the other daemons.
PAUSE_FAULTS = (faults.Nothing, faults.Move, faults.Restart, faults.Kill, faults.CutBoth)
WRITER_CHANGES_MAX = 3


def policies(bed: Testbed) -> None:
    """With two paths to the owner only one is optimized, so no policy alternates. Alternating between forwarders is slow but correct."""
    host = bed.host
    with contextlib.closing(HoldingRelay(bed.portals["a"], lambda _: False)) as second_portal:
        controllers = {id_: bed.connect(id_) for id_ in bed.portals}
        second = host.connect(bed.nqn, second_portal.portal)
        await_value("the paths", lambda: sorted(host.paths().values()), ["non-optimized"] * len(bed.portals) + ["optimized"])
        changes = _each_policy(bed, "two paths to the owner")
        qa.require(changes <= WRITER_CHANGES_MAX, f"the writer changed {changes} times")
        host.do(f"nvme disconnect -d {controllers['a']}")
        await_value("the remaining path to the owner", lambda: host.paths().get(second_portal.portal), "optimized")
        host.do(f"nvme disconnect -d {second}")
    qa.require(_each_policy(bed, "no path to the owner") > WRITER_CHANGES_MAX, "round-robin did not alternate, or the counter is stuck")


def _each_policy(bed: Testbed, name: str) -> int:
    """Runs fio under each policy, and returns the number of writer changes."""
    version = tuple(map(int, bed.host.read("uname -r").split(".")[:2]))
    before, rates = bed.writer_changes("a"), []
    for policy in ("numa", "round-robin", *(["queue-depth"] if version >= (6, 11) else [])):
        bed.host.do(f"echo {policy} | tee /sys/class/nvme-subsystem/*/iopolicy")
        writes = bed.host.verify("--size=2M --bs=4k")["write"]
        rates.append(f"{policy} {writes['iops']:.0f} IOPS (slowest {writes['lat_ns']['max'] / 1e9:.2f} s)")
    changes = bed.writer_changes("a") - before
    bed.say(f"{name}: {', '.join(rates)}; {changes} writer changes")
    return changes


def dirty_disconnect(bed: Testbed) -> None:
    """`nvme disconnect` with a dirty page cache. Another path takes the data. On the last path, fsync must report any loss."""
    host = bed.host
    for ids in ("ab", "a"):
        controllers = [bed.connect(id_) for id_ in ids]
        await_value("the number of paths", lambda: len(host.paths()), len(ids))
        # Closing the last descriptor would flush the cache.
        said = host.read(
            f"""udevadm settle; head -c 2M /dev/urandom >/run/reference; exec 3<>{host.device()}; cat /run/reference >&3
            nvme disconnect -d {controllers[0]}; dd if=/dev/null conv=fsync,notrunc status=none >&3 && echo synced || true"""
        )
        host.disconnect_all()
        bed.connect("c")
        is_stored = host.status(f"cmp -n 2M /run/reference {host.device()}")[0] == 0
        host.disconnect_all()
        is_synced = "synced" in said
        outcome = f"paths {ids}: fsync {'succeeded' if is_synced else 'failed'}, and the data is {'stored' if is_stored else 'lost'}"
        qa.require(is_stored and is_synced if len(ids) > 1 else is_stored or not is_synced, outcome)
        bed.say(outcome)


def pauses(bed: Testbed) -> None:
    """Each fault hits the owner under I/O, without an error at the host. The pauses are logged, not asserted."""
    bed.connect_all()
    for kind in PAUSE_FAULTS:
        longest: list[float] = []
        for _ in range(PAUSE_ROUNDS):
            fault = kind(bed.daemons, bed.images)
            with contextlib.ExitStack() as healing, _probe(bed, longest):
                fault.strike(lambda: None)
                healing.callback(fault.heal)
            bed.await_paths()
        bed.say(f"the owner is {kind.name}: pauses of {', '.join(f'{seconds:.2f}' for seconds in longest)} s")


def no_path(bed: Testbed) -> None:
    """I/O waits while all daemons are dead, and then continues."""
    bed.connect_all()
    with _probe(bed, []):
        fault = faults.Kill(bed.daemons, bed.images, bed.daemons.ids())
        fault.strike(lambda: None)
        try:
            await_value("the paths", bed.host.paths, {})
        finally:
            fault.heal()
    bed.await_paths()


@contextlib.contextmanager
def _probe(bed: Testbed, longest: list[float]) -> Iterator[None]:
    """Runs fio during the block and until writes complete again. Appends its longest latency in seconds."""
    host = bed.host
    options = "--thread --direct=1 --rw=write --bs=4k --thinktime=20ms --time_based --runtime=1h --verify=crc32c --verify_backlog=8 --verify_state_save=0"
    pid = int(host.read(f"fio --name=probe --filename={host.device()} {options} --output-format=json >/run/probe 2>&1 & echo $!"))
    # The fourth line of /proc/PID/io counts the write calls.
    progress = f"""calls() {{ mapfile -t io </proc/{pid}/io; n=${{io[3]#* }}; }}
        calls; goal=$((n + 40)); while ((n < goal)); do sleep 1; calls; done"""
    try:
        host.do(progress)
        yield
        host.do(progress)
    finally:
        job = fio_job(host.read(f"kill {pid} || true; while grep -qs '^State:.[^Z]' /proc/{pid}/status; do sleep 0.3; done; cat /run/probe"))
    longest.append(max(job[kind]["lat_ns"]["max"] for kind in ("read", "write")) / 1e9)
