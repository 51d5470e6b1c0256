//! Tells from an image's header whether a snapshot still has clones. Listing them would need caps for their pools.

use crate::rbd::header::Decoder;
use crate::{Error, Image, Pool, ReadOp, Result, SnapshotEntry};

impl Pool {
    /// Whether a snapshot is protected, or has a clone in a pool that exists. The header keeps counting the clones of a
    /// deleted pool until librbd removes the snapshot.
    ///
    /// # Errors
    /// Any error from RADOS; [`Error::Malformed`] if the list of clones has an unknown encoding.
    pub async fn is_snapshot_needed(&self, image_id: &str, snapshot: &SnapshotEntry) -> Result<bool> {
        if snapshot.is_protected || !snapshot.is_in_use {
            return Ok(snapshot.is_in_use);
        }
        let (object, key) =
            (Image::header_object_of(image_id), format!("snap_children_{:016x}", snapshot.id));
        let reply = self.read(&object, ReadOp::new().omap_vals_by_keys([key.as_str()])).await?;
        let Some(raw) = reply.omap.get(&key) else { return Ok(false) };
        for pool in pools_of(raw).ok_or(Error::Malformed { object, what: "list of clones" })? {
            match self.cluster().pool_by_id(pool, None).await {
                Err(error) if error.is_not_found() => {}
                found => return found.map(|_| true),
            }
        }
        Ok(false)
    }
}

/// Decodes a set of `ChildImageSpec`, and returns the pool ID of each.
fn pools_of(raw: &[u8]) -> Option<Vec<i64>> {
    let mut decoder = Decoder(raw);
    let count = u32::from_le_bytes(decoder.array()?);
    (0..count).map(|_| decoder.versioned()?.2.array().map(i64::from_le_bytes)).collect()
}
