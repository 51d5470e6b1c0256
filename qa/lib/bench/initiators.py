"""The hosts of qa/bench/hosts: the application qa/clients/latency.c on a disk of QEMU's iSCSI driver, or of Linux in qa/vm."""

import base64
import contextlib
import pathlib
import shutil
import socket
import threading
from collections.abc import Iterator

import guest
import linux_host
import qa
from nvme_linux import host as nvme_host

# A pause that is longer counts as a hang, and ends the benchmark.
HANG_S = 60
PATHS_S = 90
KERNEL = "6.12"
TCP_ESTABLISHED = "01"
GUEST_PROGRAM = f"{linux_host.FOLDER}/latency"


class Application:
    """A running `latency`, whose stdin and stdout are the other end of `connection`."""

    def __init__(self, name: str, connection: socket.socket) -> None:
        self.name = name
        self._connection = connection
        self._longest_us: list[int] = []
        self._taken = 0
        self._last_line: str | None = None
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        last = "ended without a message"
        with contextlib.suppress(OSError), self._connection.makefile() as lines:
            for line in lines:
                if not line.startswith("longest "):
                    last = line.strip()
                    break
                self._longest_us.append(int(line.split()[1]))
        self._last_line = last

    def wait_for_io(self) -> None:
        """Waits until an operation that began after this call has completed."""
        # One report may be on its way, and the next may end with an operation that is in flight now.
        wanted = len(self._longest_us) + 3
        qa.await_true(f"the I/O of {self.name} continues", lambda: len(self._longest_us) >= wanted or self._last_line, HANG_S)
        qa.require(self._last_line is None, f"the application on {self.name}: {self._last_line}")

    def take_pause(self) -> float:
        """The longest operation since the previous call, in seconds. It waits for the operation in flight."""
        self.wait_for_io()
        first, self._taken = self._taken, len(self._longest_us)
        return max(self._longest_us[first : self._taken]) / 1e6

    def finish(self) -> int:
        """Lets the application verify all its blocks and exit. Returns the number of operations."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)
        last = qa.await_true(f"the application on {self.name} ends", lambda: self._last_line, HANG_S)
        qa.require(last.startswith("verified "), f"the application on {self.name}: {last}")
        return int(last.split()[1])


@contextlib.contextmanager
def on_file(name: str, path: pathlib.Path) -> Iterator[Application]:
    """Runs the application on this machine."""
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            child = qa.spawn([qa.client("latency"), path], stdin=theirs, stdout=theirs)
        yield Application(name, ours)
    qa.end(child)


@contextlib.contextmanager
def on_qemu(portal: str, iqn: str, folder: pathlib.Path) -> Iterator[Application]:
    """Runs the application on LUN 0, which QEMU exports as a file."""
    file = folder / "qemu-disk"
    file.touch()
    node = f"driver=iscsi,node-name=disk,transport=tcp,portal={portal},target={iqn},lun=0,initiator-name={qa.IQN}:qemu"
    export = f"type=fuse,id=disk,node-name=disk,mountpoint={file},writable=on"
    with (folder / "qemu.log").open("a") as log:
        qemu = qa.spawn(["qemu-storage-daemon", "--blockdev", node, "--export", export], stderr=log)
    try:
        qa.await_true("QEMU exports the disk", lambda: file.stat().st_size > 0 or qemu.poll() is not None, HANG_S)
        qa.require(qemu.poll() is None, f"QEMU has exited; see {log.name}")
        with on_file("QEMU", file) as application:
            yield application
    finally:
        qa.end(qemu)
        # A QEMU that hangs is killed, and leaves its mount behind.
        qa.run(["umount", "--lazy", file], check=False)
        file.unlink()


class Linux:
    """The guest, with the settings of doc/hosts. `address` is this machine's address on the guest's bridge."""

    def __init__(self, machine: guest.Guest, address: str) -> None:
        self.machine, self.address = machine, address
        self.host = linux_host.LinuxHost(machine, qa.say)
        self.host.install()
        self.nvme_host = nvme_host.Host(machine.folder)
        rules = (linux_host.HOSTS / "60-lus.rules").read_bytes()
        self._shell("mkdir -p /etc/udev/rules.d && cat >/etc/udev/rules.d/60-lus.rules && udevadm control --reload", rules)
        self._shell(f"base64 -d >{GUEST_PROGRAM} && chmod 755 {GUEST_PROGRAM}", base64.b64encode(qa.client("latency").read_bytes()))

    @contextlib.contextmanager
    def multipath(self, portals: list[str], iqn: str, owner_portal: str) -> Iterator[Application]:
        """Runs the application on the multipath device of LUN 0."""
        # An earlier discovery may have left records for the other kind of portal. Status 21 means that there are none.
        self._shell("iscsiadm -m node -o delete || [ $? = 21 ]")
        self.host.login(iqn, portals[0])
        self.wait_for_paths(portals, owner_portal)
        with self._application(f"/dev/mapper/{self.host.maps[0]}") as application:
            yield application
        self.machine.do(f"udevadm settle && multipath -f {self.host.maps[0]}")
        self.host.logout()

    def wait_for_paths(self, portals: list[str], owner_portal: str) -> None:
        """Waits until all paths are active, and the owner's has the highest priority."""
        try:
            self.host.wait_for_paths(lambda: {0: [owner_portal]}, portals, PATHS_S)
        except linux_host.Broken as error:
            raise qa.Failed(str(error)) from None

    @contextlib.contextmanager
    def nvme(self, portals: list[str], nqn: str, owner_portal: str) -> Iterator[Application]:
        """Runs the application on namespace 1, which lus-nvme-connect attaches."""
        identity, address = nvme_host.FIRST, owner_portal.rpartition(":")[0]
        self._shell(f"mkdir -p /etc/nvme; cd /etc/nvme; echo {identity.nqn} >hostnqn; echo {identity.id} >hostid; echo {nqn} {address} >lus.conf")
        self._shell("cat >/run/connect && bash /run/connect", (linux_host.HOSTS / "lus-nvme-connect").read_bytes())
        self.wait_for_nvme_paths(portals, owner_portal)
        with self._application(self.nvme_host.device()) as application:
            yield application
        self.nvme_host.disconnect_all()

    def wait_for_nvme_paths(self, portals: list[str], owner_portal: str) -> None:
        wanted = {portal: "optimized" if portal == owner_portal else "non-optimized" for portal in portals}
        nvme_host.await_value("the NVMe paths", self.nvme_host.paths, wanted)

    def connections(self) -> set[str]:
        """The local addresses of the guest's established TCP connections."""
        return {fields[1] for fields in map(str.split, self.machine.read("cat /proc/net/tcp").splitlines()) if fields[3] == TCP_ESTABLISHED}

    @contextlib.contextmanager
    def one_path(self, portal: str, iqn: str) -> Iterator[Application]:
        """Runs the application on the SCSI disk of LUN 0."""
        node = guest.Node(self.machine, iqn, portal)
        node.discover()
        node.login()
        with self._application(node.disk()) as application:
            yield application
        node.logout()

    @contextlib.contextmanager
    def _application(self, device: str) -> Iterator[Application]:
        with socket.create_server((self.address, 0)) as server:
            server.settimeout(HANG_S)
            self._shell(f"{GUEST_PROGRAM} {device} <>/dev/tcp/{self.address}/{server.getsockname()[1]} >&0 2>&0 &")
            connection, _ = server.accept()
        with connection:
            yield Application("Linux", connection)

    def _shell(self, script: str, stdin: bytes = b"") -> None:
        self.machine.run(["bash", "-c", script], stdin, HANG_S)


@contextlib.contextmanager
def linux(cluster_dir: pathlib.Path, address: str, folder: pathlib.Path) -> Iterator[Linux]:
    """Boots the guest on the cluster's public bridge. Its console is copied to `folder` at the end."""
    with guest.machine("--vstart", cluster_dir, "--kernel", KERNEL) as machine:
        try:
            yield Linux(machine, address)
        finally:
            shutil.copy(machine.folder / "console", folder / "linux-console.log")
    shutil.rmtree(machine.folder)
