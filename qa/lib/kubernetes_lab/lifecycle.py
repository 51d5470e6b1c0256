"""Scenarios of Helm's commands, and of the chart's Jobs."""

import json
import time

import qa
import qemu
from kubernetes_lab import images
from kubernetes_lab.gateways import DISK, TARGET, WAIT_S, Gateways, eventually, helm, kubectl, lus

# Arguments of `helm install`, and a part of the error.
REFUSED = {
    "--set=image=": "image",
    "--set-json=nodes=[]": "nodes",
    "--set=nodes={gw1,gw9}": "there is no node gw9",
    "--set=nodes={gw1.a,gw1.b}": "would both run the daemon gw1",
    '--set-json=pools=["rbd, allow *"]': "pools",
    "--set=backup.kep=3": "kep",
    "--set=minReadySeconds=5": "minReadySeconds",
    "--set=options.lus_metrics_port=9": "set ports.metrics",
    "--set=options.mon_host=x": "come from Rook",
    "--namespace=default": "has no Secret rook-ceph-config",
}


def install(gateways: Gateways) -> None:
    """One `helm install` has given healthy gateways with the spec's disk. Wrong values are refused."""
    lab = gateways.lab
    qa.require(sorted(gateways.up()) == [node.daemon for node in lab.nodes], f"the daemons are {gateways.up()}")
    qa.require(not any(status["restartCount"] for status in gateways.containers().values()), "a container has failed")
    qemu.io(gateways.url, ["write -P 7 0 1M", "read -P 7 0 1M"])
    for command in ("status", "health detail", "daemon ok-to-stop gw2", "report", "top --once"):
        lus(*command.split())
    qa.require(not (noise := lus("lu", "ls").stderr), f"lus prints: {noise}")
    before = lab.rook.command("auth get", entity="client.lus.gw1")
    lab.cluster.lus("daemon", "auth", "gw1", "-o", "-")
    qa.require(lab.rook.command("auth get", entity="client.lus.gw1") == before, "the chart grants fewer caps than `lus daemon auth`")
    helm("lint", "--strict", gateways.chart, "--values", gateways.values)
    for argument, error in REFUSED.items():
        result = helm("template", gateways.chart, "--dry-run=server", "--values", gateways.values, argument, check=False)
        qa.require(result.returncode != 0 and error in result.stderr, f"{argument} does not fail with `{error}`: {result.stderr}")


def monitoring(gateways: Gateways) -> None:
    """The PodMonitor leads to each daemon's metrics, under the job name that the alerts expect."""
    gateways.upgrade("monitoring.enabled=true", "--no-hooks")
    monitor, rules, dashboard = json.loads(kubectl("get", "podmonitor/lus", "prometheusrule/lus", "configmap/lus-dashboard", "-ojson").stdout)["items"]
    qa.require(json.loads(dashboard["data"]["lus-dashboard.json"])["panels"], "the dashboard is empty")
    pods = gateways.lab.api.items("pods?labelSelector=" + ",".join(map("=".join, monitor["spec"]["selector"]["matchLabels"].items())))
    qa.require(len(pods) == len(gateways.lab.nodes), f"the PodMonitor selects {len(pods)} pods")
    for pod in pods:
        job = pod["metadata"]["labels"][monitor["spec"]["jobLabel"]]
        qa.require(f'job="{job}"' in str(rules["spec"]["groups"]), f"no alert uses the job {job}")
        ports = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
        path = "/api/v1/namespaces/{namespace}/pods/{name}".format_map(pod["metadata"])
        metrics = kubectl("get", f"--raw={path}:{ports[monitor['spec']['podMetricsEndpoints'][0]['port']]}/proxy/metrics").stdout
        qa.require("ceph_lus_leader" in metrics, f"{path} has no metrics")


def spec(gateways: Gateways) -> None:
    """A wrong spec fails the upgrade. One upgrade adds a pool and a disk in it, and `prune` keeps the image. No pod is replaced."""
    before, settings = gateways.container_ids(), "spec.configMap=lus-spec,spec.secret=lus-spec"
    gateways.store_spec({"name": "rbd/second", "sise": "8M"})
    qa.require(gateways.upgrade(settings, check=False).returncode != 0, "Helm has accepted a wrong spec")
    qa.require("sise" in kubectl("logs", "job/lus-apply").stdout, "the Job's log does not name the mistake")
    qa.require("activeDeadlineSeconds" in kubectl("get", "job/lus-apply", "--output=yaml").stdout, "the Job has no deadline")
    with gateways.writing("new pool", 1):
        gateways.store_spec({"name": "rbd/second", "size": "8M"})
        gateways.upgrade(f"{settings},pools={{{gateways.value('pools')[0]},rbd}}")
        lus("lu", "info", "rbd/second")
        eventually("a daemon has opened the new disk", lambda: gateways.lab.cluster.rbd_json("lock", "ls", "rbd/second"))
        gateways.store_spec()
        gateways.upgrade("spec.prune=true")
    qa.require("second" not in lus("lu", "ls").stdout, "the disk was not pruned")
    gateways.lab.cluster.rbd("info", "rbd/second")
    qa.require(gateways.container_ids() == before, "a container has restarted")


def backup(gateways: Gateways) -> None:
    """lus-tools restores what the CronJob has saved."""
    kubectl("create", "job", "backup-now", "--from=cronjob/lus-backup")
    kubectl("wait", "--for=condition=Complete", "job/backup-now", f"--timeout={WAIT_S}s")
    kubectl("delete", "job/backup-now")
    files = kubectl("exec", "deploy/lus-tools", "--", "ls").stdout.split()
    qa.require(files and files[-1].endswith(".secrets"), f"the backups are {files}")
    qa.require(any((node.var_lib / "lus/backups" / files[-1]).exists() for node in gateways.lab.nodes), "no node has the backup")
    lus("target", "rm", TARGET, "--yes-i-really-mean-it")
    lus("map", "restore", files[-1].removesuffix(".secrets"), "--confirm", "replace-map,wider-access")
    qa.require(DISK in lus("lun", "ls", TARGET).stdout, "the restore has not mapped the disk")


def upgrade(gateways: Gateways) -> None:
    """A new image replaces one pod at a time."""
    (image,) = set(images.NAMES) - {gateways.value("image")}
    before = gateways.container_ids()

    def is_replaced() -> bool:
        running = gateways.container_ids()
        qa.require(len(running) >= len(before) - 1, "the upgrade has stopped two daemons at once")
        return len(running - before) == len(before)

    lus("upgrade", "start")
    with gateways.writing("upgrade", 1):
        gateways.upgrade(f"image={image}")
        eventually("all pods are new", is_replaced)
        gateways.await_rollout()
    lus("upgrade", "finish")


def rollback(gateways: Gateways) -> None:
    """A missing image stops only one daemon, and `lus` keeps working."""
    before = gateways.container_ids()
    with gateways.writing("bad image and rollback", 1):
        result = gateways.upgrade("image=localhost/lus:missing", "--wait", "--timeout=10s", check=False)
        qa.require(result.returncode != 0, "the upgrade to a missing image has succeeded")
        eventually("a pod lacks its image", lambda: "ErrImage" in str(gateways.containers()))
        time.sleep(gateways.value("minReadySeconds"))
        lus("status")
        helm("rollback", "lus")
        gateways.await_rollout()
    qa.require(len(before - gateways.container_ids()) == 1, "more than one pod was replaced")


def remove_node(gateways: Gateways) -> None:
    """The guide's steps remove a gateway, and a longer list brings it back."""
    *kept, removed = gateways.lab.nodes
    names = ",".join(node.name for node in kept)
    gateways.concentrate(removed)
    with gateways.writing("gateway removed and added", 1):
        lus("daemon", "drain", removed.daemon)
        gateways.upgrade(f"nodes={{{names}}}")
        gateways.await_rollout()
        lus("daemon", "rm", removed.daemon)
        with gateways.restarting(removed):
            gateways.upgrade(f"nodes={{{names},{removed.name}}}")
        gateways.await_rollout()


def uninstall(gateways: Gateways) -> None:
    """The data, the configuration and the backups outlast the release. The next one has no spec that could recreate them."""
    lab = gateways.lab
    qemu.io(gateways.url, ["write -P 9 32M 1M"])
    exported = lus("export").stdout
    lus("map", "backup", "before-uninstall")
    helm("uninstall", "lus")
    eventually("no pod runs", lambda: not lab.api.items("pods?fieldSelector=status.phase=Running"))
    eventually("the users are gone", lambda: b"client.lus" not in lab.rook.command("auth ls"))
    qa.require(not gateways.up(), f"daemons have not stopped in order: {gateways.up()}")
    qa.require(any((node.var_lib / "lus/backups/before-uninstall").exists() for node in lab.nodes), "the backup is gone")
    gateways.install()
    qa.require(lus("export").stdout == exported, "the configuration has changed")
    qemu.io(gateways.url, ["read -P 9 32M 1M"])
