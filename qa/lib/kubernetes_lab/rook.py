"""Imitates the part of Rook's operator that the chart uses.

Its sources are client/controller.go, config/store.go, cluster/cluster_external.go and cluster/mon/health.go in pkg/operator/ceph."""

import base64
import json
import re
import threading
import time
from typing import Any

import qa
from kubernetes_lab import node
from kubernetes_lab.api import Api

INTERVAL_S = 2
# Rook runs several commands for each new user, so a pod may start before its key exists.
CREATION_S = 3
ADMIN, HEALTH_CHECKER = "client.admin", "client.healthchecker"
_TEXT = {"type": "string"}
_ANYTHING = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


def _object(**properties: object) -> dict[str, object]:
    return {"type": "object", "properties": properties}


_GENERATION = {"type": "integer", "x-kubernetes-validations": [{"rule": "self >= oldSelf"}]}
_CEPHX = _object(keyRotationPolicy=_TEXT, keyGeneration=_GENERATION, keyType=_TEXT)
# The group, kind and spec of each custom resource. Nothing acts on those of the Prometheus operator.
DEFINITIONS = (
    ("ceph.rook.io", "CephClient", _object(caps={"type": "object", "additionalProperties": _TEXT}, security=_object(cephx=_CEPHX))),
    ("monitoring.coreos.com", "PodMonitor", _ANYTHING),
    ("monitoring.coreos.com", "PrometheusRule", _ANYTHING),
)


class Rook:
    """`ceph` is a cluster of tools/lib/cluster.py."""

    def __init__(self, api: Api, ceph: Any) -> None:
        self._api, self._ceph = api, ceph
        # The spec of each CephClient, as it was last reconciled.
        self._clients: dict[str, Any] = {}

    def start(self) -> None:
        for group, kind, schema in DEFINITIONS:
            version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": _object(spec=schema)}}
            spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": f"{kind.lower()}s"}, "versions": [version]}
            definition = {"metadata": {"name": f"{kind.lower()}s.{group}"}, "spec": spec}
            self._api.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        self.make_internal()
        threading.Thread(target=self._operate, daemon=True).start()

    def make_internal(self) -> None:
        self.connect_as(ADMIN)
        self._publish(self._monitors())

    def make_external(self) -> None:
        """Leaves what import-external-cluster.sh creates. As in Rook, the next change of monitors creates the Secret rook-ceph-config."""
        self.connect_as(HEALTH_CHECKER)
        self._api.request("DELETE", "secrets/rook-ceph-config")

    def connect_as(self, user: str) -> None:
        """Sets the operator's cephx user. Only ADMIN can reconcile CephClients."""
        self._api.store("Secret", "rook-ceph-mon", {"ceph-username": user})

    def command(self, prefix: str, data: bytes = b"", **arguments: object) -> bytes:
        """The output of a monitor command."""
        status, output, text = self._ceph.rados().mon_command(json.dumps({"prefix": prefix, **arguments}), data)
        qa.require(status == 0, f"ceph {prefix}: {text}")
        return output

    def key(self, name: str) -> str:
        return self.command("auth get-key", entity=f"client.{name}").decode()

    def replace_monitor(self) -> str:
        """Replaces the only monitor by one with another address, which it returns."""
        ((old, old_address),) = self._monitors().items()
        ip, _, port = old_address.partition(":")
        new, address = chr(ord(old) + 1), f"{ip}:{int(port) + 1}"
        folder = self._ceph.dir
        (folder / "new.keyring").write_bytes(self.command("auth get", entity="mon."))
        (folder / "new.monmap").write_bytes(self.command("mon getmap"))
        monitor = ["ceph-mon", "-c", self._ceph.conf, "-i", new, f"--mon-data={folder}/mon.{new}", f"--public-addr=v2:{address}"]
        qa.run([*monitor, "--mkfs", "--monmap", folder / "new.monmap", "--keyring", folder / "new.keyring"])
        node.start(f"mon.{new}", *monitor, "-f")
        qa.await_true(f"mon.{new} is in the quorum", lambda: new in json.loads(self.command("quorum_status"))["quorum_names"], 300, 1)
        self._ceph.conf.write_text(self._ceph.conf.read_text().replace(old_address, address))
        self.command("mon rm", name=old)
        self._publish({new: address})
        return address

    def _monitors(self) -> dict[str, str]:
        return {mon["name"]: mon["public_addrs"]["addrvec"][0]["addr"] for mon in json.loads(self.command("mon dump", format="json"))["mons"]}

    def _publish(self, monitors: dict[str, str]) -> None:
        hosts = ",".join(f"[v2:{address}]" for address in monitors.values())
        self._api.store("Secret", "rook-ceph-config", {"mon_host": hosts, "mon_initial_members": ",".join(monitors)})
        self._api.store("ConfigMap", "rook-ceph-mon-endpoints", {"data": ",".join(map("=".join, monitors.items()))})

    def _operate(self) -> None:
        while True:
            time.sleep(INTERVAL_S)
            try:
                if base64.b64decode(self._api.request("GET", "secrets/rook-ceph-mon")["data"]["ceph-username"]).decode() != ADMIN:
                    continue
                wanted = {client["metadata"]["name"]: client["spec"] for client in self._api.items("cephclients")}
                for name in self._clients.keys() - wanted.keys():
                    self.command("auth del", entity=f"client.{name}")
                    del self._clients[name]
                    self._api.request("DELETE", f"secrets/rook-ceph-client-{name}")
                for name, spec in wanted.items():
                    if spec != self._clients.get(name):
                        self._reconcile(name, spec)
            except (qa.Failed, OSError) as error:
                qa.say(f"the imitation of Rook will retry: {error}")

    def _reconcile(self, name: str, spec: Any) -> None:
        entity, before = f"client.{name}", self._clients.get(name)
        if not before:
            time.sleep(CREATION_S)
        self.command("auth caps" if before else "auth get-or-create-key", entity=entity, caps=[word for cap in spec["caps"].items() for word in cap])
        if before and _generation(spec) > _generation(before):
            # Ceph 16 has no `auth rotate`.
            key = qa.run(["ceph-authtool", "--gen-print-key"]).stdout.strip()
            self.command("auth import", re.sub(rb"key = \S+", f"key = {key}".encode(), self.command("auth get", entity=entity)))
        key = self.key(name)
        self._api.store("Secret", f"rook-ceph-client-{name}", {name: key, "userID": name, "userKey": key})
        self._clients[name] = spec


def _generation(spec: Any) -> int:
    cephx = spec.get("security", {}).get("cephx", {})
    return cephx.get("keyGeneration", 1) if cephx.get("keyRotationPolicy") == "KeyGeneration" else 1
