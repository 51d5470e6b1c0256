"""The commands of the pages for users, and where each is tested.

A command is a line of a block. `place_of` fails for one that the tables here do not know. A check takes its commands from the pages
by a `Typist`, so a page that changes is tested as it then stands."""

import dataclasses
import enum
import re
from collections.abc import Callable, Iterator, Mapping

import qa


class Place(enum.Enum):
    """Where a command is tested."""

    CLUSTER = "typed by qa/checks/manual"
    SYSTEM = "typed on a clean system by qa/checks/packages"
    ANSIBLE = "typed by qa/checks/ansible"
    CEPHADM = "typed by qa/checks/cephadm"
    RPM = "typed on a clean system by qa/checks/rpm"
    DASHBOARD = "typed by qa/checks/api"
    FULL_CLUSTER = "typed in a full cluster by qa/checks/full-pool"
    HOST = "typed on a Linux host by QA_FULL=1 qa/checks/manual"
    SOURCE = "typed by QA_FULL=1 qa/checks/from-source"
    MEASURE = "typed by qa/checks/measure"
    RECOVERY = "typed by qa/checks/recovery"
    CEPH_ISCSI = "typed by qa/checks/import-ceph-iscsi"
    REWORDED = "run in other words"
    UNTRIED = "run by no test"


# Not read for commands: the first is written from the parser's own tables, the second has those of the benches.
REFERENCES = ("doc/cli.md", "doc/performance.md")
# How blocks begin that are a picture, a file, or what a command prints.
NO_COMMANDS = (
    *("/var/log/lus/*.log {", "OPTIONS=", "[lus]", "[mysqld]", "[Service]", "HEALTH_OK ", "36024c550", "<disk "),
    *("node.session.auth.", "discovery.sendtargets.auth."),
    *("lus_admin:", "lus_portal:", "scrape_configs:", "portals:", '{"changed":', "rule east_first {"),
)

# What no test runs, and why: by page and heading, and by a command's beginning.
UNTRIED_PARTS = {
    "doc/cephadm.md#Maintenance": "takes cephadm",
    "doc/rook.md": "takes Rook and a registry; qa/checks/kubernetes has the same steps with an imitation",
    "doc/hosts/windows.md": "takes Windows",
    "doc/hosts/esxi.md": "takes ESXi",
    "doc/hosts/proxmox.md": "takes Proxmox VE",
    "doc/hosts/xcp-ng.md": "takes XCP-ng",
    "doc/hosts/kubernetes.md": "takes a kubelet; qa/checks/pod-disks runs its commands",
    "doc/hosts/ovirt.md": "takes oVirt",
    "doc/hosts/boot.md": "takes a floating portal and a guest; the suite lus/boot has the same steps",
    "doc/hosts/clusters.md": "takes a guest with sbd and the fence agents; the suite lus/platforms reads its settings",
    "doc/hosts/qemu.md": "takes a floating portal and a guest; qa/checks/floating-portals runs the driver in qemu-io",
}
UNTRIED = {
    "ceph orch ": "takes cephadm",
    "curl --proto ": "downloads the installer of Rust",
    "systemctl restart ceph-mgr.target": "takes a manager under systemd",
    "dnf ": "takes Enterprise Linux",
    "firewall-cmd ": "takes a running firewalld; qa/checks/rpm adds the services offline",
    "systemctl disable ceph-FSID@": "takes cephadm",
    "systemctl enable ceph-FSID@": "takes cephadm",
    "targetcli ": "takes a gateway of LIO",
    "systemctl disable --now target ": "takes a gateway of LIO",
    "rbd device unmap ": "takes a gateway of LIO",
}
# By a command's beginning: the file that runs it with other options or by another tool, and its words for that.
REWORDED = {
    "tools/vstart demo": ("qa/checks/vstart-demo", '"$vstart" demo --dir'),
    "tools/check": (".ci/run", "exec tools/check"),
    "tools/package --install": ("qa/lib/systems/clean_system.py", '"tools/package", "--no-build"'),
    "apt-get install open-iscsi": ("qa/lib/vm/image.py", '"open-iscsi multipath-tools '),
    # The checks have one further node, and the virtual machine gets the files of lus-host without the package.
    "scp ceph.conf c.keyring ": ("qa/checks/packages", '"scp ceph.conf b.keyring"'),
    "install -D -o ceph -g ceph -m 600 c.keyring ": ("qa/checks/packages", '"install -D -o ceph -g ceph -m 600 b.keyring"'),
    "systemctl enable --now ceph-lus.target ceph-lus@c": ("qa/checks/packages", "systemctl enable --now ceph-lus.target ceph-lus@{id_}"),
    "cat /usr/share/doc/lus-host/": ("qa/lib/manual/production_guide.py", '"cat iscsid-lus.conf "'),
    "echo 'nqn.": ("qa/lib/nvme_linux/procedures.py", ">/etc/nvme/lus.conf"),
    "systemctl enable --now lus-nvme-connect": ("qa/lib/nvme_linux/procedures.py", "systemctl enable lus-nvme-connect"),
    "systemctl start lus-nvme-connect": ("qa/lib/nvme_linux/procedures.py", "systemctl start lus-nvme-connect"),
    "install -m 600 keys ": ("qa/lib/nvme_linux/procedures.py", "/etc/nvme/{bed.nqn}.keys"),
    "mkfs.ext4 -b 4096 -O bigalloc -C 16384 ": ("qa/checks/mariadb", '"mkfs.ext4 -b 4096 -O bigalloc -C 16384"'),
    "nvme connect-all": ("qa/lib/nvme_linux/host.py", "nvme connect-all"),
    "nvme copy ": ("qa/lib/nvme_linux/copies.py", "nvme copy {destination} --format=2 "),
    "nvme list-subsys ": ("qa/lib/nvme_linux/disk.py", '"list-subsys"'),
    "nvme gen-dhchap-key ": ("qa/lib/nvme_linux/access.py", "nvme gen-dhchap-key "),
    # No daemon can hold a floating portal on loopback. qa/checks/manual types only those of doc/production.md, and only as root.
    "lus portal add ": ("qa/checks/floating-portals", '"portal", "add"'),
    "lus portal ls": ("qa/checks/floating-portals", '"portal", "ls"'),
    "lus portal move ": ("qa/checks/floating-portals", '"portal", "move"'),
    "lus portal rm ": ("qa/checks/floating-portals", '"portal", "rm"'),
    "ceph config set client.lus.a crush_location ": ("qa/checks/stretch", 'name="crush_location"'),
    "ceph config set client.lus.c crush_location ": ("qa/checks/stretch", 'name="crush_location"'),
    "lus host test ": ("qa/checks/host-test", '"host", "test"'),
    "lus location set ": ("qa/checks/stretch", '"location", "set"'),
    "ceph osd pool set rbd-": ("qa/lib/stretch/deployment.py", 'var="crush_rule"'),
    "rbd export rbd/db-data@": ("qa/checks/group-snapshots", '"rbd", "export"'),
}
# By a command's beginning. The first place that fits counts.
TYPED = {
    Place.SYSTEM: (
        *("apt-get install ./", "apt-get purge ", "install -", "chown ceph ", "rm -r /var/"),
        *("systemctl enable --now ceph-lus", "systemctl disable --now ceph-lus", "systemctl restart ceph-lus", "systemctl stop 'ceph-lus"),
        *("scp ", "systemctl start ceph-lus", "systemctl kill ", "systemctl enable --now ceph-rbd-mirror@"),
        *("systemctl stop --no-block 'ceph-rbd-mirror@", "systemctl start ceph-rbd-mirror@"),
        *("lusd ", "lus daemon auth a", "lus daemon auth ID", "ceph daemon /run/", "ceph auth get-or-create client.rbd-mirror."),
    ),
    Place.ANSIBLE: ("ansible-playbook ",),
    Place.CEPHADM: ("tools/container/build ", "podman save ", "cephadm --image ", "lus orch rm"),
    Place.RPM: ("tar -C / ",),
    Place.SOURCE: ("cargo install ",),
    Place.MEASURE: ("for f in $(grep -lsx naa.WWN ",),
    Place.DASHBOARD: ('echo "https://dashboard:', "ceph dashboard ", "rm url"),
    Place.RECOVERY: ("lus map promote", "rbd mirror pool peer bootstrap import "),
    Place.CEPH_ISCSI: ("curl --user admin ", "systemctl disable --now rbd-target-api ", "systemctl enable --now tcmu-runner ", "lus lu takeover POOL/IMAGE "),
    Place.HOST: (
        *("cat /etc/iscsi/", "cat iscsid-lus.conf ", "cp 60-lus.rules ", "mkdir -p /etc/multipath/", "ls -l /dev/disk/"),
        *("iscsiadm ", "multipath -", "multipathd ", "umount ", "sg_", "systemctl restart iscsid "),
        *("mkfs.ext4 ", "mount ", "while date "),
    ),
    Place.CLUSTER: ("lus ", "ceph ", "rbd ", "rados ", "printf ", "openssl ", "rm gateway.json", "sed ", "umask ", "qemu-img ", "qemu-io "),
}


@dataclasses.dataclass(frozen=True)
class Command:
    """One line that a reader types, without its comment."""

    page: str
    heading: str
    text: str
    # The expected output, from a comment `# shows: TEXT`.
    shows: str = ""


def pages() -> list[str]:
    """All pages for users."""
    doc = qa.ROOT / "doc"
    return [str(path.relative_to(qa.ROOT)) for path in (qa.ROOT / "README.md", *sorted(doc.glob("*.md")), *sorted(doc.glob("hosts/*.md")))]


def commands(*only: str) -> list[Command]:
    """The commands of these pages, or of all, in their order."""
    found = []
    for page in only or (page for page in pages() if page not in REFERENCES):
        for part in re.split(r"(?m)^#+ ", (qa.ROOT / page).read_text())[1:]:
            for line in _lines(part):
                found.append(Command(page, part.splitlines()[0], re.sub(r"\s+#\s.*", "", line), line.partition("# shows: ")[2]))
    return found


def _lines(part: str) -> Iterator[str]:
    for fenced, indented in re.findall(r"(?m)^```.*\n((?:.*\n)*?)```$|((?:^ {4}.*\S.*\n)+)", part):
        lines = [line.strip() for line in (fenced or indented).splitlines() if line.strip()]
        if lines and not lines[0].startswith(NO_COMMANDS):
            yield from [line[2:] for line in lines if line.startswith("$ ")] or lines


def place_of(command: Command) -> Place:
    """Where it is tested."""
    if {command.page, f"{command.page}#{command.heading}"} & UNTRIED_PARTS.keys() or command.text.startswith(tuple(UNTRIED)):
        return Place.UNTRIED
    if command.page == "doc/measure.md":
        return Place.MEASURE
    if command.heading == "Recover from a full pool":
        return Place.FULL_CLUSTER
    if command.page == "doc/backup.md" and command.heading == "Without a backup":
        return Place.RECOVERY
    if command.text.startswith(tuple(REWORDED)):
        return Place.REWORDED
    for place, starts in TYPED.items():
        if command.text.startswith(starts):
            return place
    raise qa.Failed(f"{command.page}: no test runs this, and qa/lib/manual/user_pages.py has no reason for that: {command.text}")


def check_tables() -> None:
    """The tables here have nothing that the pages, or the tests, have lost."""
    texts = [command.text for command in commands()]
    for start in (*UNTRIED, *REWORDED, *(start for starts in TYPED.values() for start in starts)):
        qa.require(any(text.startswith(start) for text in texts), f"qa/lib/manual/user_pages.py: no page has `{start}` any more")
    for start, (test, words) in REWORDED.items():
        qa.require(words in (qa.ROOT / test).read_text(), f"{start}: {test} has no {words}")


def filled(text: str, values: Mapping[str, str]) -> str:
    """A command with these values in the place of whole words."""
    for word, value in values.items():
        text = value.join(re.split(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text))
    return text


def on_loopback(text: str) -> str:
    """A command with its IPv4 documentation addresses moved to 127.0.0.0/8. A test machine's real network may use those addresses."""
    return re.sub(r"\b(192(?=\.0\.2\.)|198(?=\.51\.100\.)|203(?=\.0\.113\.))", "127", text)


class Typist:
    """Types the commands of one place, in the order that a check needs."""

    def __init__(self, place: Place, shell: Callable[[str], str], values: Mapping[str, str]) -> None:
        self._shell = shell
        self.values = dict(values)
        self._all = {command.text for command in commands()}
        self.left = [command.text for command in commands() if place_of(command) is place]

    def take(self, start: str) -> str:
        """The one command that is `start`, or begins so. The caller runs it."""
        found = {start} & self._all or {text for text in self._all if text.startswith(start)}
        qa.require(len(found) == 1, f"the pages have not one command that begins with `{start}`: {sorted(found)}")
        self.left = [text for text in self.left if text not in found]
        return filled(found.pop(), self.values)

    def type(self, *starts: str) -> str:
        """Runs these commands. What they print."""
        return "".join(self._shell(self.take(start)) for start in starts)

    def finish(self) -> None:
        """No command of the place was left out."""
        qa.require(not self.left, f"commands of the pages that were not typed: {self.left}")
