//! Completion queue of the data path: returns completed I/O from librbd's threads to the submitting shard.
//!
//! ```text
//! librbd's threads:  push, push, push ──► head ─► op ─► op ─► op      (one compare-and-swap each)
//!                                          │
//! shard:   drain: take the whole list, oldest first; nothing left: prepare_sleep: head = SLEEPING
//!                                          │
//!          the push that finds SLEEPING writes the eventfd; later pushes find a list and do not
//! ```
//!
//! The single word `head` holds both the list and the shard's sleep state, so there is no second flag to race with.
//! Null means empty with the shard awake; `SLEEPING` means empty with the shard asleep. Nodes are only ever removed all
//! at once, so a push has no ABA problem.
//!
//! Invariants: an operation is owned by exactly one of librbd, a queue or the shard. It keeps its buffers and a
//! reference to its image until the shard drains it. Only the completion callback runs on librbd's threads.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    ptr,
    sync::{
        Arc,
        atomic::{AtomicPtr, Ordering},
    },
};

use bytes::{Bytes, BytesMut};
use rustix::event::{EventfdFlags, eventfd};
use smallvec::SmallVec;

use crate::Errno;

/// The buffers of an operation, on loan to librbd until it completes.
#[derive(Debug, Default)]
pub enum OpBuffers {
    /// The operation has no buffers.
    #[default]
    None,
    /// The buffer of a read. The data is appended to its existing contents.
    Read(BytesMut),
    /// The data of a write.
    Write(SmallVec<[Bytes; 2]>),
}

/// A completed I/O operation.
#[derive(Debug)]
pub struct Completed {
    /// The token that the caller passed on submission.
    pub token: u64,
    /// The number of bytes read (short only if the image shrank meanwhile), or 0 for other operations.
    ///
    /// [`Errno::ESHUTDOWN`]: this client is fenced and the operation will not take effect. [`Errno::EROFS`]: the exclusive lock is not held. [`Errno::ETIMEDOUT`]: the outcome is **unknown**, and a write may still be applied later.
    pub result: Result<u64, Errno>,
    /// The buffers that were submitted with the operation.
    pub buffers: OpBuffers,
}

/// A queue of completed operations, one per shard (I/O thread). Any thread may push completions of any image onto it.
///
/// Tokio tasks wait with a [`QueueWaiter`](crate::QueueWaiter). Other callers call
/// [`prepare_sleep`](CompletionQueue::prepare_sleep), wait until the file descriptor ([`AsFd`]) is readable, then call
/// [`clear_wakeup`](CompletionQueue::clear_wakeup) and [`drain`](CompletionQueue::drain).
pub struct CompletionQueue {
    head: AtomicPtr<Op>,
    eventfd: OwnedFd,
}

/// An I/O operation. Allocated on submission and freed when the queue is drained.
pub struct Op {
    next: *mut Op,
    /// The destination queue, from `Arc::into_raw`. Null once the operation has been pushed.
    queue: *const CompletionQueue,
    token: u64,
    result: isize,
    /// Maximum number of bytes that a read may return.
    read_len: usize,
    buffers: OpBuffers,
    /// Keeps the image open. `None` for operations that do not involve librbd.
    _image: Option<Arc<dyn Send + Sync>>,
}

/// Value of `head` while the queue is empty and its consumer thread sleeps. Cannot be the address of an `Op`, which is
/// aligned.
const SLEEPING: *mut Op = ptr::without_provenance_mut(1);

// SAFETY: the operations behind `head` are owned by the queue and are Send (buffers and an image).
unsafe impl Send for CompletionQueue {}
// SAFETY: `head` is only accessed by atomic operations that transfer ownership of whole nodes.
unsafe impl Sync for CompletionQueue {}

impl CompletionQueue {
    /// Creates an empty queue in the awake state.
    ///
    /// # Errors
    /// Fails if the eventfd cannot be created.
    pub fn new() -> io::Result<Arc<CompletionQueue>> {
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Arc::new(CompletionQueue { head: AtomicPtr::new(ptr::null_mut()), eventfd }))
    }

    /// Calls `each` for every completed operation, oldest first, and returns their number. Marks the consumer thread as
    /// awake. `each` may submit new operations; operations that complete meanwhile are left for the next call.
    pub fn drain(&self, mut each: impl FnMut(Completed)) -> usize {
        let batch = Batch(reverse(self.take_all()));
        let mut count = 0;
        for op in batch {
            each(op.into_completed());
            count += 1;
        }
        count
    }

    /// Posts a completion without buffers. Used by backends other than librbd that complete asynchronously.
    pub fn complete(self: &Arc<CompletionQueue>, token: u64, result: Result<(), Errno>) {
        let op = Box::into_raw(Op::new(self, token, None, OpBuffers::None, 0));
        let result = result.map_or_else(|errno| -(errno.raw() as isize), |()| 0);
        // SAFETY: `op` was just allocated and is finished exactly once.
        unsafe { finish(op, result) };
    }

    /// Marks the consumer thread as sleeping, so that the next push writes the eventfd; call it before waiting on the
    /// eventfd. Returns false if completions are pending, in which case the caller must drain instead of waiting.
    #[must_use]
    pub fn prepare_sleep(&self) -> bool {
        match self.head.compare_exchange(ptr::null_mut(), SLEEPING, Ordering::AcqRel, Ordering::Relaxed) {
            Ok(_) => true,
            Err(head) => head == SLEEPING,
        }
    }

    /// Resets the eventfd after a wakeup, so that it is not readable until the next one. Not needed with edge-triggered
    /// polling.
    pub fn clear_wakeup(&self) {
        // The only possible error is WouldBlock, if the caller was woken by something other than this eventfd.
        let _ = rustix::io::read(&self.eventfd, &mut [0; 8]);
    }

    fn take_all(&self) -> *mut Op {
        // Acquire makes the writes of all pushing threads visible: each push continues the release sequence of the
        // earlier ones.
        let head = self.head.swap(ptr::null_mut(), Ordering::Acquire);
        if head == SLEEPING { ptr::null_mut() } else { head }
    }

    /// # Safety
    /// `op` must come from `Box::into_raw` and be owned by the caller.
    unsafe fn push(&self, op: *mut Op) {
        let mut head = self.head.load(Ordering::Relaxed);
        loop {
            // SAFETY: `op` is not published yet, so we still own it.
            unsafe { (*op).next = if head == SLEEPING { ptr::null_mut() } else { head } };
            match self.head.compare_exchange_weak(head, op, Ordering::Release, Ordering::Relaxed) {
                Ok(_) => break,
                Err(now) => head = now,
            }
        }
        if head == SLEEPING {
            // The only possible error is WouldBlock: the counter is full, so the descriptor is already readable.
            let _ = rustix::io::write(&self.eventfd, &1u64.to_ne_bytes());
        }
    }
}

impl AsFd for CompletionQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.eventfd.as_fd()
    }
}

impl std::os::fd::AsRawFd for CompletionQueue {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.eventfd.as_raw_fd()
    }
}

impl std::fmt::Debug for CompletionQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CompletionQueue").field("eventfd", &self.eventfd).finish_non_exhaustive()
    }
}

impl Drop for CompletionQueue {
    /// Frees the operations that were never drained. Runs once the consumer thread and all in-flight operations have
    /// dropped the queue, possibly on a librbd thread. That is safe, because dropping an operation never closes its
    /// image on the calling thread: `lusd-ceph` closes images on dedicated background threads.
    fn drop(&mut self) {
        drop(Batch(self.take_all()));
    }
}

/// An owned list of completed operations. Dropping it frees the remaining ones.
struct Batch(*mut Op);

impl Iterator for Batch {
    type Item = Box<Op>;

    fn next(&mut self) -> Option<Box<Op>> {
        if self.0.is_null() {
            return None;
        }
        // SAFETY: the node came from `Box::into_raw`, and this batch owns the list exclusively.
        let op = unsafe { Box::from_raw(self.0) };
        self.0 = op.next;
        Some(op)
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.for_each(drop);
    }
}

/// Reverses the list from newest-first (push order) to oldest-first.
fn reverse(mut list: *mut Op) -> *mut Op {
    let mut reversed = ptr::null_mut();
    while !list.is_null() {
        // SAFETY: the caller owns the list.
        unsafe {
            let next = (*list).next;
            (*list).next = reversed;
            reversed = list;
            list = next;
        }
    }
    reversed
}

// SAFETY: an `Op` owns its buffers and holds `Arc` references to its queue and image, all of which may be used from any
// thread. Only the queue uses `next`.
unsafe impl Send for Op {}

impl Op {
    /// An operation that completes on `queue` under `token`. It keeps `image` alive until it is drained. A read may deliver up to
    /// `read_len` bytes.
    ///
    /// # Panics
    /// If a read buffer has less than `read_len` bytes of spare capacity.
    #[inline]
    pub fn new(
        queue: &Arc<CompletionQueue>,
        token: u64,
        image: Option<Arc<dyn Send + Sync>>,
        buffers: OpBuffers,
        read_len: usize,
    ) -> Box<Op> {
        if let OpBuffers::Read(buf) = &buffers {
            assert!(buf.capacity() - buf.len() >= read_len, "the read buffer is too short");
        }
        let queue = Arc::into_raw(queue.clone());
        Box::new(Op { next: ptr::null_mut(), queue, token, result: 0, read_len, buffers, _image: image })
    }

    /// Returns the destination of a read: the buffer's spare capacity. The pointer stays valid when the operation is
    /// moved.
    pub fn read_ptr(&mut self) -> *mut u8 {
        match &mut self.buffers {
            OpBuffers::Read(buf) => buf.spare_capacity_mut().as_mut_ptr().cast(),
            _ => ptr::null_mut(),
        }
    }

    /// The most bytes that a read may deliver.
    pub fn read_len(&self) -> usize {
        self.read_len
    }

    /// Takes back the buffers of an operation that was not submitted.
    pub fn into_buffers(mut self) -> OpBuffers {
        std::mem::take(&mut self.buffers)
    }

    /// Replaces the buffers of an operation that was not submitted to librbd.
    pub fn set_buffers(&mut self, buffers: OpBuffers) {
        (self.buffers, self.read_len) = (buffers, 0);
    }

    /// Completes an operation that was not submitted to librbd.
    pub fn end(mut self: Box<Op>, result: isize) {
        // Nothing was read into the spare capacity.
        self.read_len = 0;
        // SAFETY: we own the box, its queue is set, and consuming `self` ensures that it is finished once.
        unsafe { finish(Box::into_raw(self), result) }
    }

    fn into_completed(mut self) -> Completed {
        let mut buffers = std::mem::take(&mut self.buffers);
        let mut result = match u64::try_from(self.result) {
            Ok(count) => Ok(count),
            Err(_) => Err(Errno::from_raw(i32::try_from(self.result).unwrap_or(i32::MIN))),
        };
        if let OpBuffers::Read(buf) = &mut buffers
            && let Ok(count) = result
        {
            if count <= self.read_len as u64 {
                // SAFETY: librbd was given `read_len` bytes of spare capacity and initialized the first `count`.
                unsafe { buf.set_len(buf.len() + count as usize) };
            } else {
                result = Err(Errno::EIO); // more than the buffer could hold, so the data cannot be trusted
            }
        }
        Completed { token: self.token, result, buffers }
    }
}

impl Drop for Op {
    fn drop(&mut self) {
        if !self.queue.is_null() {
            // SAFETY: the pointer came from `Arc::into_raw` in `new`, and `finish` has not consumed it.
            drop(unsafe { Arc::from_raw(self.queue) });
        }
    }
}

/// Records the result of `op`, a byte count or a negated errno, and pushes it onto its queue.
///
/// # Safety
/// `op` must come from `Box::into_raw`, be owned by the caller, and still hold its queue reference. For a read, the
/// first `result` bytes at `read_ptr()` must be initialized. The caller must not access `op` afterwards.
#[inline]
pub unsafe fn finish(op: *mut Op, result: isize) {
    // SAFETY: guaranteed by the caller. The operation is not touched after the push, and the `Arc` taken from it keeps
    // the queue alive until then.
    unsafe {
        (*op).result = result;
        let queue = Arc::from_raw(ptr::replace(&raw mut (*op).queue, ptr::null()));
        queue.push(op);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{sync::atomic::AtomicUsize, thread};

    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    pub(crate) const THREADS: u64 = 4;

    /// A completion queue with fake operations that do not use librbd.
    #[derive(Clone)]
    pub(crate) struct Fixture {
        pub(crate) queue: Arc<CompletionQueue>,
        image: Arc<()>,
    }

    impl Fixture {
        pub(crate) fn new() -> Fixture {
            Fixture { queue: CompletionQueue::new().unwrap(), image: Arc::new(()) }
        }

        /// Creates an operation and completes it immediately.
        pub(crate) fn complete(&self, token: u64, result: isize) {
            // SAFETY: a fresh operation, finished once.
            unsafe { finish(op(&self.queue, &self.image, token), result) };
        }
    }

    fn op(queue: &Arc<CompletionQueue>, image: &Arc<()>, token: u64) -> *mut Op {
        Box::into_raw(Op::new(queue, token, Some(image.clone()), OpBuffers::None, 0))
    }

    fn readable(queue: &CompletionQueue, timeout_ms: i64) -> bool {
        let timeout = Timespec { tv_sec: timeout_ms / 1000, tv_nsec: timeout_ms % 1000 * 1_000_000 };
        let mut fds = [PollFd::new(queue, PollFlags::IN)];
        poll(&mut fds, Some(&timeout)).unwrap() == 1
    }

    fn drained(queue: &CompletionQueue) -> Vec<(u64, Result<u64, Errno>)> {
        let mut all = Vec::new();
        queue.drain(|c| all.push((c.token, c.result)));
        all
    }

    #[test]
    fn completions_drain_in_order_with_their_results() {
        let (queue, image) = (CompletionQueue::new().unwrap(), Arc::new(()));
        for (token, result) in [(1, 0), (2, -108), (3, 7)] {
            // SAFETY: each operation was just created, and is finished only once.
            unsafe { finish(op(&queue, &image, token), result) };
        }
        assert_eq!(drained(&queue), [(1, Ok(0)), (2, Err(Errno::ESHUTDOWN)), (3, Ok(7))]);
        assert_eq!(drained(&queue), []);
        assert_eq!(Arc::strong_count(&image), 1);
        assert_eq!(Arc::strong_count(&queue), 1);
    }

    #[test]
    fn results_posted_with_complete_are_drained_in_order() {
        let queue = CompletionQueue::new().unwrap();
        queue.complete(1, Ok(()));
        queue.complete(2, Err(Errno::ESHUTDOWN));
        assert_eq!(drained(&queue), [(1, Ok(0)), (2, Err(Errno::ESHUTDOWN))]);
    }

    #[test]
    fn completions_write_the_eventfd_once_if_the_consumer_sleeps_and_never_if_it_is_awake() {
        let (queue, image) = (CompletionQueue::new().unwrap(), Arc::new(()));
        // SAFETY: the operation was just created, and is finished only once.
        unsafe { finish(op(&queue, &image, 1), 0) };
        assert!(!readable(&queue, 0), "awake: no event");
        assert!(!queue.prepare_sleep(), "not empty");
        assert_eq!(drained(&queue).len(), 1);
        assert!(queue.prepare_sleep());
        assert!(queue.prepare_sleep(), "idempotent");
        assert!(!readable(&queue, 0));
        for token in 0..3 {
            // SAFETY: each operation was just created, and is finished only once.
            unsafe { finish(op(&queue, &image, token), 0) };
        }
        assert!(readable(&queue, 0));
        let mut count = [0; 8];
        rustix::io::read(queue.as_fd(), &mut count).unwrap();
        assert_eq!(u64::from_ne_bytes(count), 1, "one event for three");
        assert_eq!(drained(&queue).len(), 3);
        queue.clear_wakeup(); // The call must not block, although no wakeup is pending.
        assert!(queue.prepare_sleep());
        assert_eq!(drained(&queue), []); // Draining marks the consumer as awake, even without a wakeup.
        // SAFETY: the operation was just created, and is finished only once.
        unsafe { finish(op(&queue, &image, 9), 0) };
        assert!(!readable(&queue, 0));
    }

    #[test]
    fn read_extends_its_buffer_by_the_bytes_read_and_an_oversized_result_becomes_eio() {
        let (queue, image) = (CompletionQueue::new().unwrap(), Arc::new(()));
        let results = [(5isize, Ok(5), 7), (0, Ok(0), 2), (-5, Err(Errno::EIO), 2), (9, Err(Errno::EIO), 2)];
        for (result, expected, len) in results {
            let mut buf = BytesMut::with_capacity(16);
            buf.extend_from_slice(b"ab");
            // Fill the buffer, as librbd does before it completes a read.
            buf.spare_capacity_mut()[..8].fill(std::mem::MaybeUninit::new(b'x'));
            let op = Box::into_raw(Op::new(&queue, 1, Some(image.clone()), OpBuffers::Read(buf), 8));
            // SAFETY: the operation was just created, and is finished only once.
            unsafe { finish(op, result) };
            queue.drain(|completed| {
                assert_eq!(completed.result, expected);
                let OpBuffers::Read(buf) = completed.buffers else { panic!("buffers of a read") };
                assert_eq!(buf.len(), len);
            });
        }
    }

    #[test]
    fn undrained_operations_are_freed_with_the_queue() {
        let (queue, image) = (CompletionQueue::new().unwrap(), Arc::new(()));
        let first = op(&queue, &image, 1);
        let second = op(&queue, &image, 2);
        drop(queue); // The shard exits while both operations are in flight.
        assert_eq!(Arc::strong_count(&image), 3);
        // SAFETY: `first` is still in flight, and is finished only once.
        unsafe { finish(first, 0) };
        assert_eq!(Arc::strong_count(&image), 3, "waits in the queue, which the second keeps alive");
        // SAFETY: `second` is still in flight, and is finished only once.
        unsafe { finish(second, 0) };
        assert_eq!(Arc::strong_count(&image), 1);
    }

    #[test]
    fn panic_in_drain_leaks_no_operations() {
        let (queue, image) = (CompletionQueue::new().unwrap(), Arc::new(()));
        for token in 0..3 {
            // SAFETY: each operation was just created, and is finished only once.
            unsafe { finish(op(&queue, &image, token), 0) };
        }
        let result =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| queue.drain(|_| panic!("planted"))));
        assert!(result.is_err());
        assert_eq!(Arc::strong_count(&image), 1);
    }

    /// Four threads push while one sleeps in `poll` and drains. Every operation arrives exactly once, and no wakeup is
    /// lost.
    #[test]
    fn concurrent_completions_arrive_once_and_in_order() {
        const EACH: u64 = 50_000;
        let (queue, image) = (CompletionQueue::new().unwrap(), Arc::new(()));
        let in_flight = Arc::new(AtomicUsize::new(0));
        let pushers: Vec<_> = (0..THREADS)
            .map(|thread| {
                let (queue, image, in_flight) = (queue.clone(), image.clone(), in_flight.clone());
                thread::spawn(move || {
                    for i in 0..EACH {
                        while in_flight.load(Ordering::Relaxed) > 64 {
                            thread::yield_now(); // lets the consumer fall asleep now and then
                        }
                        in_flight.fetch_add(1, Ordering::Relaxed);
                        // SAFETY: each operation was just created, and is finished only once.
                        unsafe { finish(op(&queue, &image, thread * EACH + i), 0) };
                    }
                })
            })
            .collect();
        let mut last = [None; THREADS as usize];
        let mut seen = 0;
        let mut sleeps = 0;
        while seen < THREADS * EACH {
            let count = queue.drain(|completed| {
                let (thread, i) = (completed.token / EACH, completed.token % EACH);
                let last = &mut last[thread as usize];
                assert_eq!(i, last.map_or(0, |l: u64| l + 1), "in order and once");
                *last = Some(i);
                seen += 1;
            });
            in_flight.fetch_sub(count, Ordering::Relaxed);
            if seen < THREADS * EACH && queue.prepare_sleep() {
                assert!(readable(&queue, 20_000), "lost wake after {seen}");
                queue.clear_wakeup();
                sleeps += 1;
            }
        }
        pushers.into_iter().for_each(|p| p.join().unwrap());
        assert!(sleeps > 0);
        assert_eq!(Arc::strong_count(&image), 1);
    }
}
