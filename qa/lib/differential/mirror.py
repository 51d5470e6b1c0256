"""The second site, to which rbd-mirror copies the mirrored images."""

import itertools
from typing import Any

import qa
from differential.disk import Disk
from differential.kinds import POOLS
from differential.site import Site, until

# Each of these intervals is 30 s by default.
EAGER = ("--rbd-mirror-pool-replayers-refresh-interval=2", "--rbd-mirror-image-state-check-interval=2", "--rbd-mirror-delete-retry-interval=2")
USER = "client.rbd-mirror.b"


class Mirror:
    def __init__(self, site: Site) -> None:
        self.site = site
        self._names = (f"transfer{number}" for number in itertools.count())

    async def start(self, primary: Site) -> None:
        cluster, pool = self.site.cluster, POOLS[0]
        for site in (primary, self.site):
            await site.run(f"rbd mirror pool enable {pool} image")
        await primary.run("ceph config set client.rbd-mirror-peer rbd_atime_update_interval 0")
        token = await primary.run(f"rbd mirror pool peer bootstrap create --site-name a {pool}")
        await self.site.run(f"rbd mirror pool peer bootstrap import --site-name b --direction rx-tx {pool} -", token)
        keyring = cluster.dir / "mirror.keyring"
        qa.run(["ceph", "auth", "get-or-create", USER, "mon", "profile rbd-mirror", "osd", "profile rbd", "-o", keyring], env=cluster.env)
        env = {name: value for name, value in cluster.env.items() if name != "CEPH_ARGS"}
        with open(cluster.dir / "log" / "rbd-mirror.log", "ab") as log:
            qa.spawn(["rbd-mirror", "-f", "-n", USER, "-k", keyring, *EAGER], env=env, stdout=log, stderr=log)

    async def compare(self, disk: Disk) -> None:
        """Brings the copy up to date, and compares it with the model. Commands may be in flight."""
        copy, begun, ended = await self._transfer(disk)
        disk.verify_image("the mirror's copy", await self.site.export(copy), begun, ended)

    async def _transfer(self, disk: Disk) -> tuple[str, int, int]:
        """Returns the name of an up-to-date copy, and the model's times around its snapshot."""
        begun, name, snapshot_id = disk.model.now(), None, None
        if disk.kind.mirror == "journal":
            name = next(self._names)
            await disk.site.run(f"lus lu snap create {disk.image} {name}")
        else:
            snapshot_id = int((await disk.site.run(f"rbd mirror image snapshot {disk.image}")).split()[-1])
        ended = disk.model.now()

        async def has_arrived() -> bool:
            listed = await self._snapshots(disk)
            return any(it["name"] == name or (it["namespace"].get("complete") and it["namespace"].get("primary_snap_id") == snapshot_id) for it in listed)

        await until("the second site has the snapshot", has_arrived)
        return f"{disk.image}@{name}" if name else disk.image, begun, ended

    async def _snapshots(self, disk: Disk) -> list[dict[str, Any]]:
        try:
            return await self.site.json(f"rbd snap ls --all {disk.image}")
        except qa.Failed:
            # The copy is being created or replaced.
            return []
