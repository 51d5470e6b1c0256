//! The catalog's [holds](lus_map::snapshot_hold).
//!
//! Invariant: placing a hold and retiring a set are compare-and-sets of the same object, and each fails after the other.

use lus_map::snapshot_hold::{HOLD_PREFIX, SnapshotHold, hold_prefix};
use lus_map::snapshot_set::{SetState, SnapshotSet, pending_key_of};

use super::SnapshotCatalog;
use crate::error::StoreError;
use crate::objects::{Read, Write};

impl SnapshotCatalog {
    /// All holds, or those on the RBD snapshots with this name.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn holds(&self, snapshot: Option<&str>) -> Result<Vec<SnapshotHold>, StoreError> {
        self.scan(snapshot.map_or(HOLD_PREFIX.to_owned(), hold_prefix), SnapshotHold::decode).await
    }

    /// Records all of `holds` at once. If a snapshot belongs to a set that is being created or removed, records none and
    /// returns that state. The caller must check afterwards that the snapshots still exist.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn hold(&self, holds: &[SnapshotHold]) -> Result<Option<SetState>, StoreError> {
        let keys = holds.iter().filter_map(|hold| pending_key_of(&hold.snapshot)).collect();
        let mut pending = None;
        self.transact(Read { keys, ..Read::default() }, |omap| {
            pending = omap.iter().find_map(|(key, raw)| Some(SnapshotSet::decode(key, raw)?.state));
            let set_omap = holds.iter().map(|hold| (hold.key(), hold.encode().into())).collect();
            pending.is_none().then(|| Write { set_omap, ..Write::default() })
        })
        .await?;
        Ok(pending)
    }

    /// Removes a hold, if it exists.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn release(&self, hold: &SnapshotHold) -> Result<(), StoreError> {
        let write = Write { remove_omap: vec![hold.key()], ..Write::default() };
        self.transact(Read::default(), |_| Some(write.clone())).await.map(drop)
    }
}
