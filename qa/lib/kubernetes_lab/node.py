"""A node: containerd and a kubelet in namespaces and a cgroup of their own, on a host of `tools/vstart up --hosts`.

The nodes share this machine's kernel. So /sys and /proc/sys are read-only, the cgroups have no controllers, and pods have only the node's network."""

import contextlib
import json
import pathlib
import subprocess
from typing import Any

import qa
from kubernetes_lab import images, isolation

IMAGES = isolation.DIR / "images.tar"
CONTAINERD = f"""version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{images.PAUSE}"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni.conf_dir = "/var/lib/cni"
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupsPerQOS": False,
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "enforceNodeAllocatable": [],
    "evictionHard": {"nodefs.available": "1Mi"},
    "failSwapOn": False,
    "imageGCHighThresholdPercent": 100,
    "localStorageCapacityIsolation": False,
    "makeIPTablesUtilChains": False,
    "protectKernelDefaults": True,
    "resolvConf": "",
    "volumePluginDir": "/var/lib/flex",
}
# Process 1 of a node.
INIT = """name=$1 address=$2 state=$3 logs=$4 images=$5
hostname "$name"
mount -t proc proc /proc
mount --bind -o ro /proc/sys /proc/sys
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs tmpfs /run
mount --bind "$state" /var/lib
mount --bind "$logs" /var/log
# The kubelet wants these values and the kernel's log. They belong to the machine, so the node gets stand-ins.
for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1,keys/root_maxkeys=1000000,keys/root_maxbytes=25000000}; do
    echo "${setting#*=}" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/${setting%=*}"
done
mount --bind /dev/null /dev/kmsg
mount --make-rshared /
containerd --config /var/lib/containerd.toml &>>/var/log/containerd.log &
until ctr version; do kill -0 $!; sleep 1; done
[ -n "$(ctr --namespace k8s.io images list --quiet)" ] || ctr --namespace k8s.io images import "$images"
kubelet --config /var/lib/kubelet.json --kubeconfig "$KUBECONFIG" --node-ip "$address" --oom-score-adj 0 &>>/var/log/kubelet.log
"""


class Node:
    """`host` is the node's letter in vstart's `network`, and `daemon` is the ID of its LUS daemon."""

    def __init__(self, name: str, host: str, address: str, network: Any) -> None:
        self.name, self.host, self.address, self._network = name, host, address, network
        self.daemon = name.partition(".")[0]
        self.var_lib = isolation.DIR / name
        self._cgroup = isolation.cgroup() / name

    def boot(self) -> None:
        logs = isolation.DIR / "log" / self.name
        for folder in (self._cgroup, self.var_lib / "cni", logs):
            folder.mkdir(parents=True, exist_ok=True)
        (self.var_lib / "cni/none.conflist").write_text(json.dumps({"cniVersion": "0.4.0", "name": "none", "plugins": [{"type": "loopback"}]}))
        (self.var_lib / "containerd.toml").write_text(CONTAINERD)
        (self.var_lib / "kubelet.json").write_text(json.dumps(KUBELET))
        self._network.heal(self.host)
        namespaces = [*self._network.enter(self.host), "unshare", "--pid", "--fork", "--mount", "--uts", "--ipc"]
        cgroup = ["sh", "-ec", 'echo 0 >"$0/cgroup.procs"; exec unshare --cgroup "$@"', self._cgroup]
        start(self.name, *namespaces, *cgroup, "bash", "-ec", INIT, "init", self.name, self.address, self.var_lib, logs, IMAGES)

    def cut_power(self) -> None:
        """The network goes first, so that no connection is closed."""
        self._network.cut(self.host, "both")
        isolation.remove_cgroup(self._cgroup)

    def pid_of(self, program: str) -> int:
        """The node's process with this name."""
        for members in self._cgroup.rglob("cgroup.procs"):
            for pid in members.read_text().split():
                with contextlib.suppress(OSError):
                    if pathlib.Path(f"/proc/{pid}/comm").read_text().strip() == program:
                        return int(pid)
        raise qa.Failed(f"{program} does not run on {self.name}")


def start(name: str, *words: object) -> None:
    """Starts a process that ends with the lab's PID namespace."""
    with open(isolation.DIR / "log" / f"{name}.out", "a") as log:
        subprocess.run(["setsid", "--fork", *map(str, words)], stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)
