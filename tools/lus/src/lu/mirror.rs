//! The warning for changes that snapshot-based mirroring does not copy correctly.

use lus_map::command;
use lusd_ceph::SnapshotKind;

use super::disk::Disk;
use crate::cli::output::print_stderr;

/// Warns if the disk has a copy at another site, which `change` would leave with wrong data. A failure to find that out does
/// not stop the command.
pub(super) async fn warn_of_resync(disk: &Disk, change: &str) {
    let snapshots = disk.pool.snapshot_entries(&disk.image_id).await.unwrap_or_default();
    if snapshots.iter().any(|snapshot| snapshot.kind == SnapshotKind::Mirror) {
        print_stderr(format_args!(
            "{} is mirrored, and {change} leaves wrong data in its copy. Afterwards, run: {}\n\
             When the other site has copied that snapshot, run there: {}",
            disk.spec,
            command!("rbd mirror image snapshot {}", disk.spec),
            command!("rbd mirror image resync {}", disk.spec)
        ));
    }
}
