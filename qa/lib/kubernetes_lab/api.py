"""The control plane, and a client of its API. Polling with kubectl would take much of the machine's CPU."""

import http.client
import json
import secrets
import ssl
from typing import Any

import qa
from kubernetes_lab import node
from kubernetes_lab.isolation import DIR

NAMESPACE = "rook-ceph"
KUBECONFIG = DIR / "kubeconfig"
PORT = 6443
_TOKENS, _CERTIFICATE = DIR / "tokens", DIR / "certificates/apiserver.crt"
_GROUPS = {"cephclients": "apis/ceph.rook.io/v1", "daemonsets": "apis/apps/v1", "deployments": "apis/apps/v1"}


class Api:
    def __init__(self, address: str) -> None:
        self._address = address

    def start(self) -> None:
        """Starts the control plane, and creates NAMESPACE."""
        token, key = secrets.token_hex(16), DIR / "accounts.key"
        _TOKENS.write_text(f"{token},admin,admin,system:masters\n")
        config = {
            "clusters": [{"name": "lab", "cluster": {"server": f"https://{self._address}:{PORT}", "certificate-authority": str(_CERTIFICATE)}}],
            "users": [{"name": "lab", "user": {"token": token}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        }
        KUBECONFIG.touch(0o600)
        KUBECONFIG.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "lab", **config}))
        qa.run(["openssl", "genrsa", "-out", key, "2048"])
        node.start("etcd", "etcd", f"--data-dir={DIR}/etcd", "--unsafe-no-fsync", "--log-level=warn")
        options = {
            "advertise-address": self._address,
            "bind-address": self._address,
            "cert-dir": _CERTIFICATE.parent,
            "etcd-servers": "http://127.0.0.1:2379",
            "kubelet-preferred-address-types": "InternalIP",
            "service-account-issuer": "lab",
            "service-account-key-file": key,
            "service-account-signing-key-file": key,
            "service-cluster-ip-range": "198.18.255.0/24",
            "token-auth-file": _TOKENS,
        }
        node.start("api", "kube-apiserver", *(f"--{name}={value}" for name, value in options.items()))
        qa.await_true("the API is ready", lambda: _CERTIFICATE.exists() and qa.run(["kubectl", "get", "--raw=/readyz"], check=False).returncode == 0, 300, 3)
        shared = (f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0")
        node.start("controllers", "kube-controller-manager", *shared, f"--flex-volume-plugin-dir={DIR}/flex")
        node.start("scheduler", "kube-scheduler", *shared)
        self.request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})

    def request(self, method: str, path: str, body: object = None) -> Any:
        """A relative path, such as `secrets/NAME`, is in NAMESPACE."""
        if not path.startswith("/"):
            path = f"/{_GROUPS.get(path.partition('/')[0], 'api/v1')}/namespaces/{NAMESPACE}/{path}"
        content = "application/apply-patch+yaml" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {_TOKENS.read_text().partition(',')[0]}", "Content-Type": content}
        connection = http.client.HTTPSConnection(self._address, PORT, timeout=120, context=ssl.create_default_context(cafile=_CERTIFICATE))
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        qa.require(response.status < 300, f"{method} {path}: {text}")
        return json.loads(text)

    def items(self, path: str) -> list[Any]:
        return self.request("GET", path)["items"]

    def store(self, kind: str, name: str, data: dict[str, str]) -> None:
        """Creates or updates a Secret or a ConfigMap."""
        body = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "stringData" if kind == "Secret" else "data": data}
        self.request("PATCH", f"{kind.lower()}s/{name}?fieldManager=lab&force=true", body)
