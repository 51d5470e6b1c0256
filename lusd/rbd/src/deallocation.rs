//! Deallocates a range so that it stays zero, whatever librbd's object map says.
//!
//! librbd reports success without asking an OSD for each object that its map calls absent. The map can be wrong in two ways:
//! * The map of a fenced owner lacks the objects that the next owner has created. So each deallocation also
//!   [checks the fence](StoredImage::check_fence), at the same time.
//! * An *unlisted* object exists although the map denies it, as after an interrupted `rbd snap rollback`. Its old data would
//!   replace the zeroes with the next write to the object. So after a deallocation, the OSDs are asked once about each object
//!   that is not known to be listed. One that exists gets a short write of zeroes, which lists it, and a second deallocation.
//!
//! The first deallocation is submitted at once. For a listed object the later steps change nothing, so they are harmless
//! after an abort, while the range stays locked. Like any write, they uncover the rest of an unlisted object.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use bytes::BytesMut;
use lusd_ceph::{Errno, Error, Image, Layout};
use lusd_completion::{CompletionQueue, Mapped, Op, OpBuffers};
use tokio::task::JoinSet;

use crate::listed_objects::ListedObjects;
use crate::stored_image::StoredImage;

/// The most objects that one deallocation asks about at a time: those of the longest UNMAP, at the default object size.
const QUERIES_MAX: usize = 128;
/// The length of the write that makes librbd list an object. It never grows the object, so a full pool accepts it.
const LISTING_WRITE_BYTES: u64 = 1;

/// An object, and the offset in the image of its first byte within a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Part {
    object: u64,
    offset: u64,
}

impl Part {
    fn offset_in_object(self, layout: Layout) -> u64 {
        let Layout { object_size, stripe_unit, stripe_count } = layout;
        let stripe = self.offset % (object_size * stripe_count) / (stripe_unit * stripe_count);
        stripe * stripe_unit + self.offset % stripe_unit
    }
}

/// Returns the objects of a range.
fn parts(layout: Layout, offset: u64, len: u64) -> impl Iterator<Item = Part> {
    let Layout { object_size, stripe_unit, stripe_count } = layout;
    let (set_bytes, stripe_bytes) = (object_size * stripe_count, stripe_unit * stripe_count);
    let sets = offset / set_bytes..(offset + len).div_ceil(set_bytes);
    (sets.start * stripe_count..sets.end * stripe_count).filter_map(move |object| {
        let first_unit = object / stripe_count * set_bytes + object % stripe_count * stripe_unit;
        let units_before = (offset + 1).saturating_sub(first_unit + stripe_unit).div_ceil(stripe_bytes);
        let start = offset.max(first_unit + units_before * stripe_bytes);
        (units_before < object_size / stripe_unit && start < offset + len)
            .then_some(Part { object, offset: start })
    })
}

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
        let zeroed = self.image.zero(self.offset, self.len, false)?;
        let (fence, op) = (self.owner.stored.check_fence(), Op::new(queue, token, None, OpBuffers::None, 0));
        tokio::spawn(async move {
            // Neither result may end the operation early, since librbd could still change the range.
            let result = match tokio::join!(zeroed, fence) {
                (Ok(()), Ok(())) => self.zero_unlisted().await,
                (zeroed, fence) => zeroed.and(fence),
            };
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
        let description = match self.owner.stored.describe(self.image.header_changes()).await {
            Ok(description) if description.may_have_unlisted => description,
            // A header in an unknown encoding must not make the disk refuse every deallocation.
            Ok(_) | Err(Error::Malformed { .. }) => return Ok(existing),
            Err(error) => return Err(error.errno()),
        };
        let verified = self.verified(description.objects.end);
        for batch in self.suspects.chunks(QUERIES_MAX) {
            let query = |&part: &Part| {
                let size = description.clone().size_of(part.object);
                async move { (part, size.await) }
            };
            let mut queries = JoinSet::from_iter(batch.iter().map(query));
            while let Some(reply) = queries.join_next().await {
                let (part, size) = reply.map_err(|_| Errno::ECANCELED)?;
                match size.map_err(|error| error.errno())? {
                    None => verified.objects.insert(part.object),
                    Some(size) if size > part.offset_in_object(self.image.layout()) => existing.push(part),
                    Some(_) => {}
                }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_name_each_object_of_a_range_with_its_first_byte() {
        for (stripe_unit, stripe_count) in [(8, 1), (2, 1), (8, 3), (2, 3), (1, 2)] {
            let object_of =
                |byte: u64| byte / (8 * stripe_count) * stripe_count + byte / stripe_unit % stripe_count;
            for (offset, len) in (0..50 * 60).map(|n| (n % 50, 1 + n / 50)) {
                let mut expected = Vec::from_iter(
                    (offset..offset + len).map(|offset| Part { object: object_of(offset), offset }),
                );
                expected.sort_by_key(|part| part.object);
                expected.dedup_by_key(|part| part.object);
                let layout = Layout { object_size: 8, stripe_unit, stripe_count };
                assert_eq!(Vec::from_iter(parts(layout, offset, len)), expected, "{layout:?} {offset}+{len}");
            }
        }
    }
}
