"""The manual's procedures, with the files of doc/hosts. `host_files` needs a guest with systemd."""

import contextlib
import shlex
import tempfile
from collections.abc import Iterator

import qa
from nvme_linux.host import FIRST, SECOND, Host, await_value, transport, write_command
from nvme_linux.relay import HoldingRelay
from nvme_linux.testbed import SURE, Testbed

SCRIPT = "/usr/libexec/lus-host/lus-nvme-connect"
UNITS = "/etc/systemd/system"
FILES = (SCRIPT, f"{UNITS}/lus-nvme-connect.service", "/etc/udev/rules.d/60-lus.rules", f"{UNITS}/tlshd.service.d/tlshd-lus.conf")
BUSY = "controller is busy"


@contextlib.contextmanager
def installed(bed: Testbed) -> Iterator[None]:
    """The first discovery address of the configuration is a closed port."""
    for path in FILES:
        text = (qa.ROOT / "doc/hosts" / path.rpartition("/")[2]).read_text()
        bed.host.do(f"mkdir -p {path.rpartition('/')[0]}; printf %s {shlex.quote(text)} >{path}")
    address = bed.discovery_portal.rpartition(":")[0]
    bed.host.do(f"chmod +x {SCRIPT}; udevadm control --reload; echo '{bed.nqn} {address}:1 {address} # two gateways' >/etc/nvme/lus.conf")
    await_value("the discovered portals", bed.discovered, sorted(bed.portals.values()))
    try:
        yield
    finally:
        bed.host.do(f"rm -f {' '.join(FILES)} /etc/nvme/lus.conf; udevadm control --reload")


def _timeouts(host: Host) -> list[str]:
    return host.read("cat /dev/null /sys/class/nvme/*/ctrl_loss_tmo").split()


def secret_modes(host: Host) -> set[str]:
    """The modes of the sysfs files that show the controllers' DH-HMAC-CHAP keys."""
    return set(host.read("for file in /sys/class/nvme/*/dhchap_*secret; do stat -c %a $file; done").split())


def _require_hidden_keys(host: Host) -> None:
    """Root reads each key in sysfs, and an ordinary user is refused."""
    user = "setpriv --reuid=65534 --regid=65534 --clear-groups"
    files = host.read("grep -l ^DHHC-1: /dev/null /sys/class/nvme/*/dhchap_*secret").split()
    said = host.fails(f"{user} cat {' '.join(files)}")
    qa.require(said.splitlines() == [f"cat: {file}: Permission denied" for file in files], f"an ordinary user who reads the keys gets: {said}")


def _set_keys(bed: Testbed) -> None:
    keys = bed.host.read(f"for _ in 1 2; do nvme gen-dhchap-key; done | tee /etc/nvme/{bed.nqn}.keys")
    with tempfile.NamedTemporaryFile("w") as file:
        print(keys, end="", file=file, flush=True)
        bed.lus("host", "auth", "set", bed.nqn, FIRST.nqn, "--mutual", "-i", file.name)


def host_files(bed: Testbed) -> None:
    """The udev rule corrects any path. The unit connects with keys for remote-fs.target, adds a missing path, and changes keys."""
    host = bed.host
    with installed(bed):
        host.do(f"nvme connect {transport(bed.portals['a'])} -n {bed.nqn}")
        await_value("the timeout of a path with default options", lambda: _timeouts(host), ["off"])
        await_value("the modes of the keys that the udev rule hides", lambda: secret_modes(host), {"600"})
        host.disconnect_all()
        host.do(f": >{FILES[2]}; udevadm control --reload")

        _set_keys(bed)
        host.do("systemctl enable lus-nvme-connect; systemctl start remote-fs.target")
        qa.require(_timeouts(host) == ["off"] * len(bed.portals), f"remote-fs.target is reached with the paths {_timeouts(host)}")
        qa.require("controller authenticated" in (log := host.kernel_log()), f"the host does not check the controller's key:\n{log}")
        qa.require(secret_modes(host) == {"600"}, "without the udev rule, other users can read the keys")
        _require_hidden_keys(host)
        host.write("W")

        _set_keys(bed)
        host.do("set -- /sys/class/nvme/*; echo 1 >$1/delete_controller; systemctl start lus-nvme-connect")
        bed.await_paths()
        host.do("for file in /sys/class/nvme/*/reset_controller; do echo 1 >$file || true; done")
        bed.await_paths()
        qa.require(host.letters() == "W", "the data changed with the keys")


def other_site(bed: Testbed) -> None:
    """A write that is queued for a lost site does not reach the next one. A relay stands for the lost site."""
    host = bed.host
    with installed(bed):
        with contextlib.closing(HoldingRelay(bed.portals["a"], lambda _: False)) as lost_site:
            host.connect(bed.nqn, lost_site.portal)
            host.write("W")
            qa.require("nvme disconnect -n" in (said := host.fails(SCRIPT)), f"the script joins two live sites: {said}")
        await_value("the paths", host.paths, {})
        host.do(f"({write_command(host.device(), 'X')} || touch /run/dropped) &>/dev/null &")
        qa.require("nvme disconnect -n" in (said := host.fails(SCRIPT)), f"the script does not name the remedy: {said}")
        host.do(f"test ! -e /run/dropped; nvme disconnect -n {bed.nqn}; {SCRIPT}; rm /run/dropped")
        qa.require(host.letters() == "W", "the queued write reached the other site")


def access_changes(bed: Testbed) -> None:
    """A file system with a writer survives changes of its mapping, and a brief loss of access."""
    host, disk = bed.host, bed.images[0]

    def await_retry() -> None:
        host.kernel_log()
        await_value("the host retries", lambda: BUSY in host.kernel_log(), True)

    def cut_off(*words: str) -> None:
        said = bed.daemons.run_beside("a", "sh", "-c", f"lus {shlex.join(words)} 2>&1")
        qa.require(f"connected host {FIRST.nqn}" in said, f"the host is not named: {said}")
        await_retry()

    def await_write() -> None:
        bed.await_paths()
        host.do("rm -f /run/written; until [ -e /run/written ]; do test ! -e /run/ended; sleep 0.3; done")

    bed.connect_all()
    device = host.device()
    host.do(f"mkfs.ext4 -q {device}; mount {device} /mnt")
    try:
        writer = "while [ ! -e /run/stop ] && dd if=/run/X of=/mnt/file conv=fsync; do : >/run/written; sleep 0.5; done; : >/run/ended"
        host.do(f"({writer}) &>/dev/null &")
        bed.lus("host", "group", "add", bed.nqn, "both", FIRST.nqn, SECOND.nqn)
        bed.lus("lun", "map", bed.nqn, disk, "--group", "both")
        bed.lus("lun", "map", bed.nqn, disk, "--host", FIRST.nqn, "--replace", SURE)
        await_write()

        cut_off("target", "allow", bed.nqn, "127.9.9.9", SURE)
        bed.lus("target", "allow", bed.nqn, "--off")
        await_write()

        cut_off("host", "rm", bed.nqn, FIRST.nqn, SURE)
        bed.lus("host", "add", bed.nqn, FIRST.nqn)
        await_retry()
        bed.lus("lun", "map", bed.nqn, disk, "--host", FIRST.nqn)
        await_write()
    finally:
        host.do(": >/run/stop; umount --lazy /mnt")
    host.do("until [ -e /run/ended ]; do sleep 0.3; done; sync")
    for mode, flag in (("read-only", "1"), ("read-write", "0")):
        bed.lus("lu", "access", disk, mode)
        await_value("the read-only flag", lambda: host.read(f"blockdev --getro {device}").strip(), flag)
