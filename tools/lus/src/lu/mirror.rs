//! The warning for changes that snapshot-based mirroring does not copy correctly.

use std::fmt::Display;

use lus_map::command;
use lusd_ceph::SnapshotKind;

use super::disk::Disk;
use crate::cli::output::print_stderr;
use crate::cluster::session::Session;

/// Warns if the disk has a copy at another site, which `change` can leave with wrong data.
pub(super) async fn warn_of_resync(session: &Session, disk: &Disk, change: &str, is_confirmed: bool) {
    // A confirmed command runs again once it has claimed the disk.
    if is_confirmed && session.claimed().is_err() {
        return;
    }
    let condition = match has_mirror_snapshots(disk).await {
        Ok(false) => return,
        Ok(true) => format!("{} is mirrored", disk.spec),
        Err(error) => format!("{} may be mirrored ({error})", disk.spec),
    };
    print_stderr(format_args!(
        "{condition}, and {change} can leave wrong data in its copy; {}",
        snapshot_resync_advice(disk)
    ));
}

async fn has_mirror_snapshots(disk: &Disk) -> lusd_ceph::Result<bool> {
    let snapshots = disk.pool.snapshot_entries(&disk.image_id).await?;
    Ok(snapshots.iter().any(|snapshot| snapshot.kind == SnapshotKind::Mirror))
}

/// How to repair the copy of a mirrored disk, with journal-based or snapshot-based mirroring.
pub(super) async fn resync_advice(disk: &Disk) -> String {
    match has_mirror_snapshots(disk).await {
        Ok(false) => format!("run there: {}", resync_command(disk)),
        Ok(true) | Err(_) => snapshot_resync_advice(disk),
    }
}

/// A resync starts from the last mirror snapshot that the other site has, so that must be newer than the change.
fn snapshot_resync_advice(disk: &Disk) -> String {
    format!(
        "afterwards, take a mirror snapshot and wait until it is copied (see doc/site.md), then run at the other site: {}",
        resync_command(disk)
    )
}

fn resync_command(disk: &Disk) -> impl Display {
    command!("rbd mirror image resync {}", disk.spec)
}
