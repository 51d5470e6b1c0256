//! Copies an object of a clone with snapshots up from the parent before its first change.
//!
//! librbd sends the parent's data and the change as two requests at once (`CopyupRequest::copyup`). If a full pool refuses
//! only the first, the object exists without the parent's data. Refusing new writes does not prevent that, because a write
//! can wait in librbd's throttle while the pool fills and empties. So each missing object is created first, by a request
//! of its own. Without snapshots librbd sends one request, and needs no help.

use std::sync::Arc;

use lusd_ceph::{Errno, Error};

use crate::ceph::Librbd;
use crate::listed_objects::GrowingTable;
use crate::object_parts::{Part, parts};
use crate::stored_image::StoredImage;

/// The copy-ups of one image.
pub(crate) struct CopyUps<L: Librbd> {
    stored: Arc<StoredImage<L::Osds>>,
    /// Whether the image had a parent when it was opened.
    pub(crate) is_clone: bool,
    /// The objects that need no copy-up. librbd never removes an object that hides a parent's data.
    done: GrowingTable,
}

impl<L: Librbd> CopyUps<L> {
    pub(crate) fn new(stored: Arc<StoredImage<L::Osds>>, is_clone: bool) -> Arc<Self> {
        Arc::new(Self { stored, is_clone, done: GrowingTable::default() })
    }

    /// Whether a change of the range must wait for [`Self::run`].
    #[inline]
    pub(crate) fn is_needed(&self, image: &L, offset: u64, len: u64) -> bool {
        self.is_clone
            && (image.is_taking_snapshot()
                || !self.stored.is_known_to_copy_up_atomically(image.header_changes()))
            && self.remaining(image, offset, len).next().is_some()
    }

    fn remaining(&self, image: &L, offset: u64, len: u64) -> impl Iterator<Item = Part> {
        parts(image.layout(), offset, len).filter(|part| !self.done.contains(part.object))
    }

    /// Creates the missing objects of a range. The image's contents stay the same.
    pub(crate) async fn run(&self, image: &L, offset: u64, len: u64) -> Result<(), Errno> {
        let is_taking_snapshot = image.is_taking_snapshot();
        let description = match self.stored.describe(image.header_changes()).await {
            // A header in an unknown encoding must not make the disk refuse every write.
            Err(Error::Malformed { .. }) => return Ok(()),
            described => described.map_err(|error| error.errno())?,
        };
        if !description.header.has_parent || !(description.header.has_snapshots || is_taking_snapshot) {
            return Ok(());
        }
        let sizes = description.sizes_of(&Vec::from_iter(self.remaining(image, offset, len))).await?;
        let missing = Vec::from_iter(sizes.iter().filter(|(_, size)| size.is_none()).map(|(part, _)| *part));
        if !missing.is_empty() {
            image.copy_up(missing).await?;
        }
        self.done.insert(image.layout(), description.header.size, sizes.iter().map(|(part, _)| part.object));
        Ok(())
    }
}
