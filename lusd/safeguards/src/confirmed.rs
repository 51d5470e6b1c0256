//! The record of the group snapshots that an image's owner has taken while it held the image's I/O.
//!
//! A failed attempt can be mirrored before its snapshots are removed, and the catalog stays at the primary site. This record
//! is image metadata, so it reaches the copy with the next mirror snapshot. A group snapshot that every member has recorded
//! is from one moment.

use lusd_ceph::{ImageHeader, Pool, Result, SnapshotKind};

/// The metadata key. Its value has the IDs that end the snapshots' names, newest first.
pub(crate) const CONFIRMED_KEY: &str = "lus_group_snapshots";
/// Maximum number of IDs. A recovery needs only the newest snapshot that the slowest member has received.
const CONFIRMED_MAX: usize = 256;

fn set_id(snapshot: &str) -> &str {
    snapshot.rsplit('.').next().unwrap_or(snapshot)
}

fn ids(header: &ImageHeader) -> impl Iterator<Item = &str> {
    header.metadata.get(CONFIRMED_KEY).into_iter().flat_map(|ids| ids.split(' '))
}

/// Whether a header that was read with [`CONFIRMED_KEY`] records this snapshot.
pub(crate) fn is_confirmed(header: &ImageHeader, snapshot: &str) -> bool {
    ids(header).any(|id| id == set_id(snapshot))
}

/// Records a member's snapshot, if the image has snapshot-based mirroring.
///
/// # Errors
/// Any RADOS error.
pub async fn confirm_group_snapshot(pool: &Pool, image_id: &str, snapshot: &str) -> Result<()> {
    if pool.snapshot_entries(image_id).await?.iter().all(|entry| entry.kind != SnapshotKind::Mirror) {
        return Ok(());
    }
    let header = pool.image_header(image_id, &[CONFIRMED_KEY]).await?;
    let ids = Vec::from_iter([set_id(snapshot)].into_iter().chain(ids(&header)).take(CONFIRMED_MAX));
    pool.set_image_metadata(image_id, CONFIRMED_KEY, Some(&ids.join(" "))).await
}
