"""Runs the commands and the pod of doc/hosts/kubernetes.md."""

import json
import re
import shlex

import admin
import clusters
import guest
import qa

GUIDE = (qa.ROOT / "doc/hosts/kubernetes.md").read_text()
TARGET = "iqn.2026-11.com.example:k8s"
WAIT_S = 600
# Writes a counter to both disks, past the cache, and reads it back. It ends at the first error.
WRITER = """trap exit TERM; n=0
while :; do
    n=$((n + 1))
    for file in /data/counter /dev/quorum; do
        echo $n | dd of=$file bs=4096 conv=sync,notrunc,fsync oflag=direct status=none
        [ "$(dd if=$file bs=4096 count=1 iflag=direct status=none | head -n 1)" = $n ]
    done
    sleep 1
done"""


def _shell(command: str, stdin: str | None = None) -> str:
    return str(qa.run(["bash", "-o", "pipefail", "-ec", command], timeout=WAIT_S + 60, stdin=stdin).stdout)


def _commands(heading: str) -> list[str]:
    return re.findall(r"^ {4,}((?:lus|kubectl) .*)", GUIDE.split(f"## {heading}\n")[1].partition("\n## ")[0], re.M)


def _counter(cluster: clusters.Cluster) -> int:
    """The writer's last number, as Ceph has it."""
    prefix = cluster.rbd_json("info", "rbd/quorum")["block_name_prefix"]
    return int(qa.run(["rados", "-p", "rbd", "get", f"{prefix}.{0:016x}", "-"], check=False).stdout.partition("\n")[0] or 0)


def _await_writes(cluster: clusters.Cluster) -> None:
    before = _counter(cluster)
    qa.await_true("the pod writes", lambda: _counter(cluster) not in (before, before + 1), WAIT_S, pause=3)


def _start_pod(cluster: clusters.Cluster, first_command: str) -> None:
    """The guide's pod also gets the shared disk and a read-only one."""
    pod = json.loads(_shell("kubectl create --dry-run=client -o json -f -", GUIDE.split("```yaml\n")[1].partition("```")[0]))
    pod["spec"]["restartPolicy"] = "Never"
    pod["spec"]["volumes"] += [{"name": it, "persistentVolumeClaim": {"claimName": f"rbd-{it}", "readOnly": it == "fixed"}} for it in ("quorum", "fixed")]
    devices = [{"name": name, "devicePath": f"/dev/{name}"} for name in ("quorum", "fixed")]
    pod["spec"]["containers"][0] |= {"command": ["sh", "-ec", f"{first_command}; {WRITER}"], "volumeDevices": devices}
    _shell(f"kubectl create -f -; kubectl wait --for=condition=Ready pod/web1 --timeout={WAIT_S}s", json.dumps(pod))
    _await_writes(cluster)


def attach(cluster: clusters.Cluster, host: guest.Guest) -> None:
    """Each volume has both paths, with CHAP for sessions and mutual CHAP for discovery. The node ignores a disk without a pod."""
    settings = shlex.quote("\n".join(re.findall(r"^ +(node\.\S+ = .*)", GUIDE, re.M)))
    host.do(
        "cd /root; cp multipath-lus.conf /etc/multipath/conf.d/lus.conf; cp 60-lus.rules /etc/udev/rules.d/; udevadm control --reload;"
        f"(cat iscsid-lus.conf; echo {settings}) >>/etc/iscsi/iscsid.conf; multipathd reconfigure"
    )
    cluster.lus("discovery", "auth", "set", "--chap-name", "nodes", "--mutual", "--mutual-name", "gateways")
    for heading in ("Prepare the nodes", "Give a pod a disk", "Shared disks in KubeVirt"):
        _shell("\n".join(_commands(heading)))
    for disk in ("rbd/fixed", "rbd/unused"):
        _shell(f"lus lu create {disk} 16M; lus lun map {TARGET} {disk} --read-only")
    _shell(f"lus lun pv {TARGET} rbd/fixed -f json | kubectl apply -f -")
    _start_pod(cluster, "head -c 512 /dev/fixed >/dev/null; echo kept >/data/file")
    paths = host.read("multipathd show maps raw format %N").split()
    qa.require(paths == ["2"] * 3, f"the node's maps have {paths} paths")
    opened = host.read("dmsetup info --columns --noheadings -o open").split()
    qa.require("0" not in opened, f"the pod bypasses a multipath device: their open counts are {opened}")


def fail_over(cluster: clusters.Cluster, _: guest.Guest) -> None:
    """The pod gets no error when its disks' owner is killed."""
    daemons = clusters.Daemons(cluster)
    for disk in ("rbd/web1", "rbd/quorum"):
        admin.move(cluster, disk, "a")
    daemons.kill("a")
    _await_writes(cluster)
    daemons.start("a")
    _await_writes(cluster)


def detach(cluster: clusters.Cluster, host: guest.Guest) -> None:
    """A deleted pod leaves no session or device. The data outlasts the claim and the volume."""
    _shell("kubectl delete pod web1")
    leftovers = "shopt -s nullglob; echo /sys/class/iscsi_session/* /sys/block/{sd,dm-}*"
    qa.await_true("the node has no session or device", lambda: not host.read(leftovers).strip(), WAIT_S, pause=5)
    apply = _commands("Give a pod a disk")[-1]
    _shell(f"{apply.replace('apply', 'delete')}; {apply}")
    _start_pod(cluster, "grep kept /data/file")


def fence(cluster: clusters.Cluster, host: guest.Guest) -> None:
    """A node without a kubelet keeps writing until the guide's first command. The second one removes its pod."""
    host.do("kill -STOP $(cat /run/kubelet.pid)")
    _await_writes(cluster)
    remove_host, taint = _commands("Fence a lost node")
    qa.await_true("all daemons confirm the removal", lambda: qa.run(shlex.split(remove_host), check=False).returncode == 0, WAIT_S, pause=2)
    last = _counter(cluster)
    _shell(f"{taint}; kubectl wait --for=delete pod/web1 --timeout={WAIT_S}s")
    qa.require(_counter(cluster) == last, "the fenced node has written")
