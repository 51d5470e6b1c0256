"""The rows: at least one for each subcommand of `rbd` that changes an image."""

import dataclasses

from rbd_commands import traps
from rbd_commands.row import MIRROR_POOL, OBJECTS, OPTION_POOL, PEER_POOL, Layout, Notice, Row

SNAPSHOT = Layout(has_snapshot=True)
CLONE = Layout(ancestors=1)
JOURNALED = Layout(has_journal=True)
UNMAPPED = Layout(has_object_map=False)
UNPROTECTED = Layout(ancestors=2, has_unprotected_parents=True)
MIRRORABLE = Layout(pool=MIRROR_POOL, pool_mirroring="image")
MIRRORED = dataclasses.replace(MIRRORABLE, is_mirrored=True, has_snapshot=True)
MIRRORED_NAMESPACE = dataclasses.replace(MIRRORED, has_namespace=True)
TRASHED_PARENT = Layout(ancestors=1, has_namespace=True)
# Cinder's rados_connection_interval, which passes between a flatten and the removal of the snapshot.
CINDER_RETRY_S = 5

_OPTION_CODES = ("LUS_IMAGE_OPTION", "LUS_LU_QUARANTINED")
IMAGE_OPTION = Notice(_OPTION_CODES, "rbd config image remove")
POOL_OPTION = Notice(_OPTION_CODES, "rbd config pool remove")
NO_LOCK = Notice(("LUS_LU_NOT_SERVED", "LUS_IMAGE_CHANGED", "LUS_LU_QUARANTINED"), "rbd feature enable")
NON_PRIMARY = Notice(("LUS_IMAGE_CHANGED",), "rbd mirror image promote")
TRASHED = Notice(("LUS_IMAGE_CHANGED", "LUS_LU_NOT_SERVED"), "rbd trash restore")
LOCKED = Notice(("LUS_FOREIGN_HOLDER",), "lus lu takeover")

_GROUP = ("group create: {group}", "group image add: {group} {image}")
_GROUP_SNAPSHOT = (*_GROUP, "group snap create: {group}@first")
_MIGRATION = ("rename: {image} {other}", "migration prepare: {other} {image}")
_TRASH_PARENT = ("trash move: {parent}",)
_SHRINK = "resize: {image} --size 2M --allow-shrink"


def _delete_snapshot(child: str, parent: str) -> tuple[str, ...]:
    """What Cinder does when a user deletes a snapshot that has a clone."""
    return f"flatten: {child}", f"snap unprotect: {parent}@base", f"snap remove: {parent}@base"


# The calls that Cinder's driver and the Dashboard make by themselves.
AUTOMATIC = (
    Row("cinder-delete-snapshot", _delete_snapshot("{image}", "{parent}"), CLONE, is_racy=True),
    Row("cinder-delete-older-snapshot", _delete_snapshot("{parent}", "{grandparent}"), Layout(ancestors=2), is_racy=True, pause_s=CINDER_RETRY_S),
    Row("cinder-clone", ("snap create: {image}@new", "snap protect: {image}@new", "clone: {image}@new {other}"), is_racy=True),
    Row("cinder-delete-parent", ("rename: {parent} {other}", "trash move: {other}"), CLONE),
    Row("cinder-extend", ("resize: {image} --size 6M",), is_racy=True, sizes=(OBJECTS * 3 // 2,)),
    Row("cinder-qos", ("image-meta set: {image} conf_rbd_qos_iops_limit 5000", "image-meta remove: {image} conf_rbd_qos_iops_limit")),
    Row("cinder-multiattach", ("feature disable: {image} object-map fast-diff exclusive-lock",), is_racy=True, is_solitary=True, notice=NO_LOCK),
    Row("cinder-replication", ("feature enable: {image} journaling",), is_refused=True, works_released=True),
    Row(
        "cinder-end-replication",
        ("mirror image disable: {image}",),
        dataclasses.replace(MIRRORABLE, has_journal=True),
        ("mirror image enable: {image} journal",),
        is_racy=True,
    ),
    Row("dashboard-enable-fast-diff", ("feature enable: {image} object-map fast-diff",), Layout(has_object_map=False, has_snapshot=True), is_racy=True),
    Row("dashboard-disable-fast-diff", ("feature disable: {image} object-map fast-diff",), SNAPSHOT, is_racy=True),
    Row("dashboard-disable-deep-flatten", ("feature disable: {image} deep-flatten",), CLONE),
    Row("dashboard-shrink", (_SHRINK, "resize: {image} --size 4M"), Layout(ancestors=1, has_snapshot=True), is_racy=True, sizes=(OBJECTS // 2, OBJECTS)),
)

_DATA = (
    Row("flatten-with-snapshot", ("flatten: {image}",), Layout(ancestors=1, has_snapshot=True), is_racy=True, traps=(traps.FULL_POOL, traps.SKIPPED_OBJECTS)),
    Row("flatten-without-object-map", ("flatten: {image}",), Layout(ancestors=1, has_object_map=False), is_racy=True),
    Row("flatten-journaled", ("flatten: {image}",), Layout(ancestors=1, has_journal=True), is_racy=True),
    Row(
        "flatten-migrating",
        ("clone: {image}@base {other} --rbd-default-clone-format 2", "flatten: {image}"),
        Layout(ancestors=1, has_snapshot=True),
        _MIGRATION,
        traps=(traps.OVERLAP,),
    ),
    Row("flatten-parent", _delete_snapshot("{parent}", "{grandparent}"), Layout(ancestors=2), is_racy=True, traps=(traps.STALE_PARENT,)),
    Row("flatten-parent-late", ("snap remove: {grandparent}@base", "flatten: {parent}"), UNPROTECTED, is_racy=True, traps=(traps.TRASHED_SNAPSHOT,)),
    Row("flatten-parent-early", ("flatten: {parent}", "snap remove: {grandparent}@base"), UNPROTECTED, is_racy=True, pause_s=CINDER_RETRY_S),
    Row("flatten-after-snap-remove", ("snap remove: {parent}@base", "flatten: {image}"), UNPROTECTED, is_racy=True),
    Row("shrink", (_SHRINK,), is_racy=True, sizes=(OBJECTS // 2,)),
    Row("sparsify", ("sparsify: {image}",), is_racy=True),
    Row("sparsify-clone", ("sparsify: {image}",), Layout(ancestors=1, has_snapshot=True), is_racy=True),
    Row("object-map-check", ("object-map check: {image}",), is_refused=True, works_released=True),
    Row("object-map-rebuild", ("feature enable: {image} object-map fast-diff", "object-map rebuild: {image}"), UNMAPPED, is_racy=True),
    Row("object-map-rebuild-valid", ("object-map rebuild: {image}",), SNAPSHOT, is_racy=True),
    Row(
        "object-map-rebuild-snapshot",
        ("feature enable: {image} object-map fast-diff", "object-map rebuild: {image}@base"),
        Layout(has_object_map=False, has_snapshot=True),
        is_racy=True,
    ),
    Row("bench", ("bench: {image} --io-type write --io-size 4K --io-total 64K",), is_refused=True, works_released=True, traps=(traps.KEEPS_WRITING,)),
    Row("import-diff", ("import-diff: {diff} {image}",), is_refused=True, works_released=True, traps=(traps.WRITES,)),
    Row("encryption-format", ("encryption format: {image} luks1 {passphrase}",), is_refused=True, traps=(traps.WRITES,)),
    Row("persistent-cache", ("persistent-cache flush: {image}", "persistent-cache invalidate: {image}")),
)

_SNAPSHOTS = (
    Row("snap-create", ("snap create: {image}@new",), is_racy=True),
    Row("snap-create-unquiesced", ("snap create: {image}@new --skip-quiesce",), CLONE, is_racy=True),
    Row("snap-remove", ("snap create: {image}@new", "snap remove: {image}@base"), SNAPSHOT, is_racy=True),
    Row("snap-purge", ("snap purge: {image}",), SNAPSHOT, is_racy=True),
    Row("snap-rename", ("snap rename: {image}@base {image}@renamed",), SNAPSHOT),
    Row("snap-protect", ("snap protect: {image}@base", "snap unprotect: {image}@base"), SNAPSHOT),
    Row("snap-limit-set", ("snap limit set: {image} --limit 5",), SNAPSHOT, is_refused=True, works_released=True),
    Row("snap-limit-clear", ("snap limit clear: {image}",), before=("snap limit set: {image} --limit 5",), is_refused=True, works_released=True),
    Row("snap-rollback", ("snap rollback: {image}@base",), SNAPSHOT, is_refused=True, works_released=True, traps=(traps.WRITES, traps.ROLLBACK)),
    Row("group-members", ("group image add: {group} {image}", "group image remove: {group} {image}"), before=_GROUP[:1]),
    Row("group-remove", ("group remove: {group}",), before=_GROUP_SNAPSHOT),
    Row("group-snap-create", ("group snap create: {group}@new",), before=_GROUP, is_refused=True, works_released=True),
    Row("group-snap-remove", ("group snap rename: {group}@first renamed", "group snap remove: {group}@renamed"), before=_GROUP_SNAPSHOT),
    Row(
        "group-snap-rollback",
        ("group snap rollback: {group}@first",),
        before=_GROUP_SNAPSHOT,
        is_refused=True,
        works_released=True,
        traps=(traps.WRITES, traps.ROLLBACK),
    ),
)

_NAMES = (
    Row("rename", ("rename: {image} {other}",)),
    Row("remove", ("remove: {image}",), is_refused=True, traps=(traps.REMOVES,)),
    Row("trash-move", ("trash move: {image}",), is_refused=True, notice=TRASHED),
    Row("trash-restore", ("trash restore: {namespace}/{parent_id}",), TRASHED_PARENT, _TRASH_PARENT),
    Row("trash-remove", ("trash remove: {namespace}/{parent_id} --force",), TRASHED_PARENT, _TRASH_PARENT, is_refused=True),
    Row("trash-purge", ("trash purge: {namespace}",), TRASHED_PARENT, _TRASH_PARENT, is_refused=True),
    Row("migration-prepare", ("migration prepare: {image} {other}",), is_refused=True, traps=(traps.REMOVES,)),
    Row("migration-commit", ("migration execute: {image}", "migration commit: {image}"), before=_MIGRATION, is_racy=True),
    Row("migration-abort", ("migration abort: {image}",), before=_MIGRATION, is_refused=True, traps=(traps.REMOVES,)),
    Row("lock-add", ("lock add: {image} manual",), is_refused=True, notice=LOCKED),
    Row("lock-remove", ("lock remove: {image} {lock}",), is_solitary=True),
    Row("lock-remove-unfenced", ("lock remove: {image} {lock} --rbd-blocklist-on-break-lock=false",), is_solitary=True),
)

_OPTIONS = (
    Row("config-image", ("config image set: {image} rbd_sparse_read_threshold_bytes 8192", "config image remove: {image} rbd_sparse_read_threshold_bytes")),
    Row("config-image-unsafe", ("config image set: {image} rbd_cache true",), notice=IMAGE_OPTION),
    Row("config-pool", ("config pool set: {pool} rbd_sparse_read_threshold_bytes 8192", "config pool remove: {pool} rbd_sparse_read_threshold_bytes")),
    Row("config-pool-unsafe", ("config pool set: {pool} rbd_cache true",), Layout(pool=OPTION_POOL), notice=POOL_OPTION),
    Row("config-global", ("config global set: client rbd_cache true", "config global remove: client rbd_cache")),
    Row("journal-disable", ("feature disable: {image} journaling",), JOURNALED, is_racy=True),
    Row("journal-disconnect", ("journal client disconnect: {journal}",), JOURNALED),
    Row("journal-reset", ("journal reset: {journal}",), JOURNALED, is_refused=True, traps=(traps.ENDS_MIRRORING,)),
    Row("journal-import", ("journal export: {journal} {file}", "journal import: {file} {journal}"), JOURNALED, is_solitary=True, traps=(traps.JOURNAL,)),
)

_MIRRORING = (
    Row("mirror-enable", ("mirror image enable: {image} snapshot", "mirror image snapshot: {image}"), MIRRORABLE, is_racy=True),
    Row("mirror-enable-journal", ("mirror image enable: {image} journal",), MIRRORABLE, is_refused=True, works_released=True),
    Row("mirror-disable", ("mirror image disable: {image}",), MIRRORED),
    Row("mirror-demote", ("mirror image demote: {image}",), MIRRORED, is_refused=True, notice=NON_PRIMARY),
    Row("mirror-promote", ("mirror image promote: {image} --force",), MIRRORED, is_refused=True, traps=(traps.PROMOTION,)),
    Row("mirror-resync", ("mirror image resync: {image}",), MIRRORED, is_refused=True),
    Row(
        "mirror-pool-enable",
        ("mirror pool enable: {namespace} pool", "mirror pool disable: {namespace}"),
        dataclasses.replace(MIRRORABLE, has_namespace=True, has_journal=True),
    ),
    Row("mirror-pool-demote", ("mirror pool demote: {namespace}",), MIRRORED_NAMESPACE, is_refused=True, notice=NON_PRIMARY),
    Row("mirror-pool-promote", ("mirror pool promote: {namespace} --force",), MIRRORED_NAMESPACE, traps=(traps.PROMOTION,)),
    Row("mirror-peer-remove", ("mirror pool peer remove: {pool} {peer}",), dataclasses.replace(MIRRORED, pool=PEER_POOL)),
    Row("mirrored-snap-remove", ("snap remove: {image}@base", "snap purge: {image}"), MIRRORED, traps=(traps.WRONG_COPY,)),
    Row(
        "mirrored-deallocate",
        ("flatten: {image}", "sparsify: {image}", _SHRINK),
        dataclasses.replace(MIRRORED, ancestors=1),
        sizes=(OBJECTS // 2,),
        traps=(traps.WRONG_COPY,),
    ),
    Row("mirrored-rollback", ("snap rollback: {image}@base",), MIRRORED, is_refused=True, works_released=True, traps=(traps.WRITES, traps.WRONG_COPY)),
    Row("mirrored-trash-move", ("trash move: {image}",), MIRRORED, is_refused=True, notice=TRASHED, traps=(traps.ENDS_MIRRORING,)),
)

ROWS = (*AUTOMATIC, *_DATA, *_SNAPSHOTS, *_NAMES, *_OPTIONS, *_MIRRORING)
