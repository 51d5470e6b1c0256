//! Deallocates a range so that it stays zero, whatever librbd's object map says.
//!
//! librbd reports success without asking an OSD for each object that its map calls absent. The map can be wrong in two ways:
//! * The map of a fenced owner lacks the objects that the next owner has created. So each deallocation also
//!   [checks the fence](StoredImage::check_fence), at the same time.
//! * An *unlisted* object exists although the map denies it, as after an interrupted `rbd snap rollback`. Its old data would
//!   replace the zeroes with the next write to the object. So after a deallocation, the OSDs are asked once about each object
//!   that is not known to be listed. One that exists gets one block of zeroes, which lists it, and a second deallocation.
//!
//! For a listed object, the steps after the first deallocation change nothing, so they are harmless after an abort, while
//! the range stays locked. Like any write, they uncover the rest of an unlisted object.
//!
//! An image with mirror snapshots needs [other steps](crate::mirrored), which begin with queries. The first deallocation
//! after a change of the header therefore waits until that has been read. To the shard, such a delay looks like a slow OSD.
//! A snapshot waits for all steps, so that an aborted deallocation cannot land after it.
//!
//! A full pool needs [other steps](crate::full_pool) too. Every step changes whole blocks, because an overlapping write can
//! land between any two.

use std::sync::Arc;

use lusd_ceph::{Errno, Error};
use tokio::sync::Mutex;

use crate::ceph::Librbd;
use crate::copy_up::{Access, CopyUps, Reservation};
use crate::full_pool;
use crate::listed_objects::{GrowingTable, ListedObjects};
use crate::mirrored::MirroredRange;
use crate::object_parts::{Part, parts};
use crate::space::{Room, is_no_space};
use crate::stored_image::{Description, StoredImage};

/// Deallocates the ranges of one image.
pub(crate) struct Deallocator<L: Librbd> {
    stored: Arc<StoredImage<L::Osds>>,
    block_size: u64,
    /// Held by a deallocation in a full pool. Another one could shorten an object between its read and its truncation.
    in_full_pool: Mutex<()>,
    /// The objects about which the OSDs and the object map agree. They do so for as long as this daemon holds the lock.
    verified: GrowingTable,
    copy_ups: Arc<CopyUps<L>>,
}

/// One range that is being deallocated or queried.
pub(crate) struct Deallocation<L: Librbd> {
    owner: Arc<Deallocator<L>>,
    image: L,
    offset: u64,
    len: u64,
    /// The objects that may have been unlisted before librbd got the range. A write can list one at any time afterwards.
    unverified: Vec<Part>,
}

impl<L: Librbd> Deallocator<L> {
    pub(crate) fn new(
        stored: Arc<StoredImage<L::Osds>>,
        copy_ups: Arc<CopyUps<L>>,
        block_size: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            stored,
            block_size,
            in_full_pool: Mutex::default(),
            verified: GrowingTable::default(),
            copy_ups,
        })
    }

    /// Prepares the work on a range. `listed` has objects that the object map is known to list.
    pub(crate) fn prepare(
        self: &Arc<Self>,
        image: &L,
        (offset, len): (u64, u64),
        listed: Option<&ListedObjects>,
    ) -> Deallocation<L> {
        let layout = image.layout();
        // The table of listed objects ignores striping.
        let listed = listed.filter(|_| layout.stripe_count == 1);
        let is_unverified = |part: &Part| {
            !listed.is_some_and(|it| it.contains(part.object)) && !self.verified.contains(part.object)
        };
        let unverified = parts(layout, offset, len).filter(is_unverified).collect();
        Deallocation { owner: self.clone(), image: image.clone(), offset, len, unverified }
    }
}

impl<L: Librbd> Deallocation<L> {
    /// Starts the deallocation. The returned future performs the remaining steps, and must run to its end.
    pub(crate) fn submit(self) -> impl Future<Output = Result<(), Errno>> + Send {
        let has_room = self.image.room() == Room::Available;
        let is_ordinary = has_room && self.owner.stored.is_known_unmirrored(self.image.header_changes());
        let preparation = self.image.prepare_write();
        let reserve =
            || self.owner.copy_ups.try_prepare(&self.image, Access::Deallocation, self.range()).ok();
        let zeroed = is_ordinary.then(reserve).flatten().map(|reservation| self.start(reservation));
        async move {
            let mut result = if has_room { self.run(zeroed).await } else { Err(Errno::ENOSPC) };
            if result.is_err_and(is_no_space) {
                result = self.run_in_full_pool().await;
            }
            drop(preparation);
            result
        }
    }

    /// Queries the extents that need a deallocation.
    pub(crate) async fn query(self) -> Result<Vec<(u64, u64)>, Errno> {
        let (mut extents, fence, existing) = tokio::join!(
            self.image.extents_or_all(self.offset, self.len),
            self.owner.stored.check_fence(),
            self.existing_unverified()
        );
        let layout = self.image.layout();
        // The range of a striped object spans its whole object set.
        let set_bytes = layout.object_size * layout.stripe_count;
        extents
            .extend(fence.and(existing)?.iter().map(|part| (part.offset / set_bytes * set_bytes, set_bytes)));
        Ok(extents)
    }

    fn range(&self) -> (u64, u64) {
        (self.offset, self.len)
    }

    /// Submits an ordinary deallocation, and a check of the fence.
    fn start(
        &self,
        reservation: Option<Reservation<L>>,
    ) -> impl Future<Output = Result<(), Errno>> + Send + use<L> {
        let (zeroed, fence) =
            (self.image.zero(self.offset, self.len, false), self.owner.stored.check_fence());
        async {
            // Neither result may end the operation early, since librbd could still change the range.
            let (zeroed, fence) = tokio::join!(zeroed, fence);
            drop(reservation);
            zeroed.and(fence)
        }
    }

    /// Completes the deallocation. `started` is the result of [`Self::start`], if that has been called.
    async fn run(&self, started: Option<impl Future<Output = Result<(), Errno>>>) -> Result<(), Errno> {
        if let Some(zeroed) = started {
            zeroed.await?;
        } else if let Some(description) = self.describe().await?.filter(|it| it.header.is_mirrored) {
            // Unlike a deallocation, a marker creates its object although the copy-up was refused.
            let _reservation = self.reserve(Access::Write).await?;
            return self.mirrored().deallocate(&description).await;
        } else {
            self.start(self.reserve(Access::Deallocation).await?).await?;
        }
        if !self.list_unverified().await?.is_empty() {
            self.image.zero(self.offset, self.len, false).await?;
        }
        self.repair_if_mirrored().await
    }

    /// Prepares the copy-ups. The pool may fill up meanwhile.
    async fn reserve(&self, access: Access) -> Result<Option<Reservation<L>>, Errno> {
        let reservation = self.owner.copy_ups.prepare(&self.image, access, self.range()).await?;
        if self.image.room() == Room::Available { Ok(reservation) } else { Err(Errno::ENOSPC) }
    }

    /// Deallocates the range if that takes no space. With a snapshot the OSD would clone each object, and with a parent
    /// librbd would create it.
    async fn run_in_full_pool(&self) -> Result<(), Errno> {
        let _turn = self.owner.in_full_pool.lock().await;
        let owns_its_data =
            self.describe().await?.is_some_and(|it| !it.header.has_snapshots && !it.header.has_parent);
        if !owns_its_data || self.image.room() == Room::JournalStopped {
            return Err(Errno::ENOSPC);
        }
        let deallocate = || full_pool::deallocate(&self.image, self.offset..self.offset + self.len);
        deallocate().await?;
        let written = self.list_unverified().await?;
        if !written.is_empty() {
            self.image.zero_all(written, false).await?;
            deallocate().await?;
        }
        self.owner.stored.check_fence().await?;
        self.repair_if_mirrored().await
    }

    /// The first mirror snapshot may have come before the deallocation.
    async fn repair_if_mirrored(&self) -> Result<(), Errno> {
        if self.describe().await?.is_some_and(|it| it.header.is_mirrored) {
            self.mirrored().deallocate_all_objects().await?;
        }
        Ok(())
    }

    fn mirrored(&self) -> MirroredRange<'_, L> {
        let Deallocator { stored, block_size, .. } = &*self.owner;
        MirroredRange {
            image: &self.image,
            stored,
            block_size: *block_size,
            offset: self.offset,
            len: self.len,
        }
    }

    /// Returns a description that knows every snapshot which has affected a completed write.
    async fn describe(&self) -> Result<Option<Arc<Description<L::Osds>>>, Errno> {
        let stored = &self.owner.stored;
        // librbd resumes writes before it announces the new snapshot.
        let described = if self.image.is_taking_snapshot() {
            stored.describe_again(self.image.header_changes()).await
        } else {
            stored.describe(self.image.header_changes()).await
        };
        match described {
            // A header in an unknown encoding must not make the disk refuse every deallocation.
            Err(Error::Malformed { .. }) => Ok(None),
            described => described.map(Some).map_err(|error| error.errno()),
        }
    }

    /// Makes librbd list the objects that it may have skipped although they exist. Returns the blocks that were
    /// written for that. If there are any, the range has to be deallocated again.
    async fn list_unverified(&self) -> Result<Vec<(u64, u64)>, Errno> {
        let existing = self.existing_unverified().await?;
        let blocks = Vec::from_iter(existing.iter().map(|part| (part.offset, self.owner.block_size)));
        self.image.zero_all(blocks.clone(), true).await?;
        if !existing.is_empty() {
            // The query has sized the table.
            self.owner.verified.insert(self.image.layout(), 0, existing.iter().map(|part| part.object));
        }
        Ok(blocks)
    }

    /// Returns the unverified objects that reach into the range, and records those that do not exist as verified.
    async fn existing_unverified(&self) -> Result<Vec<Part>, Errno> {
        let mut existing = Vec::new();
        if self.unverified.is_empty() {
            return Ok(existing);
        }
        let Some(description) = self.describe().await?.filter(|it| it.header.may_have_unlisted) else {
            return Ok(existing);
        };
        let mut missing = Vec::new();
        for (part, size) in description.sizes_of(&self.unverified).await? {
            match size {
                None => missing.push(part.object),
                Some(size) if size > part.offset_in_object(self.image.layout()) => existing.push(part),
                Some(_) => {}
            }
        }
        self.owner.verified.insert(self.image.layout(), description.header.size, missing.into_iter());
        Ok(existing)
    }
}
