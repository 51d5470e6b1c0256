//! The image metadata that marks an unfinished change of all of an image's data.
//!
//! librbd gives an image's current metadata to its clones and copies, even if their data is from an earlier snapshot. So each
//! mark has a second key, which names the image on which it was set. The mark's own value cannot do that, because earlier
//! releases interpret all of it. They set only the mark, so the second key can be missing or out of date.

use crate::{Image, Result};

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
        if value.is_some() {
            self.set_metadata(mark.image_key(), Some(self.id())).await?;
        }
        self.set_metadata(mark.key(), value).await?;
        if value.is_none() {
            // The change is complete even if this fails, because the key means nothing without the mark.
            drop(self.set_metadata(mark.image_key(), None).await);
        }
        Ok(())
    }
}
