"""Reservations and DH-HMAC-CHAP."""

import tempfile

import faults
import qa
from nvme_linux.host import FIRST, SECOND, WAIT_S, await_value, transport
from nvme_linux.testbed import Testbed

WRITE_EXCLUSIVE, EXCLUSIVE_ACCESS, REGISTRANTS_ONLY = 1, 2, 3
PREEMPT_AND_ABORT, CLEAR = 2, 1
READ, WRITE = "io-passthru -o 2 -r -l 512", "io-passthru -o 1 -w -l 512 -i /run/X"
# Path errors, and the errors of a controller that is connecting or has not scanned its namespace yet.
TRANSIENT = ("Path", "Asymmetric", "temporarily unavailable", "Inappropriate ioctl", "Interrupted")


def reservations(bed: Testbed) -> None:
    """Two hosts with two paths each. A reservation holds on all paths, after a move and a failover, and for a new controller."""
    host = bed.host
    first, second = ([host.connect(bed.nqn, bed.portals[id_], identity=identity) for id_ in "ab"] for identity in (FIRST, SECOND))

    def succeeds(controller: str, command: str) -> bool:
        """False for a conflict. Linux does not retry passthrough commands after a path error, so this function does."""

        def attempt() -> tuple[int, str] | None:
            code, said, _ = host.status(f"nvme {command} -n 1 /dev/{controller}")
            return None if code and any(text in said for text in TRANSIENT) else (code, said)

        code, said = qa.await_true(f"nvme {command} on {controller}", attempt, WAIT_S, pause=0.5)
        qa.require(code == 0 or "Reservation Conflict" in said, f"nvme {command} on {controller}: {said}")
        return code == 0

    def expect(command: str, allowed: list[str], refused: list[str]) -> None:
        found = [controller for controller in allowed + refused if succeeds(controller, command)]
        qa.require(found == allowed, f"nvme {command} succeeds on {found}, not on {allowed}")

    def expect_report(type_: int, registrants: set[tuple[str, int, int]]) -> None:
        report = host.nvme(f"resv-report /dev/{second[1]} -n 1 --eds --numd=255")
        found = {(entry["hostid"], entry["rkey"], entry["rcsts"] & 1) for entry in report.get("regctlext", [])}
        qa.require((report["rtype"], found) == (type_, registrants), f"the reservation report is {report}")

    first_id, second_id = (identity.id.replace("-", "") for identity in (FIRST, SECOND))
    expect("resv-register --nrkey=1", first[:1], [])
    expect(f"resv-acquire --crkey=1 --rtype={WRITE_EXCLUSIVE}", first[1:], second[:1])
    expect("resv-register --nrkey=2", second[1:], [])
    expect_report(WRITE_EXCLUSIVE, {(first_id, 1, 1), (second_id, 2, 0)})
    expect(WRITE, first, second)
    expect(READ, second, [])
    qa.require(FIRST.nqn in bed.lus("lu", "info", bed.images[0]), "`lus lu info` does not name the holder")

    bed.move("c")
    expect(WRITE, first[:1], second[1:])
    fault = faults.Kill(bed.daemons, bed.images, ["c"])
    fault.strike(lambda: None)
    try:
        host.do(f"nvme reset /dev/{first[0]}")
        expect(WRITE, first, second)
    finally:
        fault.heal()

    expect(f"resv-acquire --crkey=2 --prkey=1 --racqa={PREEMPT_AND_ABORT} --rtype={EXCLUSIVE_ACCESS}", second[:1], [])
    expect_report(EXCLUSIVE_ACCESS, {(second_id, 2, 1)})
    expect(READ, second, first)
    expect(f"resv-release --crkey=2 --rtype={EXCLUSIVE_ACCESS}", second[1:], [])
    expect(f"resv-acquire --crkey=2 --rtype={REGISTRANTS_ONLY}", second[:1], [])
    expect(WRITE, [], first[:1])
    expect("resv-register --nrkey=3", first[1:], [])
    expect(WRITE, first[:1], [])
    expect(f"resv-release --crkey=3 --rrela={CLEAR}", first[:1], [])
    expect_report(0, set())


def authentication(bed: Testbed) -> None:
    """Keys of each hash, in one and both directions. Wrong and missing keys are refused."""
    host = bed.host
    keys = host.read(f"for hash in 0 1 2 3 0; do nvme gen-dhchap-key --hmac=$hash --nqn={FIRST.nqn}; done").split()

    def connects(id_: str, *secrets: str) -> bool:
        host.disconnect_all()
        options = " ".join(f"--{name}={secret}" for name, secret in zip(("dhchap-secret", "dhchap-ctrl-secret"), secrets, strict=False))
        return host.status(f"nvme connect {transport(bed.portals[id_])} -n {bed.nqn} {options}")[0] == 0

    def use(id_: str, letter: str, *secrets: str) -> None:
        with tempfile.NamedTemporaryFile("w") as file:
            print(*secrets, sep="\n", file=file, flush=True)
            bed.lus("host", "auth", "set", bed.nqn, FIRST.nqn, "-i", file.name, *(["--mutual"] if secrets[1:] else []))
        await_value("an authenticated connection", lambda: connects(id_, *secrets) and "authenticated" in host.kernel_log(), True)
        host.write(letter)
        qa.require(host.letters() == letter, "an authenticated host reads other data than it wrote")

    use("a", "W", keys[0])
    qa.require(not connects("a"), "a host without a key is admitted")
    qa.require(not connects("a", keys[1]), "a host with a wrong key is admitted")
    use("b", "X", keys[1], keys[2])
    qa.require(not connects("b", keys[1], keys[3]), "the host accepts a controller with a wrong key")
    use("c", "Y", keys[3], keys[4])
    # Writing the key makes Linux authenticate all queues again.
    host.do(f"printf %s {keys[3]} | tee /sys/class/nvme/*/dhchap_secret")
    await_value("a second authentication", lambda: "authenticated" in host.kernel_log(), True)
    host.write("W")
