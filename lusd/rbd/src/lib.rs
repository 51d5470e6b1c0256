//! The `rbd:` back end: stores a logical unit's blocks in an RBD image, through librbd. Reads go
//! directly to the OSDs where [`native`] allows it. The crate's README lists its assumptions about Ceph.
#![forbid(unsafe_code)]

mod ahead;
mod ceph;
mod copy_memory;
mod copy_up;
mod data_objects;
mod deallocation;
pub mod fence_proof;
mod full_pool;
mod holes;
mod large_writes;
mod listed_objects;
mod mirrored;
pub mod native;
mod object_ends;
mod object_parts;
mod read;
pub mod settings;
#[cfg(test)]
mod simulation;
pub mod space;
mod stored_image;
mod write;
mod write_tracker;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lusd_block::backend::{
    Backend, BackendError, BackendFuture, MergeLimits, Preparation, Primitive, Submitted, WriteParts,
    fully_mapped,
};
use lusd_block::erase;
use lusd_block::shard::ShardContext;
use lusd_ceph::{Errno, Image, Mark, Pool, SubmitError, Token};
use lusd_common::crash_context;
use lusd_completion::{CompletionQueue, Mapped, Op, OpBuffers};
use lusd_scsi::Operation;
use parking_lot::{Mutex, MutexGuard};
use smallvec::smallvec;
use tokio::task::{JoinHandle, JoinSet};

use self::ahead::Runs;
use self::ceph::{OpenImage, RadosImage};
pub use self::copy_memory::{CopyMemory, CopyShare};
pub use self::copy_up::Parent;
use self::copy_up::{Access, CopyUps, Reservation};
use self::deallocation::{Deallocation, Deallocator};
pub use self::large_writes::LargeWrites;
use self::large_writes::{Place, SMALL_BYTES_MAX, Writer};
use self::native::{NativeClient, NativeReads};
use self::space::{ImageSpace, Room};
use self::stored_image::StoredImage;
use self::write::Write;
use self::write_tracker::Change;

/// The turn of a change that sends little data.
const AT_ONCE: Option<std::future::Ready<()>> = None;

/// Longer reads gain too little from merging, and their members would wait longer for their data.
const MERGED_READ_MAX: u64 = (512 << 10) - 1;

/// The most objects of an image that are being prepared ahead of its writers.
const PREPARING_MAX: usize = 32;

/// An RBD image that is open read-write, with its exclusive lock held.
pub struct RbdBackend {
    open: OpenImage,
    /// The image's native reads. `None` if its RADOS client has none.
    native: Option<NativeReads>,
    stored: Arc<StoredImage>,
    deallocator: Arc<Deallocator<OpenImage>>,
    copy_ups: Arc<CopyUps<OpenImage>>,
    /// `None` if large writes have no limit.
    writer: Option<Writer>,
    runs: Runs,
    /// The preparations ahead of those runs, which end with the back end.
    preparing: Mutex<JoinSet<Result<(), Errno>>>,
}

impl RbdBackend {
    /// Serves `image`, which is in `pool`. The caller must hold the exclusive lock, and must have fenced the previous
    /// owner.
    pub fn new(
        image: Image,
        pool: Pool,
        space: Arc<ImageSpace>,
        block_size: u64,
        parent: Option<Parent>,
        native: Option<NativeClient>,
    ) -> Self {
        let writer = native.as_ref().and_then(|client| client.large_writes.writer());
        let stored = StoredImage::new(RadosImage { pool: pool.clone(), id: image.id().to_owned() });
        let native = native.map(|client| NativeReads::new(client, pool, image.clone(), stored.clone()));
        let copy_ups = CopyUps::new(stored.clone(), parent);
        let deallocator = Deallocator::new(stored.clone(), copy_ups.clone(), block_size);
        let (runs, preparing) = Default::default();
        Self {
            open: OpenImage { image, space },
            native,
            deallocator,
            copy_ups,
            stored,
            writer,
            runs,
            preparing,
        }
    }

    fn deallocation(&self, offset: u64, len: u64) -> Deallocation<OpenImage> {
        let listed = self.native.as_ref().and_then(NativeReads::listed);
        self.deallocator.prepare(&self.open, (offset, len), listed.as_deref())
    }

    /// Enters a write into the limit on large writes. Returns its place, and its turn if it must wait. Merged small writes
    /// are still small.
    #[inline]
    fn enter(
        &self,
        offset: u64,
        len: u64,
        parts: &[Bytes],
    ) -> Option<(Place, Option<impl Future<Output = ()> + Send + use<>>)> {
        let writer = self.writer.as_ref()?;
        if parts.iter().all(|part| part.len() as u64 <= SMALL_BYTES_MAX) {
            writer.note_small();
            return None;
        }
        let native = self.native.as_ref()?;
        writer.enter(len, &|| native.primary_of(offset))
    }

    /// Submits a read after the copy-ups that it would cause. It needs none of them, so their failure is ignored.
    #[cold]
    fn read_after_copy_ups(&self, queue: &Arc<CompletionQueue>, token: u64, offset: u64, len: usize) {
        let (open, stored) = (self.open.clone(), self.stored.clone());
        let (copy_ups, queue) = (self.copy_ups.clone(), queue.clone());
        spawn_for_lu(async move {
            let reservation = copy_ups.prepare(&open, Access::Read, (offset, len as u64)).await;
            if let Err(refused) =
                read::submit(&open.image, &stored, &queue, token, (offset, len), false, reservation)
            {
                queue.complete(token, Err(refused.errno));
            }
        });
    }

    /// The preparations in flight. One that has failed only leaves its work to the host's write.
    fn preparing(&self) -> MutexGuard<'_, JoinSet<Result<(), Errno>>> {
        let mut preparing = self.preparing.lock();
        while preparing.try_join_next().is_some() {}
        preparing
    }

    /// Counts a write, and [prepares](ahead) the objects ahead of it if it continues a run.
    #[inline]
    fn look_ahead(&self, offset: u64, len: u64) {
        let (layout, space) = (self.open.image.layout(), &self.open.space);
        let is_plain = layout.stripe_count == 1 && !space.is_journaled();
        if !self.open.image.wants_merged_requests() || !is_plain || !self.copy_ups.may_copy_ahead() {
            return;
        }
        // A clone's object needs no copy-up if one request replaces all of it.
        let needs_no_help = self.copy_ups.is_clone() && len >= layout.object_size;
        for object in self.runs.note_write(layout.object_size, offset, len).filter(|_| !needs_no_help) {
            let mut preparing = self.preparing();
            if preparing.len() < PREPARING_MAX {
                let (open, stored, copy_ups) =
                    (self.open.clone(), self.stored.clone(), self.copy_ups.clone());
                let work = async move { ahead::prepare(&open, &stored, &copy_ups, object).await };
                preparing.spawn(crash_context::inherit(work));
            }
        }
    }

    /// Submits a write of data.
    #[inline]
    fn write_data(
        &self,
        queue: &Arc<CompletionQueue>,
        token: u64,
        offset: u64,
        parts: WriteParts,
    ) -> Submitted {
        let len = parts.iter().map(|part| part.len() as u64).sum();
        self.look_ahead(offset, len);
        let observer = self.native.as_ref().map(|native| native.track_change(Change::Data, offset, len));
        let (place, turn) = self.enter(offset, len, &parts).unzip();
        let observer = (observer.is_some() || place.is_some()).then_some(move |has_succeeded| {
            drop(place);
            if let Some(observer) = observer {
                observer(has_succeeded);
            }
        });
        self.write(queue, token, observer, (offset, len), turn.flatten(), move |image, queue, token| {
            image.write(queue, token, offset, parts)
        })
    }

    /// Submits a change that can take space. `call` passes it to librbd.
    #[inline]
    fn write(
        &self,
        queue: &Arc<CompletionQueue>,
        token: u64,
        observer: Option<impl FnOnce(bool) + Send + 'static>,
        range: (u64, u64),
        turn: Option<impl Future<Output = ()> + Send + 'static>,
        call: impl FnOnce(&Image, &Arc<CompletionQueue>, Token) -> Result<(), SubmitError> + Send + 'static,
    ) -> Submitted {
        let send = move |open: &OpenImage, queue: &Arc<CompletionQueue>, reserved: Option<Reservation<_>>| {
            let observer = (observer.is_some() || reserved.is_some()).then_some(move |has_succeeded| {
                if let Some(reserved) = reserved {
                    reserved.end_write(has_succeeded);
                }
                if let Some(observer) = observer {
                    observer(has_succeeded);
                }
            });
            call(&open.image, queue, tracked(open, token, range, observer))
        };
        match write::start(&self.open, &self.copy_ups, range, turn, queue, send) {
            Write::Refused => Submitted::Done(Err(BackendError::NoSpace)),
            Write::Sent(sent) => submitted(sent),
            Write::Deferred(sent) => {
                let queue = queue.clone();
                spawn_for_lu(async move {
                    if let Err(errno) = sent.await.and_then(|sent| sent.map_err(|refused| refused.errno)) {
                        queue.complete(token, Err(errno));
                    }
                });
                Submitted::Pending
            }
        }
    }
}

/// Returns the token of a change or a flush, whose result goes to `observer` and to the state of the journal.
#[inline]
fn tracked(
    open: &OpenImage,
    token: u64,
    range: (u64, u64),
    observer: Option<impl FnOnce(bool) + Send + 'static>,
) -> Token {
    let journaled = open.space.is_journaled().then(|| open.clone());
    if observer.is_none() && journaled.is_none() {
        return token.into();
    }
    Token::observed(token, move |result| {
        if let Some(open) = journaled {
            open.space.note_change(&open.image, range, result);
        }
        if let Some(observer) = observer {
            observer(result.is_ok());
        }
    })
}

#[inline]
fn submitted(result: Result<(), SubmitError>) -> Submitted {
    match result {
        Ok(()) => Submitted::Pending,
        Err(refused) => Submitted::Done(Err(BackendError::from_errno(refused.errno))),
    }
}

impl Backend for RbdBackend {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        if matches!(op, Primitive::Read { offset, len } if self.open.space.awaits_replay(offset, len as u64))
        {
            // The read then waits for room outside the gate, as a write does.
            return Submitted::Done(Err(BackendError::NoSpace));
        }
        if let Primitive::Read { offset, len } = op
            && self.copy_ups.try_prepare(&self.open, Access::Read, (offset, len as u64)).is_err()
        {
            self.read_after_copy_ups(&shard.queue, token, offset, len);
            return Submitted::Pending;
        }
        let observer = self.native.as_ref().and_then(|native| native.track_fill(&op));
        let (image, queue) = (&self.open.image, &shard.queue);
        match op {
            Primitive::Read { offset, len } => {
                let expects_hole = match self.native.as_ref().map(|it| it.submit(shard, token, offset, len)) {
                    Some(Ok(())) => return Submitted::Pending,
                    Some(Err(reason)) => native::suggests_hole(reason),
                    None => false,
                };
                submitted(read::submit(image, &self.stored, queue, token, (offset, len), expects_hole, ()))
            }
            Primitive::Write { offset, data } => self.write_data(queue, token, offset, smallvec![data]),
            // Completed writes are durable, so a flush only has to notice a lost lock. That of librbd would wait for preparations.
            Primitive::Flush
                if self.open.space.room() == Room::JournalStopped || !self.preparing().is_empty() =>
            {
                let fence = self.stored.check_fence();
                spawn(queue, token, async { fence.await.map(|()| None) })
            }
            Primitive::Flush => submitted(image.flush(queue, tracked(&self.open, token, (0, 0), observer))),
            Primitive::Mapped { offset, len }
                if image.rate_limit().is_some() && !self.open.space.awaits_replay(offset, len) =>
            {
                let extents = self.deallocation(offset, len).query();
                spawn(queue, token, async { extents.await.map(Some) })
            }
            Primitive::Mapped { offset, len } => Submitted::Done(Ok(fully_mapped(offset, len))),
            Primitive::Hole { offset, len } => {
                let listed = self.native.as_ref().and_then(NativeReads::listed);
                if listed.is_some_and(|listed| listed.contains_any(offset, len)) {
                    return Submitted::Done(Ok(Bytes::new()));
                }
                let (stored, header_changes) = (self.stored.clone(), image.header_changes());
                spawn(queue, token, async move {
                    Ok(holes::is_hole(&stored, offset, len, header_changes)
                        .await
                        .then(|| vec![(offset, len)]))
                })
            }
            Primitive::WriteZeroes { offset, len, may_unmap: true } => {
                let deallocated = self.deallocation(offset, len).submit();
                spawn(queue, token, async {
                    let result = deallocated.await;
                    if let Some(observer) = observer {
                        observer(result.is_ok());
                    }
                    result.map(|()| None)
                })
            }
            Primitive::WriteZeroes { offset, len, may_unmap: false } => {
                self.write(queue, token, observer, (offset, len), AT_ONCE, move |image, queue, token| {
                    image.write_zeroes(queue, token, offset, len, true)
                })
            }
            Primitive::WriteSame { offset, len, pattern } => {
                self.write(queue, token, observer, (offset, len), AT_ONCE, move |image, queue, token| {
                    image.write_same(queue, token, offset, len, pattern)
                })
            }
        }
    }

    fn merge_limits(&self) -> Option<MergeLimits> {
        let boundary = self.open.image.layout().stripe_unit;
        // A journal cuts a write into entries, counted from its start, so a failover could tear a later member.
        let write_max = if self.open.space.is_journaled() { 0 } else { boundary };
        self.open.image.wants_merged_requests().then_some(MergeLimits {
            boundary,
            read_max: MERGED_READ_MAX,
            write_max,
        })
    }

    fn submit_merged_write(
        &self,
        shard: &ShardContext,
        offset: u64,
        parts: WriteParts,
        token: u64,
    ) -> Submitted {
        self.write_data(&shard.queue, token, offset, parts)
    }

    fn can_fill(&self) -> bool {
        true
    }

    fn full_for(&self) -> Option<Duration> {
        self.open.space.full_for()
    }

    fn prepare_write(&self) -> Option<Preparation> {
        Some(Box::new(self.open.image.prepare_write()))
    }

    fn announce_stall(&self) -> Option<Preparation> {
        Some(Box::new(self.open.image.announce_stall()))
    }

    fn check_fence(&self) -> BackendFuture<()> {
        Box::pin(self.stored.check_fence())
    }

    fn delays_operations(&self) -> bool {
        self.open.image.holds_writes() || self.copy_ups.is_taking_turns()
    }

    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>> {
        let (image, fence) = (self.open.image.clone(), self.stored.check_fence());
        if self.open.space.awaits_replay(offset, len) {
            return Box::pin(std::future::ready(Ok(vec![(offset, len)])));
        }
        Box::pin(async move {
            let (extents, fence) = tokio::join!(image.extents(offset, len), fence);
            fence.and(extents.map_err(|error| error.errno()))
        })
    }

    fn set_erase_marker(&self, marker: Option<&'static str>) -> BackendFuture<()> {
        // An erase that fails after it has set its marker leaves the disk unreadable.
        if marker.is_some() && self.open.space.room() != Room::Available {
            return Box::pin(std::future::ready(Err(Errno::ENOSPC)));
        }
        let image = self.open.image.clone();
        Box::pin(async move {
            image.set_mark(Mark::Erase, marker).await.map_err(|error| {
                tracing::warn!(image = image.name(), %error, "cannot begin or end an erase");
                error.errno()
            })
        })
    }
}

/// Spawns a task whose crash is blamed on the caller's LU. Otherwise failovers would carry that crash to every daemon.
fn spawn_for_lu<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(crash_context::inherit(work))
}

/// Runs an operation of several steps, and completes it on `queue`. Its result may be a list of extents.
fn spawn(
    queue: &Arc<CompletionQueue>,
    token: u64,
    steps: impl Future<Output = Result<Option<Vec<(u64, u64)>>, Errno>> + Send + 'static,
) -> Submitted {
    let mut op = Op::new(queue, token, None, OpBuffers::None, 0);
    spawn_for_lu(async move {
        match steps.await {
            Ok(None) => op.end(0),
            Ok(Some(extents)) => {
                op.set_buffers(OpBuffers::Read(BytesMut::from(Mapped::write(extents))));
                op.end(0);
            }
            Err(errno) => op.end(-(errno.raw() as isize)),
        }
    });
    Submitted::Pending
}

/// The failure state that an interrupted SANITIZE or FORMAT UNIT has left on `image`, if any.
pub async fn interrupted_erase(image: &Image) -> Operation {
    let marker = image.metadata(Mark::Erase.key()).await;
    // The last owner may have died before it recorded the beginning.
    if matches!(marker, Ok(Some(_)))
        && let Err(error) = image.record_erase_start().await
    {
        tracing::debug!(%error, "cannot record which snapshots precede the erase");
    }
    erase::interrupted_erase(image.name(), marker)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn later_steps_of_an_operation_work_for_its_lu() {
        let lu = Some(lus_map::LuId(Default::default()));
        let (sender, seen) = tokio::sync::oneshot::channel();
        let steps = async {
            tokio::task::yield_now().await;
            let nested = spawn_for_lu(async { crash_context::lu() }).await.unwrap();
            sender.send([crash_context::lu(), nested]).unwrap();
            Ok(None)
        };
        let queue = CompletionQueue::new().unwrap();
        crash_context::call_for(lu, || spawn(&queue, 0, steps));
        assert_eq!(seen.await.unwrap(), [lu; 2]);
        assert_eq!(crash_context::lu(), None);
    }
}
