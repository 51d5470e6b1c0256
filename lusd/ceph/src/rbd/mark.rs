//! The image metadata that marks an unfinished change of all of an image's data.
//!
//! librbd gives an image's current metadata to its clones and copies, even if their data is from an earlier snapshot. So each
//! mark has a second key, which names the image on which it was set. The mark's own value cannot do that, because earlier
//! releases interpret all of it. They set only the mark, so the second key can be missing or out of date.
//!
//! A snapshot does not keep the mark, and `rbd` can take one while no owner refuses that. Owner notes therefore record which
//! snapshots have half erased data.

use crate::{Image, OwnerNote, Pool, Result};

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
}

impl Image {
    /// Sets a mark, or removes it if `value` is `None`.
    ///
    /// # Errors
    /// Any librbd error.
    pub async fn set_mark(&self, mark: Mark, value: Option<&str>) -> Result<()> {
        let (pool, id) = (self.header_pool()?, self.id());
        let since = if mark == Mark::Erase { pool.erasing_since(id).await? } else { None };
        if value.is_some() {
            self.set_metadata(mark.image_key(), Some(id)).await?;
        } else if since.is_some() {
            let ids = Vec::from_iter(pool.half_erased_snapshots(id).await?.iter().map(u64::to_string));
            if !ids.is_empty() {
                pool.set_owner_note(id, OwnerNote::HalfErased, &ids.join(" ")).await?;
            }
        }
        self.set_metadata(mark.key(), value).await?;
        if mark == Mark::Erase && value.is_some() && since.is_none() {
            // A snapshot that the owner has already allowed precedes the erase.
            if let Some(end) = self.end_of_hold() {
                end.await;
            }
            let sequence = pool.snapshot_sequence(id).await?;
            pool.set_owner_note(id, OwnerNote::ErasingSince, &sequence.to_string()).await?;
        }
        if let (None, Some(since)) = (value, since) {
            // The note means nothing without the mark.
            drop(pool.remove_owner_note(id, OwnerNote::ErasingSince, &since.to_string()).await);
        }
        if value.is_none() {
            // The change is complete even if this fails, because the key means nothing without the mark.
            drop(self.set_metadata(mark.image_key(), None).await);
        }
        Ok(())
    }
}

impl Pool {
    /// Returns the snapshot sequence at the beginning of an image's unfinished erase, if that is known.
    async fn erasing_since(&self, image_id: &str) -> Result<Option<u64>> {
        let keys = [Mark::Erase.key()];
        let (header, notes) =
            tokio::try_join!(self.image_header(image_id, &keys), self.owner_notes(image_id))?;
        let since = notes.get(OwnerNote::ErasingSince).and_then(|text| text.parse().ok());
        Ok(since.filter(|_| header.metadata.contains_key(keys[0])))
    }

    /// Returns the IDs of an image's snapshots that were taken during an erase.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn half_erased_snapshots(&self, image_id: &str) -> Result<Vec<u64>> {
        // The end of an erase lists its snapshots before it removes the mark, so the list must be read last.
        let (since, notes) = (self.erasing_since(image_id).await?, self.owner_notes(image_id).await?);
        let listed = notes.get(OwnerNote::HalfErased).unwrap_or_default();
        if since.is_none() && listed.is_empty() {
            return Ok(Vec::new());
        }
        let is_listed = |id: u64| listed.split(' ').any(|word| word.parse() == Ok(id));
        let ids = self.snapshot_entries(image_id).await?.into_iter().map(|entry| entry.id);
        Ok(ids.filter(|id| since.is_some_and(|since| *id > since) || is_listed(*id)).collect())
    }
}
