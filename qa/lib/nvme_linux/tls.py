"""TLS with pre-shared keys. The scenarios need a guest of qa/lib/vm/releases.py."""

import contextlib
import re
from collections.abc import Callable, Iterator

import faults
import nvme_tls
import qa
from nvme_linux import capture, procedures
from nvme_linux.host import BLOCK, FIRST, WAIT_S, Host, await_value, transport
from nvme_linux.testbed import SURE, Testbed
from vm.releases import FORKY_PATH

# A pass spans many TLS records, and needs an R2T.
PASS_BYTES = 256 << 10
# The data of the last pass. The file survives a reboot.
PASS_FILE = "/root/pass"
# Twice the TLS record size.
MARKED_BYTES = 32 << 10


def _prepare(host: Host) -> None:
    """The guest has no DNS server, and emulation on a busy machine can exceed Linux's 10 s for a handshake."""
    host.do(
        f"echo 'hosts: files' >/etc/nsswitch.conf; echo {WAIT_S} >/sys/module/nvme_tcp/parameters/tls_handshake_timeout;"
        f"mkdir -p /etc/modprobe.d; echo options nvme_tcp tls_handshake_timeout={WAIT_S} >/etc/modprobe.d/qa.conf"
    )


def _set_key(bed: Testbed) -> None:
    """Generates a key, and runs on the host exactly the commands that `lus` prints."""
    commands = bed.lus_json("host", "tls", "set", bed.nqn, FIRST.nqn, SURE)["commands"]
    try:
        bed.host.do("\n".join(commands))
    except qa.Failed as error:
        raise qa.Failed(f"{error}\n{bed.host.read('journalctl --lines=40')}") from None
    bed.await_paths()


def _key_of_all_paths(bed: Testbed) -> str:
    """The serial number in the host's keyring. Each daemon must have exactly one path."""
    # tls_key is empty while a path reconnects, and Linux 7.1 has no tls_configured_key for these paths.
    show = "until read -r serial <$controller/tls_key; do test -e $controller/tls_key; sleep 1; done; echo $serial"
    serials = bed.host.read(f"for controller in /sys/class/nvme/*; do {show}; done").split()
    qa.require(serials and serials == serials[:1] * len(bed.portals), f"the paths have the keys {serials}")
    return serials[0]


def _await_unit(host: Host, unit: str, name: str, pattern: str) -> None:
    """Waits until a property of a unit matches a shell pattern. Frequent polls would slow an emulated guest down."""
    host.do(f"until [[ $(systemctl show --value -p {name} {unit}) == {pattern} ]]; do sleep 4; done")


def _reboot(host: Host) -> None:
    host.reboot()
    _await_unit(host, "remote-fs.target", "ActiveState", "active")


def _await_connected(bed: Testbed) -> None:
    """Waits until the unit has connected all paths with TLS, and has ended."""
    _await_unit(bed.host, "lus-nvme-connect", "ActiveState", "inactive")
    bed.await_paths()
    _key_of_all_paths(bed)


def _require_last_pass(host: Host) -> None:
    """The disk must have the data that `_verifying` wrote last."""
    host.do(f"dd if={host.device()} bs={PASS_BYTES} skip=1 count=1 iflag=direct | cmp - {PASS_FILE}")


def _is_data_visible(bed: Testbed) -> bool:
    """Whether a capture of the NVMe ports shows data that the host writes and reads back."""
    host, device = bed.host, bed.host.device()
    with capture.recorded(bed) as path:
        host.do(
            f"cat {'/run/W ' * (MARKED_BYTES // BLOCK)} >/run/marked; dd if=/run/marked of={device} bs={MARKED_BYTES} oflag=direct conv=nocreat;"
            f"dd if={device} bs={MARKED_BYTES} count=1 iflag=direct | cmp - /run/marked"
        )
        await_value("the capture has the transfers", lambda: path.stat().st_size > 2 * MARKED_BYTES, True)
    packets = path.read_bytes()
    path.unlink()
    return b"W" * 16 in packets


@contextlib.contextmanager
def _verifying(host: Host) -> Iterator[Callable[[], None]]:
    """Writes random data and reads it back, through a device that stays open. Yields a function that waits for a further pass."""
    one_pass = (
        f"head -c {PASS_BYTES} /dev/urandom >{PASS_FILE} && dd if={PASS_FILE} of=/dev/fd/9 bs={PASS_BYTES} seek=1 oflag=direct status=none && sleep 1 &&"
        f" dd if=/dev/fd/9 bs={PASS_BYTES} skip=1 count=1 iflag=direct status=none | cmp - {PASS_FILE}"
    )
    loop = f"while [ ! -e /run/stop ] && {one_pass}; do : >/run/passed; done; : >/run/ended"
    host.do(f"rm -f /run/stop /run/ended; ({loop}) 9<{host.device()} &>/run/errors &")

    def await_pass() -> None:
        host.do("rm -f /run/passed; until [ -e /run/passed ]; do [ ! -e /run/ended ] || { cat /run/errors; exit 1; }; sleep 1; done")

    try:
        await_pass()
        yield await_pass
        await_pass()
    finally:
        host.do(": >/run/stop")
    host.do("until [ -e /run/ended ]; do sleep 1; done; cat /run/errors; test ! -s /run/errors")


def _early_boot(bed: Testbed) -> None:
    """The host starts without the NVMe modules, and finds no daemon at first. An unreachable route stands for the outage."""
    host = bed.host
    addresses = {portal.rpartition(":")[0] for portal in (bed.discovery_portal, *bed.portals.values())}
    host.disconnect_all()
    host.do("systemctl stop remote-fs.target lus-nvme-connect tlshd; keyctl clear %:.nvme")
    # modprobe silently keeps a dependency that is still in use.
    host.do("until modprobe -r nvme-tcp nvme-fabrics nvme-keyring; do sleep 1; done; test ! -e /sys/module/nvme_keyring")
    host.do(";".join(f"ip route add unreachable {address}" for address in addresses))
    try:
        host.do("systemctl start remote-fs.target")
        qa.require(not host.paths(), "the host has paths during the outage")
    finally:
        host.do(";".join(f"ip route del unreachable {address}" for address in addresses))
    _await_connected(bed)
    bed.say("the host has connected after the outage")


def tls_lifecycle(bed: Testbed) -> None:
    """A busy host goes from plain text to TLS, survives a wrong key file, a key change and a kill, and connects as it does at boot, also before the daemons."""
    host = bed.host
    _prepare(host)
    with procedures.installed(bed):
        host.do(f"{procedures.SCRIPT}; rm /etc/nvme/lus.conf")
        qa.require(_is_data_visible(bed), "the capture does not show the data of a plain host")
        # As the manual advises. Linux deletes the paths if the change to TLS takes more than 70 s.
        host.do("systemctl start tlshd")
        with _verifying(host) as await_pass:
            _set_key(bed)
            first = _key_of_all_paths(bed)
            await_pass()
            bed.say("the host has changed from plain text to TLS")

            for key, remedy in (("NVMeTLSkey-1:01:cut", "must hold one key"), (nvme_tls.new_key(), "lus health detail")):
                said = host.fails(f"echo {key} >/etc/nvme/{bed.nqn}.tls; {procedures.SCRIPT}")
                qa.require(remedy in said and key not in said, f"the message for a bad key file: {said}")
            qa.require(_key_of_all_paths(bed) == first, "a bad key file has changed the paths")

            # The printed commands must start tlshd. Unlike the change to TLS, a key change has no deadline.
            host.do("systemctl stop tlshd")
            _set_key(bed)
            qa.require(_key_of_all_paths(bed) != first, "the paths still have the old key")
            qa.require(host.read("nvme tls-key --export").count(bed.nqn) == 1, "old keys remain in the host's keyring")
            bed.lus("host", "tls", "drop-old", bed.nqn, FIRST.nqn)
            bed.say("the host has changed its key")

            fault = faults.Kill(bed.daemons, bed.images, [bed.owner()])
            fault.strike(lambda: None)
            try:
                await_pass()
            finally:
                fault.heal()
            bed.await_paths()

        host.disconnect_all()
        host.do("keyctl clear %:.nvme; systemctl stop tlshd; systemctl start remote-fs.target")
        at_boot = _key_of_all_paths(bed)
        _require_last_pass(host)
        qa.require(not host.read(procedures.SCRIPT) and _key_of_all_paths(bed) == at_boot, "a repeated run changes the paths")
        qa.require(not _is_data_visible(bed), "the capture shows the data of a host with TLS")
        qa.require("NVMeTLSkey-1:01:" not in host.read("journalctl --unit=lus-nvme-connect"), "the host's journal has a key")
        bed.say("the host has connected as it does at boot")
        _early_boot(bed)


def _change_key(bed: Testbed) -> None:
    """Replaces the key as the manual says. A further start of the unit must then keep the same controllers."""
    host, old = bed.host, _key_of_all_paths(bed)
    _set_key(bed)
    qa.require(_key_of_all_paths(bed) != old, "the paths still have the old key")
    qa.require(host.read("nvme tls-key --export").count(bed.nqn) == 1, "old keys remain in the host's keyring")
    bed.lus("host", "tls", "drop-old", bed.nqn, FIRST.nqn)
    controllers = "cat /sys/class/nvme/*/cntlid"
    before = host.read(controllers)
    host.do("systemctl start lus-nvme-connect")
    qa.require(host.read(controllers) == before, "a further start of the unit changes the paths")


def _boot_before_daemons(bed: Testbed) -> None:
    """The host's boot ends while all daemons are stopped. It connects to the first that starts, and later to the others."""
    host = bed.host
    first, *others = stopped = bed.daemons.ids()
    host.disconnect_all()
    for id_ in stopped:
        bed.daemons.stop(id_)
    try:
        _reboot(host)
        _await_unit(host, "lus-nvme-connect", "NRestarts", "[1-9]*")
        bed.daemons.start(first)
        stopped = others
        await_value("the paths", lambda: list(host.paths()), [bed.portals[first]])
    finally:
        for id_ in stopped:
            bed.daemons.start(id_)
    _await_connected(bed)


def tls_reboot(bed: Testbed) -> None:
    """A new host gets a key and changes it twice under I/O. It connects by itself after a reboot, also before the daemons."""
    host = bed.host
    _prepare(host)
    with procedures.installed(bed):
        try:
            host.do("rm /etc/nvme/lus.conf")
            _set_key(bed)
            bed.say("the host has connected with its first key")
            with _verifying(host) as await_pass:
                for _ in range(2):
                    _change_key(bed)
                    await_pass()
                    bed.say("the host has changed its key")

            _reboot(host)
            _await_connected(bed)
            _require_last_pass(host)
            bed.say("the host has connected after a reboot")

            _boot_before_daemons(bed)
            _require_last_pass(host)
            bed.say("the host has booted before the daemons, and has connected")
        except qa.Failed as error:
            raise qa.Failed(f"{error}\n{host.read('journalctl --lines=60')}") from None
        # Only now, because it loads nvme-tcp.
        host.prepare()


def tls_clients(bed: Testbed) -> None:
    """nvme-cli alone connects with Debian 13's derivation and with the RFC's. Plain text and a wrong key are refused with their remedies."""
    host = bed.host
    _prepare(host)
    host.do("systemctl start tlshd")
    key = bed.lus_json("host", "tls", "set", bed.nqn, FIRST.nqn)["key"]
    await_value("discovery requires TLS", lambda: "tls13" in host.status(f"nvme discover {transport(bed.discovery_portal)}")[1], True)
    connect = f"connect {transport(bed.portals['a'])} -n {bed.nqn}"

    def insert(nvme: str, key: str, version: int) -> str:
        """Makes this the only key of the keyring, and returns the derived key."""
        words = f"check-tls-key --insert --identity {version} --hostnqn {FIRST.nqn} --subsysnqn {bed.nqn} --keydata {key}"
        return host.read(f"keyctl clear %:.nvme; {nvme} {words}; nvme tls-key --export").split()[-1]

    def refused(options: str, remedy: str) -> None:
        def is_reported() -> bool:
            host.fails(f"nvme {connect} {options}")
            health = bed.daemons.run_beside("a", "sh", "-c", "lus health detail || true")
            return any(bed.nqn in line and re.search(remedy, line) for line in health.splitlines())

        await_value(f"health says '{remedy}'", is_reported, True)

    refused("", "--tls")
    insert("nvme", nvme_tls.new_key(), 1)
    refused("--tls", "lus host tls set")

    derived = set()
    clients = (("nvme", 1, "W"), (f"{FORKY_PATH}/nvme", 1, "X"), ("nvme", 0, "Y"), (f"{FORKY_PATH}/nvme", 0, "W"))
    for nvme, version, letter in clients:
        derived.add(insert(nvme, key, version))
        host.do(f"{nvme} {connect} --tls")
        host.write(letter)
        qa.require(host.letters() == letter, f"the data differs with {nvme} and an identity of version {version}")
        host.disconnect_all()
    qa.require(len(derived) == len(clients), "both versions of nvme-cli derive the same key, so one derivation is untested")
