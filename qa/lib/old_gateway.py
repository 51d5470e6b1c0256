"""A gateway of Debian's ceph-iscsi in a virtual machine, which is configured through its own REST API."""

import contextlib
import json
import pathlib
import re
import shlex
from collections.abc import Iterator, Mapping
from typing import Any

import clusters
import guest
import qa
from vm import ceph_iscsi, tap

NAME = "old-gateway"
API_LOGIN = "admin:admin"
START_SECONDS = 270
SETTINGS = "[config]\ncluster_name = ceph\npool = rbd\napi_secure = false\nminimum_gateways = 1\ntrusted_ip_list = {address}\n"


class Gateway:
    """A booted gateway. Its services do not run until the caller starts them."""

    def __init__(self, machine: guest.Guest, cluster: clusters.Cluster) -> None:
        self.machine = machine
        self.address = machine.read(f"ip -4 -brief address show {tap.GUEST_INTERFACE}").split()[2].partition("/")[0]
        (monitors,) = re.findall(r"(?m)^mon host = (.*)$", pathlib.Path(cluster.env["CEPH_CONF"]).read_text())
        self.configure(
            {
                "ceph.conf": f"[global]\nmon host = {monitors}\n",
                "ceph.client.admin.keyring": (cluster.dir / "keyring").read_text(),
                "iscsi-gateway.cfg": SETTINGS.format(address=self.address),
            }
        )
        bridge = f"{self.address.rpartition('.')[0]}.1"
        # The API calls itself on the loopback, which would otherwise lead out of the guest.
        # Ceph is reached through the bridge, so that it sees the gateway's own address, and no connection is closed at a power failure.
        machine.do(
            f"ip link set eth0 down; ip address add 127.0.0.1/8 dev lo; ip address add ::1 dev lo; ip route add default via {bridge}; "
            f"echo {NAME} >/proc/sys/kernel/hostname; printf '127.0.0.1 localhost\\n{self.address} {NAME}\\n' >/etc/hosts; "
            "modprobe -a target_core_user iscsi_target_mod; systemctl start dbus"
        )

    def configure(self, files: Mapping[str, str]) -> None:
        """Writes files into /etc/ceph."""
        for name, text in files.items():
            self.machine.run(["sh", "-c", f"cat >/etc/ceph/{name}"], text.encode(), guest.COMMAND_SECONDS)

    def await_api(self) -> None:
        """The API answers only after it has set up the stored targets."""
        retry = f"--retry {START_SECONDS} --retry-delay 2 --retry-max-time {START_SECONDS} --retry-all-errors"
        self.machine.do(f"curl --silent --fail {retry} --user {API_LOGIN} http://localhost:5000/api/_ping || ! journalctl -n 30 -u 'rbd-*' -u 'tcmu-*'")

    def get(self, path: str) -> dict[str, Any]:
        """Reads an object from the API."""
        return dict(json.loads(self._request(path)))

    def put(self, path: str, **fields: str) -> None:
        """Creates or changes an object, as gwcli would."""
        self._request(path, "-X", "PUT", *(f"-d{name}={value}" for name, value in fields.items()))

    def _request(self, path: str, *options: str) -> str:
        return str(self.machine.read(shlex.join(["curl", "-sS", "--fail-with-body", "--user", API_LOGIN, *options, f"http://localhost:5000/api/{path}"])))

    def cut_power(self) -> None:
        """Ends the machine at once. Its locks stay in Ceph."""
        qa.run([qa.QA / "vm", "down", self.machine.folder])


@contextlib.contextmanager
def boot(cluster: clusters.Cluster) -> Iterator[Gateway]:
    """A gateway on the public bridge of a cluster with --hosts."""
    ceph_iscsi.image()
    with guest.machine("--kernel", ceph_iscsi.NAME, "--systemd", "--memory", "1024", "--vstart", cluster.dir) as machine:
        yield Gateway(machine, cluster)
