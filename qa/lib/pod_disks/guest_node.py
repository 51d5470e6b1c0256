"""A Kubernetes node in the guest of qa/vm. The lab's other nodes share this machine's kernel, so they cannot attach disks."""

import functools
import http.server
import json
import pathlib
import threading

import guest
import qa
from kubernetes_lab import images, isolation, node, programs
from vm import machine, tap

NAME = "node1"
INITIATOR = f"iqn.1993-08.org.debian:01:{NAME}"
IMAGE = "busybox:stable"
FOLDER = isolation.DIR / NAME
PROGRAMS = ("kubelet", "containerd", "containerd-shim-runc-v2", "ctr", "runc")
HOST_FILES = ("multipath-lus.conf", "iscsid-lus.conf", "60-lus.rules")
# Pods need no network here, but containerd requires an address for each.
CNI_PLUGIN = """#!/bin/sh
cat >/dev/null
echo '{"cniVersion":"0.4.0","interfaces":[{"name":"eth0"}],"ips":[{"version":"4","interface":0,"address":"198.18.254.1/32"}]}'
"""
# The only image has the guest's own BusyBox, in the format of `docker save`.
IMPORT_IMAGE = """mkdir -p /tmp/image/bin; cd /tmp/image; cp /bin/busybox bin/; chroot . /bin/busybox --install -s /bin
busybox tar cf layer.tar bin
sed "s/DIGEST/$(sha256sum layer.tar | cut -c-64)/" /opt/image.json >image.json; cp /opt/manifest.json .
busybox tar c manifest.json image.json layer.tar | ctr --namespace k8s.io images import --snapshotter native -
"""
START = f"""echo {NAME} >/proc/sys/kernel/hostname
echo InitiatorName={INITIATOR} >/etc/iscsi/initiatorname.iscsi; iscsiadm -k 0; iscsid
ip address add 127.0.0.1/8 dev lo; echo 127.0.0.1 localhost >/etc/hosts; touch /etc/resolv.conf
modprobe loop; mount -t cgroup2 cgroup2 /sys/fs/cgroup; mount --make-rshared /
mkdir -p /var/lib/cni /var/log /opt/cni/bin /etc/udev/rules.d; cd /opt
cp none.conflist /var/lib/cni; mv loopback cni/bin; mv {" ".join(HOST_FILES)} /root
for program in {" ".join(PROGRAMS)}; do ln -s /opt/$program /usr/bin; done
setsid containerd --config containerd.toml &>/var/log/containerd.log &
until [ -S /run/containerd/containerd.sock ]; do kill -0 $!; sleep 1; done
({IMPORT_IMAGE})
address=$(ip -4 -brief address show {tap.GUEST_INTERFACE} | awk -F '[ /]+' '{{ print $3 }}')
setsid kubelet --config kubelet.json --kubeconfig kubeconfig --node-ip $address --housekeeping-interval 60s &>/var/log/kubelet.log &
echo $! >/run/kubelet.pid
"""


class _QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_request(self, *_: object, **__: object) -> None:
        pass


def boot(cluster: pathlib.Path, bridge_address: str) -> guest.Guest:
    """Starts the node, which ends with the lab. Its initiator has Debian's settings, and HOST_FILES are in /root."""
    machine.up(FOLDER, memory=1536, vstart=cluster)
    host, files = guest.Guest(FOLDER), _collect_files()
    # The guest's agent would take minutes for these programs.
    with http.server.HTTPServer((bridge_address, 0), functools.partial(_QuietHandler, directory=str(files))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        urls = " ".join(f"http://{bridge_address}:{server.server_port}/{path.name}" for path in files.iterdir())
        host.do(f"mkdir -p /opt; mount -t tmpfs tmpfs /opt; cd /opt; busybox wget -q {urls}; chmod +x loopback {' '.join(PROGRAMS)}")
        server.shutdown()
    host.do(START)
    return host


def _collect_files() -> pathlib.Path:
    folder = FOLDER / "files"
    folder.mkdir()
    for path in (*(programs.install() / name for name in PROGRAMS), *(qa.ROOT / "doc/hosts" / name for name in HOST_FILES)):
        (folder / path.name).symlink_to(path)
    config, rootfs = {"Cmd": ["sleep", "infinity"], "Env": ["PATH=/bin"]}, {"type": "layers", "diff_ids": ["sha256:DIGEST"]}
    texts = {
        # The guest has no overlayfs.
        "containerd.toml": f'{node.CONTAINERD}containerd.snapshotter = "native"\n',
        "kubelet.json": json.dumps({**node.KUBELET, "protectKernelDefaults": False, "clusterDNS": ["127.0.0.1"]}),
        "kubeconfig": qa.run(["kubectl", "config", "view", "--flatten"]).stdout,
        "loopback": CNI_PLUGIN,
        "none.conflist": json.dumps({"cniVersion": "0.4.0", "name": "none", "plugins": [{"type": "loopback"}]}),
        "image.json": json.dumps({"os": "linux", "architecture": "amd64", "config": config, "rootfs": rootfs}),
        "manifest.json": json.dumps([{"Config": "image.json", "RepoTags": [IMAGE, images.PAUSE], "Layers": ["layer.tar"]}]),
    }
    for name, text in texts.items():
        (folder / name).write_text(text)
    return folder
