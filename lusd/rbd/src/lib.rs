//! The `rbd:` back end: stores a logical unit's blocks in an RBD image, through librbd. Reads go
//! directly to the OSDs where [`native`] allows it.
#![forbid(unsafe_code)]

mod data_objects;
mod deallocation;
mod holes;
mod listed_objects;
mod mirrored;
pub mod native;
mod object_ends;
mod object_parts;
mod read;
pub mod settings;
mod stored_image;
mod write_tracker;

use std::sync::Arc;

use bytes::Bytes;
use lusd_block::backend::{
    Backend, BackendError, BackendFuture, Preparation, Primitive, Submitted, fully_mapped,
};
use lusd_block::erase;
use lusd_block::shard::ShardContext;
use lusd_ceph::{Errno, Image, Pool, Token};
use lusd_scsi::Operation;
use smallvec::{SmallVec, smallvec};

use self::deallocation::{Deallocation, Deallocator};
use self::native::{NativeClient, NativeReads};
use self::stored_image::StoredImage;

/// An RBD image that is open read-write, with its exclusive lock held.
pub struct RbdBackend {
    image: Image,
    /// The image's native reads. `None` if its RADOS client has none.
    native: Option<NativeReads>,
    stored: Arc<StoredImage>,
    deallocator: Arc<Deallocator>,
}

impl RbdBackend {
    /// Serves `image`, which is in `pool`. The caller must hold the exclusive lock, and must have fenced the previous
    /// owner.
    pub fn new(image: Image, pool: Pool, native: Option<NativeClient>) -> Self {
        let stored = StoredImage::new(pool.clone(), image.id().to_owned());
        let native = native.map(|client| NativeReads::new(client, pool, image.clone(), stored.clone()));
        Self { image, native, deallocator: Deallocator::new(stored.clone()), stored }
    }

    fn deallocation(&self, offset: u64, len: u64) -> Deallocation {
        let listed = self.native.as_ref().and_then(NativeReads::listed);
        self.deallocator.prepare(&self.image, (offset, len), listed.as_deref())
    }
}

impl Backend for RbdBackend {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        if self.native.as_ref().is_some_and(|native| native.submit(shard, &op, token)) {
            return Submitted::Pending;
        }
        let observer = self.native.as_ref().and_then(|native| native.track(&op));
        let tracked = |observer: Option<_>| observer.map_or(token.into(), |it| Token::observed(token, it));
        let (image, queue) = (&self.image, &shard.queue);
        let result = match op {
            Primitive::Read { offset, len } => {
                read::submit(image, &self.stored, queue, token, (offset, len), ())
            }
            Primitive::Write { offset, data } => {
                let buffers: SmallVec<[Bytes; 2]> = smallvec![data];
                image.write(queue, tracked(observer), offset, buffers)
            }
            Primitive::Flush => image.flush(queue, token),
            Primitive::Mapped { offset, len } if image.rate_limit().is_some() => {
                self.deallocation(offset, len).query(queue, token);
                Ok(())
            }
            Primitive::Mapped { offset, len } => return Submitted::Done(Ok(fully_mapped(offset, len))),
            Primitive::Hole { offset, len } => {
                let listed = self.native.as_ref().and_then(NativeReads::listed);
                if listed.is_some_and(|listed| listed.contains_any(offset, len)) {
                    return Submitted::Done(Ok(Bytes::new()));
                }
                holes::query(&self.stored, queue, token, (offset, len), image.header_changes());
                Ok(())
            }
            Primitive::WriteZeroes { offset, len, may_unmap: true } => {
                return submitted(self.deallocation(offset, len).submit(queue, token, observer));
            }
            Primitive::WriteZeroes { offset, len, may_unmap: false } => {
                image.write_zeroes(queue, tracked(observer), offset, len, true)
            }
            Primitive::WriteSame { offset, len, pattern } => {
                image.write_same(queue, tracked(observer), offset, len, pattern)
            }
        };
        submitted(result.map_err(|refused| refused.errno))
    }

    fn prepare_write(&self) -> Option<Preparation> {
        Some(Box::new(self.image.prepare_write()))
    }

    fn announce_stall(&self) -> Option<Preparation> {
        Some(Box::new(self.image.announce_stall()))
    }

    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>> {
        let (image, fence) = (self.image.clone(), self.stored.check_fence());
        Box::pin(async move {
            let (extents, fence) = tokio::join!(image.extents(offset, len), fence);
            fence.and(extents.map_err(|error| error.errno()))
        })
    }

    fn set_metadata(&self, key: &'static str, value: Option<&'static str>) -> BackendFuture<()> {
        let image = self.image.clone();
        Box::pin(async move { image.set_metadata(key, value).await.map_err(|error| error.errno()) })
    }
}

#[inline]
fn submitted(result: Result<(), Errno>) -> Submitted {
    match result {
        Ok(()) => Submitted::Pending,
        Err(errno) => Submitted::Done(Err(BackendError::from_errno(errno))),
    }
}

/// The failure state that an interrupted SANITIZE or FORMAT UNIT has left on `image`, if any.
pub async fn interrupted_erase(image: &Image) -> Operation {
    erase::interrupted_erase(image.name(), image.metadata(erase::MARKER_KEY).await)
}
