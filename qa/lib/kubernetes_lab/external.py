"""The scenario of an external CephCluster, as doc/rook.md describes it."""

import pathlib
import tempfile

import qa
import qemu
from kubernetes_lab import disruptions, rook
from kubernetes_lab.gateways import Gateways, eventually, helm, kubectl

EXTERNAL, OWN_KEYS = "--set=external=true", "--set=keySecret=lus-keys"


def install(gateways: Gateways) -> None:
    """The chart serves the disk without the Secret rook-ceph-config, first with the administrator's users and then with Rook's."""
    lab = gateways.lab
    qemu.io(gateways.url, ["write -P 5 48M 1M"])
    _require_refusal(gateways, "would delete them", OWN_KEYS)
    _uninstall(gateways)
    eventually("the users are gone", lambda: "rook-ceph-client-" not in kubectl("get", "secrets").stdout)
    lab.rook.make_external()
    _require_refusal(gateways, "set `external: true`")
    _require_refusal(gateways, "has no ConfigMap rook-ceph-mon-endpoints", EXTERNAL, "--namespace=default")
    _require_refusal(gateways, f"as {rook.HEALTH_CHECKER}", EXTERNAL)
    _require_refusal(gateways, "has no Secret lus-keys", EXTERNAL, OWN_KEYS)
    users = _create_users(gateways)
    _require_refusal(gateways, "has no entry lus.gw9", EXTERNAL, OWN_KEYS, "--set=nodes={gw1,gw9}")

    gateways.install(EXTERNAL, OWN_KEYS)
    qa.require(not lab.api.items("cephclients"), "the chart has created CephClients")
    qemu.io(gateways.url, ["read -P 5 48M 1M"])
    disruptions.replace_monitors(gateways)
    _uninstall(gateways)
    for user in users:
        lab.rook.command("auth del", entity=f"client.{user}")
    kubectl("delete", "secret/lus-keys")

    lab.rook.make_external()
    lab.rook.connect_as(rook.ADMIN)
    gateways.install(EXTERNAL)
    qemu.io(gateways.url, ["read -P 5 48M 1M"])
    lab.rook.make_internal()
    gateways.upgrade("external=false")


def _require_refusal(gateways: Gateways, error: str, *arguments: str) -> None:
    result = helm("template", gateways.chart, "--dry-run=server", "--values", gateways.values, *arguments, check=False)
    qa.require(result.returncode != 0 and error in result.stderr, f"{arguments} does not fail with `{error}`: {result.stderr}")


def _uninstall(gateways: Gateways) -> None:
    helm("uninstall", "lus")
    eventually("no pod runs", lambda: not gateways.lab.api.items("pods?fieldSelector=status.phase=Running"))


def _create_users(gateways: Gateways) -> list[str]:
    """Returns the users' names. The script runs twice, because the guide repeats it for existing users."""
    manifest = helm("template", gateways.chart, "--values", gateways.values, OWN_KEYS, "--show-only=templates/users.yaml").stdout
    script = "\n".join(line[4:] for line in manifest.splitlines() if line.startswith("    "))
    with tempfile.TemporaryDirectory() as folder:
        for _ in range(2):
            qa.run(["env", f"--chdir={folder}", "sh", "-c", script], timeout=300)
        keys = pathlib.Path(folder) / "lus-keys"
        kubectl("create", "secret", "generic", "lus-keys", f"--from-file={keys}")
        return [file.name for file in keys.iterdir()]
