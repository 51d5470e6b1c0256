"""Runs doc/production.md from top to bottom, on a Ceph cluster without LUS.

The processes of tools/vstart stand in for systemd's units. The host is Linux in a virtual machine, or else QEMU's initiator.
On loopback, where no address can move, the host uses the daemons' own portals as the page allows.
A comment `# shows: A ... B` in the page is an assertion: the command must come to print A, and then B. `or` separates alternatives.
On a cluster of two daemons, the commands for the third gateway are left out, as the page allows."""

import functools
import re
import shlex
import shutil
from collections.abc import Callable

import clusters
import guest
import network
import qa
from manual import user_pages
from manual.user_pages import Command, Place

PAGE = "doc/production.md"
TARGET, HOST = "iqn.2026-11.com.example:store", "iqn.1994-05.com.redhat:web1"
OWN = ("192.0.2.10", "192.0.2.11", "192.0.2.12")
FLOATING = ("192.0.2.100", "192.0.2.101", "192.0.2.102")
THIRD_GATEWAY = re.compile(r"\bc\.keyring|lus[.@]c\b|--prefer c\b")
# Only guards against a hang.
WAIT_S = 180


class Guide:
    """The state of one run. `host` types commands in the virtual machine `machine`."""

    def __init__(self, cluster: clusters.Cluster, machine: guest.Guest | None = None, host: user_pages.Typist | None = None) -> None:
        self.cluster, self.machine, self.host = cluster, machine, host
        self.daemons = cluster.daemons()
        self.a, self.b = self.daemons[:2]
        self.folder = qa.scratch(f"production-{cluster.dir.name}")
        self.values = {f"{address}:3260": daemon.portal for address, daemon in zip(OWN, self.daemons, strict=False)}
        if len(self.daemons) == 2:
            self.values |= {"3 up (a, b, c)": "2 up (a, b)", "active ... active ... active": "active ... active"}
        self.is_floating = not self.a.portal.startswith("127.")
        for index, (address, daemon) in enumerate(zip(FLOATING, self.daemons, strict=False)):
            if self.is_floating:
                own = network.floating(network.Network(cluster.dir).find(), index)
                self.values |= {f"{address}/24": f"{own}/{network.PREFIX[4]}", f"{address}:3260": f"{own}:3260"}
            else:
                self.values[f"{address}:3260"] = daemon.portal
        self.portal = self.values[f"{FLOATING[0]}:3260"]

    def run(self) -> None:
        """Leaves all daemons running, and the host logged in."""
        self._remove_lus()
        commands = [command for command in user_pages.commands(PAGE) if len(self.daemons) > 2 or not THIRD_GATEWAY.search(command.text)]
        stand_ins = self._stand_ins()
        for command in commands:
            stand_in = next((start for start in stand_ins if command.text.startswith(start)), None)
            place = user_pages.place_of(command)
            if stand_in:
                stand_ins.pop(stand_in)()
            elif place is Place.CLUSTER or (self.is_floating and command.text.startswith("lus portal ")):
                self._type(command, self._on_gateway)
            elif place is Place.HOST and self.machine:
                self._type(command, self._on_host)
        qa.require(not stand_ins, f"{PAGE} has lost these steps: {list(stand_ins)}")
        if self.machine:
            self.machine.do("kill $(cat /run/ticks.pid); sync")
        qa.say(f"{PAGE}: the disk survives a killed daemon")

    def _remove_lus(self) -> None:
        for daemon in self.daemons:
            daemon.stop()
            self._on_gateway(f"ceph auth rm client.{daemon.name}")
        self._on_gateway("ceph config set mon mon_allow_pool_delete true && ceph osd pool rm .lus .lus --yes-i-really-really-mean-it")

    def _stand_ins(self) -> dict[str, Callable[[], object]]:
        """Replacements for the steps that need a node of their own, by the beginning of the command."""
        keyring_a = self.cluster.dir / self.a.name / "keyring"
        steps: dict[str, Callable[[], object]] = {
            "lus daemon auth a": lambda: self.cluster.lus("daemon", "auth", "a", "-o", keyring_a),
            "apt-get install ./lus-host_": lambda: self.host and self.host.type("mkdir -p /etc/multipath/", "cp 60-lus.rules "),
            "cat /usr/share/doc/lus-host/": lambda: self.host and self.host.type("cat iscsid-lus.conf "),
            "systemctl start ceph-lus-backup": lambda: self.cluster.lus("map", "backup", self.folder / "backups", "--keep", "30"),
            "while date ": self._write,
            "systemctl kill ": self.a.kill,
            "systemctl start ceph-lus@a": self._verify_and_restart,
        }
        for id_, daemon in zip("abc", self.daemons, strict=False):
            steps[f"systemctl enable --now ceph-lus.target ceph-lus@{id_}"] = functools.partial(self._start, daemon)
            if daemon is not self.a:
                install = functools.partial(shutil.copy, self.folder / f"{id_}.keyring", self.cluster.dir / daemon.name / "keyring")
                steps[f"install -D -o ceph -g ceph -m 600 {id_}.keyring"] = install
        return steps

    def _start(self, daemon: clusters.Lusd) -> None:
        # Daemons on one machine cannot share the page's metrics port.
        daemon.start("--lus-metrics-port", "0")

    def _type(self, command: Command, shell: Callable[[str], str]) -> None:
        output = shell(command.text)
        if command.shows:
            alternatives = user_pages.filled(command.shows, self.values).split(" or ")
            pattern = re.compile("|".join(".*".join(map(re.escape, words.split(" ... "))) for words in alternatives), re.DOTALL)
            try:
                output = qa.await_true(command.text, lambda: pattern.search(shell(command.text)), WAIT_S, pause=1).string
            except qa.Failed:
                raise qa.Failed(f"{PAGE}: `{command.text}` does not show `{command.shows}`:\n{shell(command.text)}") from None
        if command.text.startswith("cat /etc/iscsi/"):
            self.values[HOST] = output.split("InitiatorName=")[-1].strip()
        elif command.text.startswith("lus host auth set "):
            self._set_secret(output.split()[-1])
        elif command.text == "multipath -ll":
            self.values["MAP"] = output.split()[0]

    def _on_gateway(self, text: str) -> str:
        line = user_pages.on_loopback(user_pages.filled(text, self.values))
        return str(qa.run(["sh", "-c", f"cd {shlex.quote(str(self.folder))} && {line}"], env=self.cluster.env).stdout)

    def _on_host(self, text: str, wrap: Callable[[str], str] = str) -> str:
        assert self.machine and self.host
        self.host.values.update(self.values)
        return str(self.machine.do(f"cd /run; udevadm settle; {wrap(user_pages.on_loopback(self.host.take(text)))}"))

    def _set_secret(self, secret: str) -> None:
        self.values["SECRET"] = secret
        if self.machine:
            settings = "".join(re.findall(r"(?m)^ {4}(node\.session\.auth\..*\n)", (qa.ROOT / PAGE).read_text()))
            self.machine.run(["sh", "-c", "cat >>/etc/iscsi/iscsid.conf"], user_pages.filled(settings, self.values).encode(), WAIT_S)

    def _qemu_io(self, portal: str, *commands: str) -> None:
        disk = f"driver=iscsi,transport=tcp,portal={portal},target={TARGET},lun=0,initiator-name={HOST},user={HOST},password-secret=chap"
        secret = f"secret,id=chap,data={self.values['SECRET'].replace(',', ',,')}"
        qa.run(["qemu-io", "--object", secret, "--image-opts", disk, *(word for command in commands for word in ("-c", command))])

    def _await_ticks(self) -> None:
        """The host's loop completes further writes. It ends at its first error."""
        machine = self.machine
        assert machine

        def ticks() -> int:
            return int(machine.read("kill -0 $(cat /run/ticks.pid); cat /mnt/ticks 2>/dev/null | wc -l || true"))

        before = ticks()
        qa.await_true("the host keeps writing", lambda: ticks() > before + 2, WAIT_S, pause=1)

    def _write(self) -> None:
        if self.machine:
            self._on_host("while date ", lambda loop: f"sh -c {shlex.quote(loop)} </dev/null &>/dev/null & echo $! >/run/ticks.pid")
            self._await_ticks()
        else:
            self._qemu_io(self.portal, "write -P 1 0 1M")

    def _verify_and_restart(self) -> None:
        if self.machine:
            self._await_ticks()
        else:
            self._qemu_io(self.portal if self.is_floating else self.b.portal, "read -P 1 0 1M", "write -P 2 0 1M", "read -P 2 0 1M")
        self._start(self.a)
