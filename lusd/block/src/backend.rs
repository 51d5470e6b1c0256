//! Back ends store the blocks of a logical unit. `rbd:` is in the crate `lusd-rbd`; `ram:` and `null:` are here, for tests and benchmarks.

pub(crate) mod context;
pub mod errno;
pub mod null;
pub mod ram;

use std::any::Any;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lusd_completion::{Errno, Mapped};
use smallvec::SmallVec;

use crate::backend::context::ShardContext;

/// A primitive backend operation. Offsets and lengths are in bytes, block-aligned and within the capacity.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the variants say what their fields are")]
pub enum Primitive {
    /// Read `len` bytes.
    Read { offset: u64, len: usize },
    /// Write all of `data`.
    Write { offset: u64, data: Bytes },
    /// Make all earlier writes durable.
    Flush,
    /// Zero `len` bytes, and deallocate them if `may_unmap` is set.
    WriteZeroes { offset: u64, len: u64, may_unmap: bool },
    /// Query the allocated extents of a range; the result is encoded as [`Mapped`]. The query only serves to skip
    /// discards of unallocated space, so a backend on which those cost nothing reports the whole range as allocated.
    Mapped { offset: u64, len: u64 },
    /// Query whether a range is certainly unallocated. The result is the range, encoded as [`Mapped`], or else empty.
    Hole { offset: u64, len: u64 },
    /// Repeat `pattern` over `len` bytes, a multiple of its length.
    WriteSame { offset: u64, len: u64, pattern: Bytes },
}

/// The reason why a backend operation failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackendError {
    /// The RADOS client is fenced or the exclusive lock is gone. This daemon no longer owns the LU and must not send
    /// the command's SCSI status.
    Lost,
    /// The outcome is unknown (ETIMEDOUT). Must never be reported as a failure.
    Unknown,
    /// The pool is full or over its quota.
    NoSpace,
    /// A transient error. The initiator retries the whole command, including any part that was already done.
    Busy,
    /// The range extends past the current end of the image.
    OutOfRange,
    /// The image is gone, or this daemon's RADOS client is not permitted to access it.
    Refused,
    /// Any other RADOS error. Reported as a medium error.
    Medium,
}

impl BackendError {
    /// Returns the error class of `errno`, according to the table in the `errno` module.
    pub fn from_errno(errno: Errno) -> Self {
        errno::classify(errno)
    }
}

impl Primitive {
    /// Returns the length of a read, or 0 for any other operation.
    pub fn read_len(&self) -> usize {
        if let Self::Read { len, .. } = self { *len } else { 0 }
    }

    /// Returns the offset and length of the range that the operation modifies, if any.
    pub(crate) fn modified_range(&self) -> Option<(u64, u64)> {
        match self {
            Self::Read { .. } | Self::Mapped { .. } | Self::Hole { .. } | Self::Flush => None,
            Self::Write { offset, data } => Some((*offset, data.len() as u64)),
            Self::WriteZeroes { offset, len, .. } | Self::WriteSame { offset, len, .. } => {
                Some((*offset, *len))
            }
        }
    }
}

/// The result of submitting an operation to a backend.
pub enum Submitted {
    /// The operation completed synchronously. For a read, contains the data.
    Done(Result<Bytes, BackendError>),
    /// The operation will complete later, on the calling shard and with the caller's token.
    Pending,
}

/// A back end call that may take long. The future does not borrow the back end, so the daemon can stop serving the LU
/// while the call is pending.
pub type BackendFuture<T> = Pin<Box<dyn Future<Output = Result<T, Errno>> + Send>>;

/// A shared reference to an LU's back end. The trait object is boxed because `ArcSwap` needs a thin pointer.
pub type SharedBackend = Arc<Box<dyn Backend>>;

/// Wraps a back end in the shared pointer that [`Unit::serve`](crate::lu::Unit::serve) takes.
pub fn shared(backend: impl Backend) -> SharedBackend {
    Arc::new(Box::new(backend))
}

/// The limits of a request that a shard merges from adjacent commands, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeLimits {
    /// No merged request crosses a multiple of this.
    pub boundary: u64,
    /// The length of the longest merged read.
    pub read_max: u64,
    /// The length of the longest merged write.
    pub write_max: u64,
}

impl MergeLimits {
    pub(crate) fn bytes_max(self, is_write: bool) -> u64 {
        if is_write { self.write_max } else { self.read_max }.min(self.boundary)
    }
}

/// The data of a merged write, in the order of the offsets.
pub type WriteParts = SmallVec<[Bytes; 2]>;

/// The result of [`Backend::prepare_write`].
pub type Preparation = Box<dyn Send>;

/// Stores the blocks of one logical unit. All shards (I/O threads) call it concurrently, each after passing the LU's
/// gate (its ownership check).
pub trait Backend: Any + Send + Sync {
    /// Starts `op` without blocking. [`Submitted::Pending`] promises exactly one completion under `token` on `shard`, which is the
    /// calling shard.
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted;

    /// The limits within which adjacent commands should be one request now, or `None` if they should not.
    fn merge_limits(&self) -> Option<MergeLimits> {
        None
    }

    /// Like [`submit`](Self::submit), for adjacent writes that begin at `offset`.
    fn submit_merged_write(
        &self,
        shard: &ShardContext,
        offset: u64,
        parts: WriteParts,
        token: u64,
    ) -> Submitted {
        self.submit(shard, Primitive::Write { offset, data: parts.concat().into() }, token)
    }

    /// Whether reads allocate a buffer. If so, the task layer reserves buffer space before it submits a read.
    fn read_needs_buffer(&self) -> bool {
        true
    }

    /// Whether changes can fail with [`BackendError::NoSpace`]. If so, the data of a write is kept for another attempt.
    fn can_fill(&self) -> bool {
        false
    }

    /// Returns how long the back end has been full, if it is. A write is then refused before any of it is stored.
    fn full_for(&self) -> Option<Duration> {
        None
    }

    /// Announces a change that is submitted later. Snapshots that begin later wait until the result is dropped.
    fn prepare_write(&self) -> Option<Preparation> {
        None
    }

    /// Announces that a stalled shard may be about to submit or to prepare a change. Snapshots that begin later wait
    /// until the result is dropped, and then for the changes that have been prepared meanwhile.
    fn announce_stall(&self) -> Option<Preparation> {
        None
    }

    /// Succeeds only if this daemon had not been fenced at the time of the call. Volatile back ends have no fence.
    fn check_fence(&self) -> BackendFuture<()> {
        Box::pin(ready(Ok(())))
    }

    /// Whether the back end itself delays operations now. A slow one is then no sign of a hang.
    fn delays_operations(&self) -> bool {
        false
    }

    /// The allocated extents of a byte range as (offset, length), in ascending order, for GET LBA STATUS.
    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>>;

    /// Durably sets or removes the marker of an erase in progress. Volatile back ends store nothing.
    fn set_erase_marker(&self, _marker: Option<&'static str>) -> BackendFuture<()> {
        Box::pin(ready(Ok(())))
    }

    /// Returns a new back end of `capacity` bytes that takes over the data of `self`, or `None` if `self` can stay in
    /// use after the resize. The caller must have quiesced all I/O.
    fn resize(&self, _capacity: u64) -> Option<Box<dyn Backend>> {
        None
    }
}

/// Builds a result for [`Primitive::Mapped`] that reports the whole range as allocated.
pub fn fully_mapped(offset: u64, len: u64) -> Bytes {
    Mapped::write([(offset, len)])
}
