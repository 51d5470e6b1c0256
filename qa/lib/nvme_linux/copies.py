"""`nvme copy`, which has the format 2 in the nvme-cli of Debian 13."""

import faults
import qa
from nvme_linux.host import await_value
from nvme_linux.testbed import Testbed

MIB_BLOCKS = 2048
SOURCE_MIB = 12
# In each round, three copies of two ranges fill the destination, from other blocks than in the round before. Linux passes
# path errors of such commands on to the caller, which repeats them. Any other status ends the loop.
LOOP = r"""
for ((round = 1; ; round++)); do
    for part in 0 1 2; do
        first=$((round % 2000 + part * 6144))
        until said=$(nvme copy {destination} --format=2 --snsids=2,2 --sdlba=$((part * 6144)) --slbs=$first,$((first + 8)) --blocks=7,6135 2>&1); do
            echo "$said" >>/run/copy-errors
            if [[ $said == *"NVMe status"* && $said != *"(0x"?(0|2)"3"??")"* ]]; then exit 1; fi
            sleep 0.1
        done
    done
    dd if={destination} bs=1M count=9 iflag=direct status=none | cmp -n 9M -i 0:$((round % 2000 * 512)) - /run/source
    echo $round >/run/copy-round.new; mv /run/copy-round.new /run/copy-round
done
"""


def copy(bed: Testbed) -> None:
    """Copies between namespaces of different owners, while each owner is killed."""
    host = bed.host
    bed.lus("lun", "map", bed.nqn, bed.create_image())
    bed.connect_all()
    destination, source = host.device(1), host.device(2)
    host.do(f"head -c {SOURCE_MIB}M /dev/urandom >/run/source; dd if=/run/source of={source} bs=1M oflag=direct status=none")
    within = f"nvme copy {source} --sdlba={SOURCE_MIB * MIB_BLOCKS} --slbs=0 --blocks={MIB_BLOCKS - 1}"
    qa.require("Invalid Command Opcode" in host.status(within)[1], "the subsystem accepts Copy by default")
    bed.lus("target", "copy", bed.nqn, "on")
    await_value("the copy formats", lambda: host.nvme(f"id-ctrl {source}")["ocfs"], 0b101)
    limits = host.nvme(f"id-ns {source}")
    qa.require((limits["mssrl"], limits["mcl"], limits["msrc"]) == (32768, 32768, 127), f"unexpected limits of Copy: {limits}")
    host.do(f"{within}; dd if={source} bs=1M skip={SOURCE_MIB} count=1 iflag=direct status=none | cmp -n 1M - /run/source")
    host.do(f"cat >/run/copy-loop <<'END'{LOOP.replace('{destination}', destination)}END\necho 0 >/run/copy-round; : >/run/copy-errors")
    pid = int(host.read("bash -euo pipefail /run/copy-loop >/run/copy-output 2>&1 & echo $!"))
    try:
        for victim, role in (("b", "source"), ("a", "destination")):
            for image, owner in zip(bed.images, "ab", strict=True):
                bed.lus("lu", "move", image, owner)
            await_value("the owners", lambda: faults.served(bed.lus, bed.daemons.ids(), bed.images), {"a": [0], "b": [1], "c": []})
            _await_rounds(bed, pid)
            fault = faults.Kill(bed.daemons, bed.images, [victim])
            fault.strike(lambda: None)
            try:
                _await_rounds(bed, pid)
            finally:
                fault.heal()
            bed.await_paths()
            bed.say(f"the owner of the {role} is killed: {host.read('wc -l </run/copy-errors').strip()} copies were repeated so far")
    finally:
        host.status(f"kill {pid}")


def _await_rounds(bed: Testbed, pid: int) -> None:
    """Waits until the current round and one more are verified."""

    def rounds() -> int:
        is_running = bed.host.status(f"grep -qs '^State:.[^Z]' /proc/{pid}/status")[0] == 0
        qa.require(is_running, "the copies have failed: " + ("" if is_running else bed.host.read("cat /run/copy-output; tail -3 /run/copy-errors")))
        return int(bed.host.read("cat /run/copy-round"))

    goal = rounds() + 2
    await_value("the copies continue", lambda: rounds() >= goal, True)
