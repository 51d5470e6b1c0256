"""The lab: the hosts gw1 and gw2 on a network without a route out, and the cluster that cephadm has bootstrapped on them."""

import concurrent.futures
import hashlib
import json
import os
import pathlib
import shutil
from typing import Any

import qa
from cephadm_lab import base
from cephadm_lab.node import LIMIT_S, Node

NETWORK = "203.0.113"
CEPH_IMAGE = "localhost/ceph:lab"
NEEDED_DISK_BYTES = 15 << 30
NOT_IN_IMAGE = "dev/* usr/bin/buildah usr/bin/podman usr/share/doc usr/share/locale usr/share/man var/cache/apt var/lib/apt".split()
# Without use_repo_digest = false, the manager pulls the image to learn its digest.
CONF = """\
[global]
osd_pool_default_size = 1
osd_pool_default_pg_autoscale_mode = off
osd_pool_default_pg_num = 8
mon_warn_on_pool_no_redundancy = false
mon_data_avail_warn = 5
mon_mgr_beacon_grace = 300
[mgr]
mgr/cephadm/use_repo_digest = false
mgr/cephadm/stray_daemon_check_interval = 30
[osd]
osd_memory_target_autotune = false
osd_mclock_skip_benchmark = true
"""


def cgroup_root() -> pathlib.Path:
    """Where the hosts' cgroups go. Skips the check on a machine that cannot run the lab."""
    if os.geteuid() != 0:
        raise qa.Skipped("needs root")
    mounted = qa.run(["findmnt", "--noheadings", "--types=cgroup2", "--options=rw", "--output=TARGET"], check=False).stdout.split()
    needs = {
        "a writable cgroup2 file system": bool(mounted),
        "namespaces": qa.run(["unshare", "--net", "--pid", "--mount", "--cgroup", "--fork", "true"], check=False).returncode == 0,
        "a loop device": qa.run(["losetup", "--find"], check=False).returncode == 0,
        "overlayfs": "overlay" in pathlib.Path("/proc/filesystems").read_text(),
        "a checkout that is not on overlayfs": qa.run(["stat", "--file-system", "--format=%T", qa.ROOT]).stdout.strip() != "overlayfs",
    }
    if missing := [need for need, met in needs.items() if not met]:
        raise qa.Skipped(f"needs {' and '.join(missing)}")
    return pathlib.Path(mounted[0])


class Lab:
    """The lab of this checkout. gw1 has the monitor, a manager, the OSD and the administrator's key. `share` is /lab on both hosts."""

    def __init__(self) -> None:
        self.dir = qa.BUILD / "cephadm-lab"
        self.share = self.dir / "share"
        self.name = f"lus-lab-{hashlib.sha256(bytes(self.dir)).hexdigest()[:8]}"
        self.cgroup = cgroup_root() / self.name
        self.nodes = [Node(f"gw{number}", f"{NETWORK}.1{number}", self.dir, self.cgroup) for number in (1, 2)]
        self.gw1, self.gw2 = self.nodes

    def is_running(self) -> bool:
        """Whether an earlier run has left a complete lab."""
        return (self.dir / "ready").exists() and all(node.init_pid() for node in self.nodes)

    def create(self) -> None:
        """Replaces whatever an earlier run has left."""
        self.destroy()
        self.share.mkdir(parents=True)
        if shutil.disk_usage(self.dir).free < NEEDED_DISK_BYTES:
            raise qa.Skipped(f"needs {NEEDED_DISK_BYTES >> 30} GiB of disk space")
        root = base.root()
        qa.run(["truncate", "--size=10G", self.dir / "osd.img"])
        disk = qa.run(["losetup", "--find", "--show", self.dir / "osd.img"]).stdout.strip()
        qa.run(["ip", "netns", "add", self.name])
        _ip(self.name, "link add br0 type bridge", f"address add {NETWORK}.1/24 dev br0", "link set br0 up", "link set lo up")
        hosts = "127.0.0.1 localhost\n" + "".join(f"{node.address} {node.name}\n" for node in self.nodes)
        for node in self.nodes:
            node.install(hosts, disk)
            self.power_on(node, disk if node is self.gw1 else "")
        qa.say("the hosts are up")
        self._import_ceph_image(root)
        qa.say(f"the hosts have {CEPH_IMAGE}")
        self._bootstrap(disk)
        (self.dir / "ready").touch()
        qa.say("cephadm runs a cluster of two hosts")

    def power_on(self, node: Node, disk: str = "") -> None:
        """Boots a host with a new network stack."""
        qa.run(["ip", "netns", "add", node.netns])
        mac = f"02:00:00:00:00:{node.address.rpartition('.')[2]}"
        _ip(self.name, f"link add {node.name} type veth peer name eth0 address {mac} netns {node.netns}", f"link set {node.name} master br0 up")
        _ip(node.netns, f"address add {node.address}/24 dev eth0", "link set eth0 up", "link set lo up")
        node.boot(base.root(), disk)

    def cut_power(self, node: Node) -> None:
        """The link goes first, so that the dying processes' connections send no reset."""
        qa.run(["ip", "-n", self.name, "link", "delete", node.name], check=False)
        node.power_off()
        qa.run(["ip", "netns", "delete", node.netns], check=False)

    def destroy(self) -> None:
        """Removes the hosts, their namespaces and cgroups, and the loop device."""
        for node in self.nodes:
            self.cut_power(node)
        qa.run(["ip", "netns", "delete", self.name], check=False)
        if self.cgroup.exists():
            self.cgroup.rmdir()
        if (self.dir / "osd.img").exists():
            for disk in qa.run(["losetup", "--noheadings", "--output=NAME", "--associated", self.dir / "osd.img"]).stdout.split():
                qa.run(["losetup", "--detach", disk])
        shutil.rmtree(self.dir, ignore_errors=True)

    def client(self, words: list[str]) -> list[str]:
        """The command line that runs a program of this machine in the lab's network."""
        return ["nsenter", f"--net=/run/netns/{self.name}", *words]

    def query(self, command: str) -> Any:
        """The decoded output of a `ceph` or `lus` command on gw1."""
        return json.loads(self.gw1.run(f"{command} -f json"))

    def on_all(self, script: str) -> list[str]:
        """Runs a script on both hosts at once."""
        with concurrent.futures.ThreadPoolExecutor() as pool:
            return list(pool.map(lambda node: node.run(script), self.nodes))

    def _import_ceph_image(self, root: pathlib.Path) -> None:
        archive = self.share / "ceph.tar"
        qa.run(["tar", "--numeric-owner", "-C", root, "-cf", archive, *(f"--exclude=./{path}" for path in NOT_IN_IMAGE), "."], timeout=LIMIT_S)
        changes = "-c 'LABEL ceph=True' -c 'ENV PATH=/usr/sbin:/usr/bin' -c 'ENV CEPH_VOLUME_ALLOW_LOOP_DEVICES=true'"
        self.on_all(f"podman import --quiet {changes} /lab/ceph.tar {CEPH_IMAGE}")
        archive.unlink()

    def _bootstrap(self, disk: str) -> None:
        (self.share / "initial.conf").write_text(CONF)
        skips = "--skip-pull --skip-monitoring-stack --skip-dashboard --skip-firewalld --orphan-initial-daemons --no-cleanup-on-failure"
        self.gw1.run(f"cephadm --retry 100 --image {CEPH_IMAGE} bootstrap --mon-ip {self.gw1.address} --config /lab/initial.conf {skips}")
        self.gw1.run("cp /etc/ceph/ceph.pub /lab")
        self.gw2.run("mkdir -p /root/.ssh; cat /lab/ceph.pub >>/root/.ssh/authorized_keys")
        self.gw1.run(f"ceph orch host add gw2 {self.gw2.address}")
        # The first command also saves a specification, which cephadm would keep applying to the used disk.
        self.gw1.run(f"ceph orch daemon add osd gw1:{disk} raw --skip-validation; ceph orch set-unmanaged osd.default")
        qa.await_true("the OSD is up", lambda: self.query("ceph osd stat")["num_up_osds"], LIMIT_S, pause=3)
        self.gw1.run("ceph osd pool create rbd; rbd pool init rbd")


def _ip(netns: str, *commands: str) -> None:
    qa.run(["ip", "-n", netns, "-batch", "-"], stdin="\n".join(commands) + "\n")
