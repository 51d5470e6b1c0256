//! Deallocates a range so that it stays zero, whatever librbd's object map says.
//!
//! librbd reports success without asking an OSD for each object that its map calls absent. The map can be wrong in two ways:
//! * The map of a fenced owner lacks the objects that the next owner has created. So each deallocation also
//!   [checks the fence](StoredImage::check_fence), at the same time.
//! * An *unlisted* object exists although the map denies it, as after an interrupted `rbd snap rollback`. Its old data would
//!   replace the zeroes with the next write to the object. So after a deallocation, the OSDs are asked once about each object
//!   that is not known to be listed. One that exists gets a short write of zeroes, which lists it, and a second deallocation.
//!
//! For a listed object, the steps after the first deallocation change nothing, so they are harmless after an abort, while
//! the range stays locked. Like any write, they uncover the rest of an unlisted object.
//!
//! An image with mirror snapshots needs [other steps](crate::mirrored), which begin with queries. The first deallocation
//! after a change of the header therefore waits until that has been read. To the shard, such a delay looks like a slow OSD.
//! A snapshot waits for all steps, so that an aborted deallocation cannot land after it.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use bytes::BytesMut;
use lusd_ceph::{Errno, Error, Image, Layout};
use lusd_completion::{CompletionQueue, Mapped, Op, OpBuffers};

use crate::listed_objects::ListedObjects;
use crate::mirrored::MirroredRange;
use crate::object_parts::{Part, parts};
use crate::stored_image::{Description, StoredImage};

/// The length of the write that makes librbd list an object. It never grows the object, so a full pool accepts it.
const LISTING_WRITE_BYTES: u64 = 1;

/// The objects about which the OSDs and the object map agree. They do so for as long as this daemon holds the lock.
struct Verified {
    image_size: u64,
    objects: ListedObjects,
}

/// Deallocates the ranges of one image.
pub(crate) struct Deallocator {
    stored: Arc<StoredImage>,
    /// `None` until the image may have unlisted objects.
    verified: ArcSwapOption<Verified>,
}

/// One range that is being deallocated or queried.
pub(crate) struct Deallocation {
    owner: Arc<Deallocator>,
    image: Image,
    offset: u64,
    len: u64,
    /// The objects that may have been unlisted before librbd got the range. A write can list one at any time afterwards.
    suspects: Vec<Part>,
}

impl Deallocator {
    pub(crate) fn new(stored: Arc<StoredImage>) -> Arc<Self> {
        Arc::new(Self { stored, verified: ArcSwapOption::empty() })
    }

    /// Prepares the work on a range. `listed` has objects that the object map is known to list.
    pub(crate) fn prepare(
        self: &Arc<Self>,
        image: &Image,
        (offset, len): (u64, u64),
        listed: Option<&ListedObjects>,
    ) -> Deallocation {
        let (layout, verified) = (image.layout(), self.verified.load());
        // The table of listed objects ignores striping.
        let known = [listed.filter(|_| layout.stripe_count == 1), verified.as_ref().map(|it| &it.objects)];
        let is_suspect = |part: &Part| !known.iter().flatten().any(|table| table.contains(part.object));
        let suspects = parts(layout, offset, len).filter(is_suspect).collect();
        Deallocation { owner: self.clone(), image: image.clone(), offset, len, suspects }
    }
}

impl Deallocation {
    /// Submits the deallocation, which completes on `queue`. `observer` is told before that whether it has succeeded. Call
    /// it inside a tokio runtime.
    pub(crate) fn submit(
        self,
        queue: &Arc<CompletionQueue>,
        token: u64,
        observer: Option<impl FnOnce(bool) + Send + 'static>,
    ) -> Result<(), Errno> {
        let is_ordinary = self.owner.stored.is_known_unmirrored(self.image.header_changes());
        let zeroed = is_ordinary.then(|| self.start()).transpose()?;
        let preparation = self.image.prepare_write();
        let op = Op::new(queue, token, None, OpBuffers::None, 0);
        tokio::spawn(async move {
            let result = self.run(zeroed).await;
            drop(preparation);
            if let Some(observer) = observer {
                observer(result.is_ok());
            }
            end(op, result);
        });
        Ok(())
    }

    /// Queries the extents that need a deallocation, and completes on `queue` with them as [`Mapped`].
    pub(crate) fn query(self, queue: &Arc<CompletionQueue>, token: u64) {
        let fence = self.owner.stored.check_fence();
        let mut op = Op::new(queue, token, None, OpBuffers::None, 0);
        tokio::spawn(async move {
            let (mut extents, fence, existing) = tokio::join!(
                self.image.extents_or_all(self.offset, self.len),
                fence,
                self.existing_suspects()
            );
            let layout = self.image.layout();
            // The range of a striped object spans its whole object set.
            let set_bytes = layout.object_size * layout.stripe_count;
            let result = fence.and(existing).map(|existing| {
                extents.extend(existing.iter().map(|part| (part.offset / set_bytes * set_bytes, set_bytes)));
                op.set_buffers(OpBuffers::Read(BytesMut::from(Mapped::write(extents))));
            });
            end(op, result);
        });
    }

    /// Submits an ordinary deallocation, and a check of the fence.
    fn start(&self) -> Result<impl Future<Output = Result<(), Errno>> + use<>, Errno> {
        let (zeroed, fence) =
            (self.image.zero(self.offset, self.len, false)?, self.owner.stored.check_fence());
        Ok(async {
            // Neither result may end the operation early, since librbd could still change the range.
            let (zeroed, fence) = tokio::join!(zeroed, fence);
            zeroed.and(fence)
        })
    }

    /// Completes the deallocation. `started` is the result of [`Self::start`], if that has been called.
    async fn run(&self, started: Option<impl Future<Output = Result<(), Errno>>>) -> Result<(), Errno> {
        let mirrored = MirroredRange {
            image: &self.image,
            stored: &self.owner.stored,
            offset: self.offset,
            len: self.len,
        };
        if let Some(zeroed) = started {
            zeroed.await?;
        } else if let Some(description) = self.describe().await?.filter(|it| it.is_mirrored) {
            return mirrored.deallocate(&description).await;
        } else {
            self.start()?.await?;
        }
        self.zero_unlisted().await?;
        // The first mirror snapshot may have come before the deallocation.
        if self.describe().await?.is_some_and(|it| it.is_mirrored) {
            mirrored.deallocate_all_objects().await?;
        }
        Ok(())
    }

    /// Returns a description that knows every snapshot which has affected a completed write.
    async fn describe(&self) -> Result<Option<Arc<Description>>, Errno> {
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

    /// Zeroes the range in the objects that librbd may have skipped although they exist.
    async fn zero_unlisted(&self) -> Result<(), Errno> {
        let existing = self.existing_suspects().await?;
        if existing.is_empty() {
            return Ok(());
        }
        let list = |part: &Part| self.image.zero(part.offset, LISTING_WRITE_BYTES, true);
        let mut result = Ok(());
        for write in Vec::from_iter(existing.iter().map(list)) {
            result = result.and(async { write?.await }.await);
        }
        result?;
        self.image.zero(self.offset, self.len, false)?.await?;
        if let Some(verified) = &*self.owner.verified.load() {
            existing.iter().for_each(|part| verified.objects.insert(part.object));
        }
        Ok(())
    }

    /// Returns the suspects that reach into the range, and records those that do not exist as verified.
    async fn existing_suspects(&self) -> Result<Vec<Part>, Errno> {
        let mut existing = Vec::new();
        if self.suspects.is_empty() {
            return Ok(existing);
        }
        let Some(description) = self.describe().await?.filter(|it| it.may_have_unlisted) else {
            return Ok(existing);
        };
        let verified = self.verified(description.objects.end);
        for (part, size) in description.sizes_of(&self.suspects).await? {
            match size {
                None => verified.objects.insert(part.object),
                Some(size) if size > part.offset_in_object(self.image.layout()) => existing.push(part),
                Some(_) => {}
            }
        }
        Ok(existing)
    }

    /// Returns the table of verified objects. An image that has grown gets a new one.
    fn verified(&self, image_size: u64) -> Arc<Verified> {
        self.owner.verified.load_full().filter(|it| it.image_size >= image_size).unwrap_or_else(|| {
            let Layout { object_size, stripe_count, .. } = self.image.layout();
            let objects =
                ListedObjects::new(image_size.next_multiple_of(object_size * stripe_count), object_size);
            let verified = Arc::new(Verified { image_size, objects });
            self.owner.verified.store(Some(verified.clone()));
            verified
        })
    }
}

fn end(op: Box<Op>, result: Result<(), Errno>) {
    op.end(result.map_or_else(|errno| -(errno.raw() as isize), |()| 0));
}
