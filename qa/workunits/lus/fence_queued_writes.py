#!/usr/bin/python3 -Bs
"""`fence_scsi` fences a Linux node whose writes wait at a forwarder under `lus host limit`. The survivor rewrites those blocks, the node
registers again at once, and the survivor's data stays intact.

One guest is both nodes, with an initiator name for each. A write that the node repeats is a new command, which may succeed once
the node is registered again. So the node writes through the `sg` driver, which does not repeat an aborted command. It does repeat one after BUSY. The
node has one session, because the rule against stale writes refuses a waiting write if its host uses another.
A round in which repeated writes may have landed proves nothing.

Environment: none. Takes a `lus_command_window` of 512, root where it runs, and the package fence-agents."""

import pathlib
import shutil
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "lib"))
import fence_agents  # noqa: E402
import guest  # noqa: E402
import qa  # noqa: E402

IMAGE = "rbd/qa-fence-queued"
IOPS = 10
# The sg driver queues 16 commands for each open file. All writes together take 19 s, and a throttled command is refused after 24 s.
JOBS, DEPTH = 12, 16
WRITES, WRITE_BYTES = JOBS * DEPTH, 4096
# A write with its iSCSI header.
PDU_BYTES = WRITE_BYTES + 48
ALL_BLOCKS = f"bs={WRITES * WRITE_BYTES} count=1 status=none"
# A round proves something only if this many writes would still be waiting when the node returns. A busy machine may need several rounds.
WAITING_MIN, ROUNDS = 10, 3
SERVED_S = 60
TEMPORARY_KEY = "c3"


class ClusterNode:
    """One initiator name in the guest, with one session and its own state of the fence agent."""

    def __init__(self, machine: guest.Guest, name: str, key: str, folder: pathlib.Path) -> None:
        self.machine, self.name, self.key = machine, name, key
        self.initiator = f"{guest.INITIATOR}-{name}"
        self.agents = fence_agents.FenceAgents(machine.folder, folder / name)
        self.disk, self.session = "", ""

    def attach(self, iqn: str, portal: str) -> guest.Node:
        iface = f"iscsiadm -m iface -I {self.name}"
        self.machine.do(f"{iface} -o new; {iface} -o update -n iface.initiatorname -v {self.initiator}")
        self.machine.do(f"iscsiadm -m node -T {iqn} -p {portal} -I {self.name} -o new")
        record = guest.Node(self.machine, iqn, portal, self.name)
        record.set({"node.session.cmds_max": "256", "node.session.queue_depth": "256"})
        record.login()
        self.disk = record.disk()
        self.session = self.machine.read(f"readlink -f /sys/block/{self.disk.removeprefix('/dev/')} | grep -oP 'session\\K[0-9]+'").strip()
        # The agent registers each path of a map, and sends all other commands to the map itself.
        self.machine.do(f"mkdir -p /dev/mapper; ln -s {self.disk} /dev/mapper/{self.name}")
        self.agents.know(self.name, "dm-0", [self.disk.removeprefix("/dev/")])
        return record

    def sent_bytes(self) -> str:
        """Shell words that print how many bytes the session has sent."""
        return f"iscsiadm -m session -r {self.session} --stats | awk '/txdata_octets/ {{ print $2 }}'"

    def fence_scsi(self, action: str, node: "ClusterNode") -> None:
        qa.require(self.agents.run("fence_scsi", action, node.key, self.name) == 0, f"fence_scsi on the {self.name} cannot turn the {node.name} {action}")


def surround_preempt(survivor: ClusterNode, node: ClusterNode) -> None:
    """Wraps the `sg_persist` with which the survivor's agent sends PREEMPT AND ABORT.

    Right before it, the node sends one write of `O` to each block. Right after it, the survivor writes `N` there, and the node registers. On a busy
    machine, the agent's other commands take longer than a write can wait. The node uses a temporary key, because the agent checks that its own is gone.
    /run/round gets the bytes that the node had sent before, the number of waiting writes, and the uptime before and after."""
    device, job_bytes = node.disk.replace("/dev/", "/sys/block/") + "/device", DEPTH * WRITE_BYTES
    generic = f"/dev/$(ls {device}/scsi_generic)"
    fio = f"fio --thread --ioengine=sg --rw=write --bs={WRITE_BYTES} --iodepth={DEPTH} --numjobs={JOBS} --size={job_bytes} --offset_increment={job_bytes}"
    fio += f" --buffer_pattern=0x4f --continue_on_error=all --name=node --filename={generic}"
    # When a writer closes the block device, udev rereads the partitions. That read queues behind the writes, and the close can wait for it.
    register = f"sg_persist --no-inquiry --out --register-ignore --param-sark={TEMPORARY_KEY} {generic}"
    script = f"""#!/bin/bash -e
[[ " $* " = *" -A "* ]] || exec sg_persist "$@"
sg_turs -n 3 {node.disk} >&2 || true
before=$({node.sent_bytes()})
setsid {fio} </dev/null >/run/fio.log 2>&1 &
until (($({node.sent_bytes()}) - before >= {WRITES * PDU_BYTES})); do kill -0 $!; done
queued="$(<{device}/device_busy) $(</proc/uptime)"
sg_persist "$@"
dd if=/run/new of={survivor.disk} oflag=direct {ALL_BLOCKS}
{{ {register} || {register} || {register}; }} >&2
echo $before $queued $(</proc/uptime) >/run/round
"""
    survivor.machine.run(["bash", "-c", "cat >/run/sg_persist && chmod +x /run/sg_persist"], script.encode(), guest.COMMAND_SECONDS)
    tool = survivor.agents.folder / "bin" / "sg_persist"
    tool.write_text(tool.read_text().replace(" sg_persist ", " /run/sg_persist "))


def fence_and_return(survivor: ClusterNode, node: ClusterNode) -> bool:
    """Checks the survivor's data after one fence. Returns whether the node came back before its limit would have admitted all its writes."""
    machine = survivor.machine
    machine.do(f"rm -f /run/round; head -c {WRITES * WRITE_BYTES} /dev/zero | tr '\\0' N >/run/new")
    survivor.fence_scsi("off", node)
    node.fence_scsi("on", node)
    before, waiting, queued, _, registered, _ = machine.read("cat /run/round").split()
    seconds = float(registered) - float(queued)
    qa.say(f"{waiting} writes were waiting at the fence; the node registered again after {seconds:.1f} s")
    found = machine.read(f"while pgrep -x fio >/dev/null; do sleep 0.5; done; dd if={survivor.disk} iflag=direct {ALL_BLOCKS} | tr -d N | wc -c")
    # The node's other commands and its answers to pings can add up to the size of a few writes.
    repeated = (int(machine.read(node.sent_bytes())) - int(before)) // PDU_BYTES - WRITES
    if 0 < int(found) // WRITE_BYTES <= repeated:
        qa.say(f"the node has repeated about {repeated} writes")
        return False
    qa.require(int(found) == 0, f"{int(found) // WRITE_BYTES} writes that the node had sent before it was fenced have overwritten the survivor's data")
    return int(waiting) - IOPS * seconds >= WAITING_MIN


def main() -> None:
    if not shutil.which("fence_scsi"):
        raise qa.Skipped("fence_scsi is missing; run: apt-get install fence-agents")
    cluster = qa.Cluster.given()
    owner, forwarder = cluster.lus_json("daemon", "ls")

    def is_served() -> bool:
        return any((lu["name"], lu["owner"], lu["state"]) == (IMAGE, owner["id"], "serving") for lu in cluster.lus_json("lu", "ls"))

    with tempfile.TemporaryDirectory(prefix="agents.") as folder, cluster.target("fence-queued") as target, guest.initiator() as machine:
        target.create(IMAGE, "16M")
        cluster.lus("lu", "pin", IMAGE, owner["id"])
        qa.await_true(f"lus.{owner['id']} serves the disk", is_served, SERVED_S, 0.5)
        survivor, node = (ClusterNode(machine, name, key, pathlib.Path(folder)) for name, key in (("survivor", "a1"), ("node", "b2")))
        records = [survivor.attach(target.iqn, owner["portals"][0]), node.attach(target.iqn, forwarder["portals"][0])]
        # udev would read a disk after each of the agent's commands, and the node's reads would queue behind its writes.
        machine.do("udevadm settle; udevadm control --stop-exec-queue")
        for host in (survivor, node):
            host.fence_scsi("on", host)
        cluster.lus("host", "add", target.iqn, node.initiator)
        cluster.lus("host", "limit", target.iqn, node.initiator, "--iops", str(IOPS))
        surround_preempt(survivor, node)
        is_conclusive = any(fence_and_return(survivor, node) for _ in range(ROUNDS))
        machine.do(f"dd if=/dev/zero of={node.disk} bs={WRITE_BYTES} count=1 oflag=direct status=none")
        for record in records:
            record.logout()
    if not is_conclusive:
        raise qa.Skipped("the machine is too slow to fence and unfence the node while its writes are waiting")
    qa.say("the survivor's data is intact, and the node writes again")


qa.run_check(main)
