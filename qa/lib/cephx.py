"""The key of a daemon's cephx user, and how an administrator changes it: at the monitors, and in the daemon's keyring."""

import pathlib

import clusters
import qa


class Key:
    """That of one daemon."""

    def __init__(self, cluster: clusters.Cluster, id_: str, key_type: str | None = None) -> None:
        """The new key has the type `key_type`, by default that of this release of Ceph."""
        self._cluster = cluster
        self._user = f"client.lus.{id_}"
        self._keyring = cluster.dir / f"lus.{id_}" / "keyring"
        (entry,) = cluster.ceph("auth", "get", self._user)
        self._old, self._caps = entry["key"], entry["caps"]
        qa.require(self._old in self._keyring.read_text(), f"{self._keyring} has another key")
        self._new = qa.run(["ceph-authtool", "--gen-print-key", *(["--key-type", key_type] if key_type else [])]).stdout.strip()

    def change_at_monitors(self, scratch: pathlib.Path) -> None:
        """Gives the monitors the new key."""
        caps = "".join(f'\tcaps {name} = "{text}"\n' for name, text in self._caps.items())
        file = scratch / f"{self._user}.keyring"
        file.write_text(f"[{self._user}]\n\tkey = {self._new}\n{caps}")
        qa.run(["ceph", "auth", "import", "-i", file], env=self._cluster.env)

    def change_in_keyring(self) -> None:
        """Writes the new key into the daemon's keyring."""
        self._keyring.write_text(self._keyring.read_text().replace(self._old, self._new))
