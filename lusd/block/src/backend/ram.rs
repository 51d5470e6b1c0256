//! The `ram:` backend: a volatile LU for benchmarking and testing the target itself. Its data is lost when the daemon
//! exits.

use std::any::Any;
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use lusd_common::clock;
use lusd_completion::{CompletionQueue, Errno, Mapped};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use super::{Backend, BackendError, BackendFuture, Primitive, Submitted, fully_mapped};
use crate::backend::context::ShardContext;
use crate::buffer;

/// Size in bytes of the chunks into which the store is divided. Each chunk has its own lock and is allocated on its
/// first write.
const CHUNK: u64 = 1 << 20;

/// Size in bytes of a "part", the unit of copy-on-write in the RAM store. A large read references a part without
/// copying it, and a concurrent write then makes its own copy of the part.
const PART: usize = 256 << 10;

/// Minimum size in bytes of a zero-copy read. For a shorter read, copying the data is cheaper than making a concurrent
/// write copy the whole copy-on-write part (`PART` bytes).
const ZERO_COPY_MIN: usize = PART / 2;

/// A reference to a piece of the store's memory, held by a zero-copy read while its data is being sent.
struct SharedPart(Arc<BytesMut>);

impl AsRef<[u8]> for SharedPart {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

type Chunk = RwLock<Option<[Arc<BytesMut>; CHUNK as usize / PART]>>;

/// Memory of one `ram:` logical unit. Offsets and lengths in bytes; the caller has checked them against the capacity.
pub struct RamStore {
    chunks: Vec<Chunk>,
    /// Fault injection for tests, if enabled.
    hangs: Option<Arc<Hang>>,
}

/// Test hook that makes writes to a store hang, as RADOS does while a placement group is inactive, or fail as in a full
/// pool.
#[derive(Default)]
pub struct Hang {
    hung: Mutex<Hung>,
    ended: Condvar,
    full: Mutex<Option<Full>>,
}

#[derive(Clone, Copy)]
struct Full {
    since: Instant,
    refuses_trims: bool,
}

#[derive(Default)]
struct Hung {
    /// The byte range in which writes hang.
    range: std::ops::Range<u64>,
    /// If set, the submitting thread blocks instead of the operation staying in flight.
    stalls: bool,
    stalled: usize,
    operations: Vec<(Arc<CompletionQueue>, u64, Primitive)>,
}

impl Hang {
    fn hung(&self) -> MutexGuard<'_, Hung> {
        self.hung.lock()
    }

    /// Makes later operations that modify `range` hang: they stay in flight until `end` is called.
    pub fn begin(&self, range: std::ops::Range<u64>) {
        self.hung().range = range;
    }

    /// Makes any thread that submits an operation modifying `range` block until `end` is called.
    pub fn stall(&self, range: std::ops::Range<u64>) {
        *self.hung() = Hung { range, stalls: true, ..Hung::default() };
    }

    /// Makes the store refuse writes for lack of space. It `refuses_trims` too if it stands for an image with snapshots.
    pub fn fill(&self, refuses_trims: bool) {
        *self.full.lock() = Some(Full { since: clock::now(), refuses_trims });
    }

    /// Undoes [`Hang::fill`].
    pub fn make_room(&self) {
        *self.full.lock() = None;
    }

    /// Fails the hung operations for lack of space, as an OSD does before the daemon knows that its pool is full.
    pub fn refuse_hung(&self) {
        for (queue, token, _) in std::mem::take(&mut self.hung().operations) {
            queue.complete(token, Err(Errno::ENOSPC));
        }
    }

    fn lacks_room_for(&self, op: &Primitive) -> bool {
        let is_trim = matches!(op, Primitive::WriteZeroes { may_unmap: true, .. });
        self.full.lock().is_some_and(|full| op.modified_range().is_some() && (full.refuses_trims || !is_trim))
    }

    /// Returns the number of hung operations and blocked threads.
    pub fn count(&self) -> usize {
        let hung = self.hung();
        hung.operations.len() + hung.stalled
    }

    /// Applies the hung operations to `store` in submission order, completes them, and unblocks stalled threads.
    pub fn end(&self, store: &RamStore) {
        let hung = std::mem::take(&mut *self.hung());
        self.ended.notify_all();
        for (queue, token, op) in hung.operations {
            submit_ram(store, op);
            queue.complete(token, Ok(()));
        }
    }
}

impl RamStore {
    /// A store of `capacity` bytes that reads as zeros.
    pub fn new(capacity: u64) -> Self {
        Self { chunks: (0..capacity.div_ceil(CHUNK)).map(|_| RwLock::new(None)).collect(), hangs: None }
    }

    /// Downcasts a back end, so that tests can reach the store behind a logical unit.
    pub fn of(backend: &dyn Backend) -> Option<&Self> {
        (backend as &dyn Any).downcast_ref()
    }

    /// Creates a store whose writes can be made to hang through `hangs`.
    pub fn hanging(capacity: u64, hangs: &Arc<Hang>) -> Self {
        Self { hangs: Some(hangs.clone()), ..Self::new(capacity) }
    }

    /// Fault injection: if the test hook says that `op` must hang, queues it for later completion with `token` on
    /// `queue`, and returns `None`. Otherwise returns `op` for execution.
    pub(crate) fn intercept(
        &self,
        queue: &Arc<CompletionQueue>,
        op: Primitive,
        token: u64,
    ) -> Option<Primitive> {
        let Some(hangs) = &self.hangs else { return Some(op) };
        let mut hung = hangs.hung();
        if !op.modified_range().is_some_and(|(at, len)| at < hung.range.end && hung.range.start < at + len) {
            return Some(op);
        }
        if hung.stalls {
            hung.stalled += 1;
            hangs.ended.wait_while(&mut hung, |hung| hung.stalls);
            return Some(op);
        }
        hung.operations.push((queue.clone(), token, op));
        None
    }

    /// Moves the contents into a new store of at least `capacity` bytes. The caller must have stopped all I/O. The
    /// store never shrinks, so that a command that was just validated against the larger capacity stays in bounds.
    pub fn resized(&self, capacity: u64) -> Self {
        let store = Self::new(capacity.max(self.chunks.len() as u64 * CHUNK));
        let take = |chunk: &Chunk| chunk.write().take();
        for (new, old) in store.chunks.iter().zip(&self.chunks) {
            *new.write() = take(old);
        }
        store
    }

    /// Reads `len` bytes at `offset`. Later writes do not affect the returned data.
    pub fn read(&self, offset: u64, len: usize) -> Bytes {
        let at = (offset % CHUNK) as usize;
        if len >= ZERO_COPY_MIN && at % PART + len <= PART {
            let chunk = self.chunks[(offset / CHUNK) as usize].read();
            if let Some(parts) = &*chunk {
                return Bytes::from_owner(SharedPart(parts[at / PART].clone()))
                    .slice(at % PART..at % PART + len);
            }
        }
        let mut out = buffer::with_capacity(len);
        self.each(offset, len as u64, |chunk, at, n, _| match &*chunk.read() {
            Some(parts) => {
                in_parts(at, n).for_each(|(part, range)| out.extend_from_slice(&parts[part][range]))
            }
            None => out.put_bytes(0, n),
        });
        out.freeze()
    }

    /// Writes `data` at `offset`.
    pub fn write(&self, offset: u64, data: &[u8]) {
        self.each(offset, data.len() as u64, |chunk, at, n, mut done| {
            let mut chunk = chunk.write();
            let parts = chunk.get_or_insert_with(|| std::array::from_fn(|_| blank()));
            for (part, range) in in_parts(at, n) {
                let data = &data[done..done + range.len()];
                Arc::make_mut(&mut parts[part])[range].copy_from_slice(data);
                done += data.len();
            }
        });
    }

    /// Zeroes `len` bytes at `offset`, and frees any chunks that are fully covered.
    pub fn zero(&self, offset: u64, len: u64) {
        self.each(offset, len, |chunk, at, n, _| {
            let mut chunk = chunk.write();
            if n == CHUNK as usize {
                *chunk = None;
            } else if let Some(parts) = &mut *chunk {
                in_parts(at, n).for_each(|(part, range)| Arc::make_mut(&mut parts[part])[range].fill(0));
            }
        });
    }

    /// Returns the allocated extents within `len` bytes at `offset`, as sorted (offset, length) pairs.
    pub fn extents(&self, offset: u64, len: u64) -> Vec<(u64, u64)> {
        let mut extents: Vec<(u64, u64)> = Vec::new();
        self.each(offset, len, |chunk, _, n, done| {
            if chunk.read().is_none() {
                return;
            }
            let (at, n) = (offset + done as u64, n as u64);
            match extents.last_mut() {
                Some((start, before)) if *start + *before == at => *before += n,
                _ => extents.push((at, n)),
            }
        });
        extents
    }

    /// Calls `f(chunk, offset in chunk, length, bytes done so far)` for each chunk that the range touches.
    fn each(&self, offset: u64, len: u64, mut f: impl FnMut(&Chunk, usize, usize, usize)) {
        let mut done = 0;
        while done < len {
            let at = (offset + done) % CHUNK;
            let n = (CHUNK - at).min(len - done);
            f(&self.chunks[((offset + done) / CHUNK) as usize], at as usize, n as usize, done as usize);
            done += n;
        }
    }
}

impl Backend for RamStore {
    fn submit(&self, shard: &ShardContext, op: Primitive, token: u64) -> Submitted {
        if self.hangs.as_ref().is_some_and(|hangs| hangs.lacks_room_for(&op)) {
            return Submitted::Done(Err(BackendError::NoSpace));
        }
        match self.intercept(&shard.queue, op, token) {
            Some(op) => Submitted::Done(Ok(submit_ram(self, op))),
            None => Submitted::Pending,
        }
    }

    fn can_fill(&self) -> bool {
        self.hangs.is_some()
    }

    fn full_for(&self) -> Option<Duration> {
        self.hangs.as_ref()?.full.lock().map(|full| clock::since(full.since))
    }

    fn extents(&self, offset: u64, len: u64) -> BackendFuture<Vec<(u64, u64)>> {
        Box::pin(ready(Ok(Self::extents(self, offset, len))))
    }

    fn resize(&self, capacity: u64) -> Option<Box<dyn Backend>> {
        Some(Box::new(self.resized(capacity)))
    }
}

fn submit_ram(store: &RamStore, op: Primitive) -> Bytes {
    match op {
        Primitive::Read { offset, len } => return store.read(offset, len),
        Primitive::Write { offset, data } => store.write(offset, &data),
        Primitive::Flush => {}
        Primitive::Mapped { offset, len } => return fully_mapped(offset, len),
        Primitive::Hole { offset, len } => {
            return Mapped::write(store.extents(offset, len).is_empty().then_some((offset, len)));
        }
        Primitive::WriteZeroes { offset, len, .. } => store.zero(offset, len),
        Primitive::WriteSame { offset, len, pattern } => {
            let mut done = 0;
            while done < len {
                store.write(offset + done, &pattern);
                done += pattern.len() as u64;
            }
        }
    }
    Bytes::new()
}

/// Allocates a zero-filled buffer of `PART` bytes.
fn blank() -> Arc<BytesMut> {
    let mut part = buffer::with_capacity(PART);
    part.put_bytes(0, PART);
    Arc::new(part)
}

/// Splits the `n` bytes at offset `at` of a chunk along the chunk's copy-on-write parts. Yields each part's index and
/// the range within that part.
fn in_parts(at: usize, n: usize) -> impl Iterator<Item = (usize, std::ops::Range<usize>)> {
    (at / PART..(at + n).div_ceil(PART))
        .map(move |part| (part, at.saturating_sub(part * PART)..(at + n - part * PART).min(PART)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(store: &RamStore, offset: u64, len: u64) -> Vec<u8> {
        store.read(offset, len as usize).to_vec()
    }

    #[test]
    fn large_read_is_zero_copy_and_unaffected_by_later_writes() {
        let (store, at) = (RamStore::new(2 * CHUNK), CHUNK + (PART + 512) as u64);
        let data: Vec<u8> = (0..ZERO_COPY_MIN).map(|i| (i % 251) as u8 + 1).collect();
        store.write(at, &data);
        let first = store.read(at, ZERO_COPY_MIN);
        assert_eq!(first.as_ptr(), store.read(at, ZERO_COPY_MIN).as_ptr());
        store.write(at, b"new");
        let second = store.read(at, ZERO_COPY_MIN);
        store.zero(at, 2);
        assert!(first == data && second.starts_with(b"new") && second[3..] == data[3..]);
        assert_eq!(read(&store, at, 3), b"\0\0w");
    }

    #[test]
    fn write_and_zero_span_chunk_boundaries() {
        let store = RamStore::new(3 * CHUNK);
        let data: Vec<u8> = (0..CHUNK + 1000).map(|i| (i % 251) as u8 + 1).collect();
        store.write(CHUNK - 500, &data);
        assert_eq!(read(&store, CHUNK - 500, data.len() as u64), data);
        assert_eq!(read(&store, CHUNK - 510, 10), [0; 10]);
        store.zero(CHUNK - 100, CHUNK + 200);
        assert_eq!(read(&store, CHUNK - 100, CHUNK + 200), vec![0; CHUNK as usize + 200]);
        assert_eq!(read(&store, CHUNK - 500, 400), data[..400]);
        assert!(store.chunks[1].read().is_none(), "a whole zeroed chunk gives its memory back");
    }

    #[test]
    fn extents_list_only_allocated_chunks() {
        let store = RamStore::new(5 * CHUNK);
        assert_eq!(store.extents(0, 5 * CHUNK), []);
        store.write(CHUNK - 1, b"ab");
        store.write(3 * CHUNK, b"c");
        assert_eq!(store.extents(0, 5 * CHUNK), [(0, 2 * CHUNK), (3 * CHUNK, CHUNK)]);
        assert_eq!(store.extents(512, CHUNK), [(512, CHUNK)]);
        store.zero(0, CHUNK);
        assert_eq!(store.extents(0, 4 * CHUNK - 512), [(CHUNK, CHUNK), (3 * CHUNK, CHUNK - 512)]);
    }

    #[test]
    fn ram_store_keeps_its_data_when_it_grows_and_never_shrinks() {
        let store = RamStore::new(2 * CHUNK);
        store.write(CHUNK + 5, b"abc");
        let store = store.resized(4 * CHUNK);
        assert_eq!(read(&store, CHUNK + 5, 3), b"abc");
        assert_eq!(read(&store, 3 * CHUNK, 3), [0; 3]);
        assert_eq!(store.resized(CHUNK).chunks.len(), 4);
    }
}
