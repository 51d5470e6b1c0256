"""nvme-stas, which connects and disconnects paths as the discovery log changes. It needs the guest `platforms`, which has Python."""

import time

import qa
from nvme_linux.host import FIRST, await_value
from nvme_linux.testbed import SURE, Testbed
from vm import extras

# nvme-stas acts on a changed log within a few seconds.
OUTAGE_S = 20
GRACE_S = 70
START = """mkdir -p /run/dbus /run/stafd /run/stacd
echo '<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen>
<policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>' >/run/dbus/conf
dbus-daemon --config-file=/run/dbus/conf --fork --print-pid >/run/stas.pids
for daemon in stafd stacd; do
    RUNTIME_DIRECTORY=/run/$daemon python3 -u /usr/sbin/$daemon &>/run/$daemon.log &
    echo $! >>/run/stas.pids
done"""


def stas(bed: Testbed) -> None:
    """The host keeps its device through a brief loss of access. The log drops its paths after the grace period, and lists them again with the access."""
    host = bed.host
    extras.install(host.folder, ["nvme-stas", "dbus-daemon"])
    address, _, port = bed.discovery_portal.rpartition(":")
    finder = f"[Service Discovery]\nzeroconf=disabled\n[Controllers]\ncontroller=transport=tcp;traddr={address};trsvcid={port}"
    host.do(f"echo '{finder}' >/etc/stas/stafd.conf; echo '[Global]\nreconnect-delay=2\nctrl-loss-tmo=-1' >/etc/stas/stacd.conf; {START}")

    def identity() -> str:
        """A device that was deleted and created again has another sequence number."""
        return str(host.read(f"cat /sys/block/{host.device().removeprefix('/dev/')}/diskseq"))

    def listed() -> int:
        """The subsystem's entries in the log that stafd has read last."""
        records = host.read("grep -o 'num records=[0-9]*' /run/stafd.log").rpartition("=")[2]
        return int(records) - 1

    try:
        qa.await_true("nvme-stas connects", host.devices, 300, pause=3)
        bed.await_paths()
        before = identity()
        bed.lus("host", "allow", bed.nqn, FIRST.nqn, "127.9.9.9", SURE)
        time.sleep(OUTAGE_S)
        qa.require(not host.paths() and listed() == len(bed.portals), f"in the grace period, {listed()} paths are listed and {host.paths()} are live")
        bed.lus("host", "allow", bed.nqn, FIRST.nqn, "--off")
        bed.await_paths()
        qa.require(identity() == before, "nvme-stas has deleted the device")
        host.write("W")

        bed.lus("host", "rm", bed.nqn, FIRST.nqn, SURE)
        time.sleep(GRACE_S)
        await_value("the listed paths and the devices after the grace period", lambda: (listed(), host.devices()), (0, {}))
        bed.lus("host", "add", bed.nqn, FIRST.nqn)
        bed.await_paths()
        qa.require(host.letters() == "W", "the host reads other data than it wrote")
    finally:
        (bed.archive / "nvme-stas.log").write_text(host.status("tail -n 500 /run/sta?d.log; kill -KILL $(cat /run/stas.pids)")[1])
