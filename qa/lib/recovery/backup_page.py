"""The losses that doc/backup.md recovers from."""

from collections.abc import Callable

from recovery import runbook
from recovery.drill import Drill
from recovery.estate import CODED, DISKS
from recovery.site import DATA_POOL, LUS_POOL, POOL, Site, each

PAGE = "doc/backup.md"
# Starts a further site, which lasts until the end of the drill.
NewSite = Callable[[str], Site]


def _facts(site: Site) -> runbook.Facts:
    has_pool = site.has_pool(LUS_POOL)
    return {r"pool `\.lus` is gone": not has_pool, r"pool `\.lus` still exists": has_pool, r"a map still exists": False, r"you have a spec": True}


def _restore(drill: Drill, lose: Callable[[Site], object]) -> None:
    """The map is lost under running daemons and connected hosts."""
    drill.prepare()
    lose(drill.site)
    drill.require_alarm()
    phrases = {r"^Put the backup": None}
    drill.admin.perform(PAGE, "Restore", {"a": drill.site}, "a", phrases, _facts(drill.site))
    drill.verify()


def lose_object(drill: Drill, _: NewSite) -> None:
    _restore(drill, lambda site: site.rados("rm", "lus_map"))


def lose_contents(drill: Drill, _: NewSite) -> None:
    _restore(drill, lambda site: site.rados("clearomap", "lus_map"))


def lose_pool(drill: Drill, _: NewSite) -> None:
    _restore(drill, lambda site: site.delete_pool(LUS_POOL))


def lose_osd(drill: Drill, _: NewSite) -> None:
    _restore(drill, Site.destroy_osd)


def lose_replies(drill: Drill, _: NewSite) -> None:
    def lose(site: Site) -> None:
        site.rados("rm", "lus_map")
        site.hang_map_reads()

    drill.site.allow_hangs()
    _restore(drill, lose)


def lose_backup(drill: Drill, _: NewSite) -> None:
    """The map, the secrets and their backup are lost. The administrator still has the output of `lus export`, and the hosts have their secrets."""
    site, estate, admin, heading = drill.site, drill.estate, drill.admin, "Without a backup"
    spec = site.folder / "lus.yaml"
    drill.prepare(lambda: spec.write_text(estate.spec_with_secrets()))
    site.rados("rm", "lus_map")
    site.rados("--namespace", "secrets", "rm", "lus_secrets")
    drill.require_alarm()
    # No command knows what has been lost, so the page must say that.
    admin.said += " ".join(runbook.section(PAGE, heading).split())
    admin.values["FILE"] = spec.name
    phrases: runbook.Phrases = {
        r"^Log out every host": estate.log_out,
        r"first name a `secret_file`": None,
        r"^Connect the hosts again": estate.log_in,
    }
    admin.perform(PAGE, heading, {"a": site}, "a", phrases, _facts(site))
    admin.owed = [command for command in admin.owed if not command.startswith("lus map restore")]
    drill.verify()


def lose_cluster(drill: Drill, new_site: NewSite) -> None:
    """Only the backup and exports of the images are left. The new cluster has other pool IDs, and has never seen LUS."""
    old, estate = drill.site, drill.estate
    drill.prepare()
    files = {disk: old.folder / f"{disk.replace('/', '_')}.export" for disk in DISKS}
    for stream in estate.streams.values():
        stream.mark_copied()
    each(lambda disk: old.cluster.rbd("export", "--no-progress", disk, files[disk]), DISKS)
    old.kill()
    drill.has_snapshots = False
    estate.site = new = new_site("b")

    def import_image(disk: str) -> None:
        new.cluster.rbd("import", "--no-progress", files[disk], disk, *(["--data-pool", DATA_POOL] if disk == CODED else []))

    def copy_images() -> None:
        for pool in (DATA_POOL, POOL):
            new.create_pool(pool)
        each(import_image, DISKS)

    phrases: runbook.Phrases = {
        r"^Make sure that no host can reach the old cluster": None,
        r"must drop their queued writes": estate.log_out,
        r"[Cc]opy the images under their old names": copy_images,
        r"^Give each daemon its new keyring.* start it": new.start_daemons,
    }
    drill.admin.perform(PAGE, "Restore on a new cluster", {"b": new}, "b", phrases, {})
    drill.await_served()
    drill.replace_portal(old)
    drill.verify()
