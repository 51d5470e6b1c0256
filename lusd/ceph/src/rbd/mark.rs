//! The image metadata that marks an unfinished change of all of an image's data.
//!
//! librbd gives an image's current metadata to its clones and copies, even if their data is from an earlier snapshot. So each
//! mark has a second key, which names the image on which it was set. The mark's own value cannot do that, because earlier
//! releases interpret all of it. They set only the mark, so the second key can be missing or out of date.
//!
//! A snapshot does not keep the mark, and `rbd` can take one while no owner refuses that. The mark of an erase therefore
//! stays until such snapshots are removed, so that every rollback, clone, copy and mirror of their data has it too.

use crate::{Error, Image, Pool, Result, SnapshotEntry, SnapshotKind};

/// A change that leaves a mix of old and new data if it is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// SANITIZE or FORMAT UNIT. The value is the kind of the erase.
    Erase,
    /// `lus lu snap rollback`. The value is the snapshot's name.
    Rollback,
}

impl Mark {
    /// Every mark.
    pub const ALL: [Self; 2] = [Self::Erase, Self::Rollback];
    /// The metadata key with the image's ID and its snapshot sequence at the beginning of an unfinished erase.
    const ERASE_START_KEY: &str = "lus_erasing_since";

    /// The metadata key of the mark.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Erase => "lus_erasing",
            Self::Rollback => "lus_rollback",
        }
    }

    /// The metadata key with the ID of the image on which the mark was set.
    pub const fn image_key(self) -> &'static str {
        match self {
            Self::Erase => "lus_erasing_image",
            Self::Rollback => "lus_rollback_image",
        }
    }

    /// The metadata keys that accompany the mark.
    pub fn other_keys(self) -> impl Iterator<Item = &'static str> {
        [self.image_key()].into_iter().chain((self == Self::Erase).then_some(Self::ERASE_START_KEY))
    }
}

impl Image {
    /// Sets a mark, or removes it if `value` is `None`.
    ///
    /// # Errors
    /// [`Error::HalfErased`] for [`Mark::Erase`]; any librbd error.
    pub async fn set_mark(&self, mark: Mark, value: Option<&str>) -> Result<()> {
        let (pool, id) = (self.header_pool()?, self.id());
        let mut lacks_start = false;
        if mark == Mark::Erase {
            pool.require_no_half_erased_snapshots(id).await?;
            lacks_start = value.is_some() && pool.erase_start(id).await?.is_none();
        }
        if lacks_start {
            // The key may be left over from an earlier erase, or from a parent.
            self.set_metadata(Mark::ERASE_START_KEY, None).await?;
        }
        if value.is_some() {
            self.set_metadata(mark.image_key(), Some(id)).await?;
        }
        self.set_metadata(mark.key(), value).await?;
        if lacks_start {
            // A snapshot that the owner has already allowed precedes the erase.
            if let Some(end) = self.end_of_hold() {
                end.await;
            }
            self.record_erase_start().await?;
        }
        if value.is_none() {
            // The change is complete even if this fails, because these keys mean nothing without the mark.
            for key in mark.other_keys() {
                drop(self.set_metadata(key, None).await);
            }
        }
        Ok(())
    }

    /// Records that the present snapshots precede the image's unfinished erase, unless its beginning is known.
    ///
    /// # Errors
    /// Any RADOS error.
    pub async fn record_erase_start(&self) -> Result<()> {
        let (pool, id) = (self.header_pool()?, self.id());
        if pool.erase_start(id).await?.is_some() {
            return Ok(());
        }
        let start = format!("{id} {}", pool.snapshot_sequence(id).await?);
        pool.set_image_metadata(id, Mark::ERASE_START_KEY, Some(&start)).await
    }
}

impl Pool {
    /// Returns the snapshot sequence at the beginning of an image's unfinished erase, if that was recorded. It is 0 in a copy, a
    /// mirror or a migration's new image, whose snapshots have other IDs.
    async fn erase_start(&self, image_id: &str) -> Result<Option<u64>> {
        let found = self.image_header(image_id, &[Mark::Erase.key(), Mark::ERASE_START_KEY]).await?.metadata;
        let start = found.get(Mark::ERASE_START_KEY).filter(|_| found.contains_key(Mark::Erase.key()));
        let sequence = |text: &str| text.strip_prefix(image_id)?.strip_prefix(' ')?.parse().ok();
        Ok(start.map(|text| sequence(text).unwrap_or(0)))
    }

    /// Returns the snapshots that may have been taken during an image's unfinished erase.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn half_erased_snapshots(&self, image_id: &str) -> Result<Vec<SnapshotEntry>> {
        let Some(start) = self.erase_start(image_id).await? else { return Ok(Vec::new()) };
        let mut entries = self.snapshot_entries(image_id).await?;
        entries.retain(|entry| entry.id > start);
        Ok(entries)
    }

    /// Checks that the mark of an erase may go. A mirror snapshot stores the mark, and the clones of a removed one have it.
    ///
    /// # Errors
    /// [`Error::HalfErased`]; ENOENT for a missing image.
    pub async fn require_no_half_erased_snapshots(&self, image_id: &str) -> Result<()> {
        let mut entries = self.half_erased_snapshots(image_id).await?;
        entries.retain(|entry| !matches!(entry.kind, SnapshotKind::Mirror | SnapshotKind::Trashed));
        match entries.is_empty() {
            true => Ok(()),
            false => Err(Error::HalfErased(entries.into_iter().map(|entry| entry.name).collect())),
        }
    }
}
