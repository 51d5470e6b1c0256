"""A Linux guest with nvme-cli: its controllers, namespaces and paths."""

import contextlib
import dataclasses
import json
import pathlib
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

import guest
import qa
from vm import agent, machine, tap

NQN = "nqn.2026-11.io.lus.qa"
IO_PORT, DISCOVERY_PORT = 4420, 8009
BLOCK = 4096
# Guards only against a hang.
WAIT_S = 90
# Linux logs these lines when a target violates the protocol.
PROTOCOL_ERRORS = re.compile(r"digest (error|flag)|bad cqe|unsupported pdu|exceeded data len|Duplicate cntlid|IDs don't match|ANATT|WARNING:|BUG:")
# The guest boots into its agent's unit. This unit adds what a real host has: a configured network, and remote-fs.target.
BOOT_UNIT = """[Unit]
Wants=remote-fs.target
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip address add {address} dev {interface}
ExecStart=ip link set {interface} up
[Install]
WantedBy=qemu-guest-agent.service
"""


@dataclasses.dataclass(frozen=True)
class Identity:
    """A host NQN and its host id. One guest can act as several hosts."""

    nqn: str
    id: str

    def __str__(self) -> str:
        return f"--hostnqn={self.nqn} --hostid={self.id}"


# The capital letter checks that no daemon folds the case of an NQN.
FIRST, SECOND = (Identity(f"{NQN}:Host{number}", f"4c555300-0000-4000-8000-00000000000{number}") for number in (1, 2))


def transport(portal: str) -> str:
    """The options of nvme-cli for ADDRESS:PORT."""
    address, _, port = portal.rpartition(":")
    return f"-t tcp -a {address} -s {port}"


def await_value(what: str, read: Callable[[], object], wanted: object) -> None:
    try:
        qa.await_true(what, lambda: read() == wanted, WAIT_S, pause=0.3)
    except qa.Failed as error:
        raise qa.Failed(f"{error}: {read()} instead of {wanted}") from None


def write_command(device: str, letter: str) -> str:
    """Shell words that fill the first block with W, X or Y."""
    return f"dd if=/run/{letter} of={device} bs={BLOCK} oflag=direct conv=nocreat status=none"


class Host(guest.Guest):
    """The guest. It is connected to one subsystem at a time."""

    def status(self, script: str) -> tuple[int, str, str]:
        # Asking the agent directly saves starting qa/vm for each command.
        code, out, errors = agent.run(self.folder, ["bash", "-euo", "pipefail", "-O", "nullglob", "-c", script], seconds=guest.COMMAND_SECONDS)
        return code, (out + errors).decode(errors="replace"), out.decode(errors="replace")

    def prepare(self) -> None:
        self.do(
            "multipathd shutdown || true; modprobe nvme-tcp; mkdir -p /etc/nvme /run/udev/rules.d;"
            # udev would probe a device after each write, which is slow under emulation.
            """echo 'OPTIONS:="nowatch"' >/run/udev/rules.d/99-nowatch.rules; udevadm control --reload;"""
            f"echo {FIRST.nqn} >/etc/nvme/hostnqn; echo {FIRST.id} >/etc/nvme/hostid;"
            f"for letter in W X Y; do head -c {BLOCK} /dev/zero | tr '\\0' $letter >/run/$letter; done"
        )

    def reboot(self) -> None:
        """Reboots a guest with systemd, which then starts the enabled units of remote-fs.target. It does not wait for them, or repeat `prepare`."""
        self.kernel_log()
        boot_id = "cat /proc/sys/kernel/random/boot_id"
        before = self.read(boot_id)
        address = self.read(f"ip -4 -brief address show {tap.GUEST_INTERFACE}").split()[2]
        unit = BOOT_UNIT.format(address=address, interface=tap.GUEST_INTERFACE)
        self.do(f"echo '{unit}' >/etc/systemd/system/qa-boot.service; systemctl enable --no-reload qa-boot")
        # The animation of a running job is slow on the emulated console.
        self.do(r"printf '[Manager]\nShowStatus=no\n' >/etc/systemd/system.conf")
        machine.reboot(self.folder)
        qa.require(self.read(boot_id) != before, "the guest has not rebooted")

    def nvme(self, words: str) -> Any:
        """The decoded JSON output of nvme-cli."""
        return json.loads(self.read(f"nvme {words} -o json"))

    def connect(self, subsystem: str, portal: str, options: str = "", identity: Identity = FIRST) -> str:
        """Creates a controller with these options of the kernel, and returns its name, such as nvme0.

        nvme-cli 2.3 would refuse to connect a second host NQN to the same portal."""
        address, _, port = portal.rpartition(":")
        request = f"transport=tcp,traddr={address},trsvcid={port},nqn={subsystem},hostnqn={identity.nqn},hostid={identity.id}"
        answer = self.read(f"exec 3<>/dev/nvme-fabrics; echo {request},reconnect_delay=1,ctrl_loss_tmo=-1,{options} >&3; cat <&3")
        return answer.partition(",")[0].replace("instance=", "nvme")

    def connect_all(self, portal: str) -> None:
        """Connects to every portal that discovery lists, as the manual does."""
        self.do(f"echo '{transport(portal)} --ctrl-loss-tmo=-1 --reconnect-delay=2' >/etc/nvme/discovery.conf; nvme connect-all")

    def disconnect_all(self) -> None:
        self.do("for file in /sys/class/nvme/*/delete_controller; do echo 1 >$file || true; done")

    def devices(self) -> dict[int, str]:
        """The multipath device of each namespace id."""
        listed = self.status('for d in /sys/class/nvme-subsystem/*/nvme*n*; do read -r id <$d/nsid && echo "$id /dev/${d##*/}"; done')[2]
        return {int(nsid): device for nsid, device in map(str.split, listed.splitlines())}

    def device(self, nsid: int = 1) -> str:
        return qa.await_true(f"a device for namespace {nsid}", lambda: self.devices().get(nsid), WAIT_S, pause=0.3)

    def paths(self, nsid: int = 1) -> dict[str, str]:
        """The ANA state of a namespace at the portal of each live controller."""
        listed = self.status(
            "for p in /sys/class/nvme/*/nvme*n*; do read -r id <$p/nsid && read -r ana <$p/ana_state && read -r state <$p/../state &&"
            ' read -r address <$p/../address && echo "$id $state $ana $address"; done'
        )[2]
        return {f"{address}:{port}": ana for ana, address, port in re.findall(rf"^{nsid} live (\S+) traddr=(.*?),trsvcid=(\d+)", listed, re.M)}

    def write(self, letter: str, nsid: int = 1) -> None:
        self.do(write_command(self.device(nsid), letter))

    def letters(self, nsid: int = 1) -> str:
        """The distinct characters of the first block."""
        return "".join(sorted(set(self.read(f"dd if={self.device(nsid)} bs={BLOCK} count=1 iflag=direct status=none"))))

    def verify(self, options: str, nsid: int = 1) -> Any:
        """Writes and verifies with fio, and returns the job's report."""
        common = "--direct=1 --ioengine=libaio --iodepth=16 --rw=randwrite --verify=crc32c --randrepeat=0 --verify_state_save=0 --output-format=json"
        return fio_job(self.read(f"fio --name=verify --filename={self.device(nsid)} {common} {options}"))

    def kernel_log(self) -> str:
        """The kernel's messages since the last call. A protocol error among them is a failure."""
        log = self.read("dmesg --read-clear")
        qa.require(not PROTOCOL_ERRORS.search(log), f"the kernel reports a protocol error:\n{log}")
        return log


def fio_job(output: str) -> Any:
    """The first job of fio's JSON report. Messages may surround the report."""
    job = json.JSONDecoder().raw_decode(output, output.index("{"))[0]["jobs"][0]
    qa.require(not job["error"], f"fio reports error {job['error']}: {output[:1000]}")
    return job


@contextlib.contextmanager
def booted(console: pathlib.Path, **options: Any) -> Iterator[Host]:
    """Runs a guest with the options of `machine.up`, and saves its console afterwards."""
    with tempfile.TemporaryDirectory(prefix="lus-vm.") as name:
        host = Host(pathlib.Path(name))
        try:
            machine.up(host.folder, **options)
            host.prepare()
            host.do("dmesg --clear")
            yield host
        finally:
            machine.down(host.folder)
            with contextlib.suppress(FileNotFoundError):
                shutil.copy(host.folder / "console", console)
