//! The image metadata that marks an unfinished change of all of an image's data.
//!
//! librbd gives a clone its parent's current metadata when it creates or migrates the clone, although the parent's change
//! does not touch the clone's data. So each mark has a second key, which names the image on which it was set. The mark's own
//! value cannot do that, because earlier releases interpret all of it. A mark without the second key counts as the image's own.

use crate::{Image, Pool, Result};

/// A change that leaves a mix of old and new data if it is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// SANITIZE or FORMAT UNIT. The value is the kind of the erase.
    Erase,
    /// `lus lu snap rollback`. The value is the snapshot's name.
    Rollback,
}

impl Mark {
    /// The metadata key of the mark.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Erase => "lus_erasing",
            Self::Rollback => "lus_rollback",
        }
    }

    /// The metadata key with the ID of the image on which the mark was set.
    const fn image_key(self) -> &'static str {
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

impl Pool {
    /// Removes those marks of an image that were set on one of its ancestors. Any other mark stays, because a copy or a
    /// migration of a half changed image is also half changed. No daemon may serve the image.
    ///
    /// # Errors
    /// ENOENT for a missing image; any other RADOS error.
    pub async fn drop_inherited_marks(&self, image_id: &str) -> Result<()> {
        let marks = [Mark::Erase, Mark::Rollback];
        let chain = self.image_chain(image_id, &marks.map(Mark::image_key)).await?;
        for mark in marks {
            let marked = chain.header.metadata.get(mark.image_key());
            if chain.ancestors.iter().any(|ancestor| marked == Some(&ancestor.link.image_id)) {
                // In this order, a repeated command finishes the work of an interrupted one.
                self.set_image_metadata(image_id, mark.key(), None).await?;
                self.set_image_metadata(image_id, mark.image_key(), None).await?;
            }
        }
        Ok(())
    }
}
