//! Range locks of an LU, and their waiters.
//!
//! An exclusive operation (COMPARE AND WRITE) locks its range and then waits for all operations that entered the gate
//! earlier. Later overlapping operations are blocked until the lock is released. I/O to the rest of the LU continues.
//!
//! Earlier operations are awaited without keeping a list of them, as in sleepable RCU. Each operation is counted in one
//! of two in-flight counters ("lanes"); the waiter switches new operations to the other lane and lets the old one
//! drain. An operation that reads the lane index before the switch and increments afterwards may land in the old lane.
//! But the operation increments before it checks the range locks, so it sees the lock of any waiter that did not count
//! it.
//!
//! An in-flight operation that locks its ranges later (an aborted write or an UNMAP, for example) leaves its lane, so that it
//! delays only overlapping operations. Its ranges are locked even if they overlap existing locks, and an exclusive
//! operation on them waits for it.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use lusd_scsi::Range;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Identifies a range lock. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RangeLockId(NonZeroU64);

#[derive(Default)]
struct Table {
    last: u64,
    ranges: Vec<(RangeLockId, Range)>,
    /// Wakers of blocked connections. Deduplicated, so the number of connections bounds the list.
    waiting: Vec<Arc<Notify>>,
}

/// The range locks of one LU.
#[derive(Default)]
pub(super) struct RangeLocks {
    active: AtomicUsize,
    table: Mutex<Table>,
    releases: AtomicU64,
    /// Index (0 or 1) of the gate's in-flight counter ("lane") in which new operations are counted.
    lane: AtomicUsize,
    /// `begun` counts the drains of the in-flight counters that `synchronize` has started, to wait for earlier
    /// operations. `ended` is the sequence number of the last drain that completed.
    begun: AtomicU64,
    ended: AtomicU64,
    drain_lock: tokio::sync::Mutex<()>,
}

impl RangeLocks {
    /// Returns the index of the in-flight counter ("lane") in which a new operation must be counted.
    #[inline]
    pub(super) fn lane(&self) -> usize {
        self.lane.load(SeqCst)
    }

    /// Returns whether any range is locked (one atomic load). Call it after incrementing the in-flight counter.
    #[inline]
    pub(super) fn any(&self) -> bool {
        self.active.load(SeqCst) > 0
    }

    /// Returns how often a lock has been released.
    #[inline]
    pub(super) fn releases(&self) -> u64 {
        self.releases.load(SeqCst)
    }

    /// Returns whether any of `ranges` is locked. If so, `waker` is notified when a lock is released.
    #[cold]
    pub(super) fn conflicts(&self, ranges: &[Range], waker: &Arc<Notify>) -> bool {
        self.table().conflicts(ranges, waker)
    }

    /// Locks `ranges` unless they overlap an existing lock. On conflict, `waker` is notified when a lock is released.
    pub(super) fn try_lock(&self, ranges: &[Range], waker: &Arc<Notify>) -> Option<RangeLockId> {
        let mut table = self.table();
        if table.conflicts(ranges, waker) {
            return None;
        }
        Some(self.add(&mut table, ranges))
    }

    /// Locks `ranges` for an operation that is already in flight on them, even if they overlap other locks.
    pub(super) fn force_lock(&self, ranges: &[Range]) -> RangeLockId {
        self.add(&mut self.table(), ranges)
    }

    fn add(&self, table: &mut Table, ranges: &[Range]) -> RangeLockId {
        table.last += 1;
        let id = RangeLockId(NonZeroU64::new(table.last).expect("counted from 1"));
        table.ranges.extend(ranges.iter().map(|range| (id, *range)));
        self.active.store(table.ranges.len(), SeqCst);
        id
    }

    /// Returns whether another lock overlaps the ranges of `id`.
    pub(super) fn is_shared(&self, id: RangeLockId) -> bool {
        let table = self.table();
        let of = |wanted: bool| table.ranges.iter().filter(move |(held, _)| (*held == id) == wanted);
        of(true).any(|(_, own)| of(false).any(|(_, other)| own.overlaps(other)))
    }

    /// Releases the lock `id`, if it still exists, and wakes all waiters.
    pub(super) fn unlock(&self, id: RangeLockId) {
        self.retain(|held| held != id);
    }

    /// Releases all locks.
    pub(super) fn clear(&self) {
        self.retain(|_| false);
    }

    fn retain(&self, keep: impl Fn(RangeLockId) -> bool) {
        let waiting = {
            let mut table = self.table();
            table.ranges.retain(|(held, _)| keep(*held));
            self.active.store(table.ranges.len(), SeqCst);
            self.releases.fetch_add(1, SeqCst);
            std::mem::take(&mut table.waiting)
        };
        waiting.iter().for_each(|waker| waker.notify_one());
    }

    /// Waits until every operation that was counted in one of the two in-flight counters (lanes 0 and 1) before this
    /// call is no longer counted there. `emptied` must wait until the given lane's count is zero.
    pub(super) async fn synchronize<F: Future<Output = ()>>(&self, emptied: impl Fn(usize) -> F) {
        let before = self.begun.load(SeqCst);
        let _guard = self.drain_lock.lock().await;
        if self.ended.load(SeqCst) > before {
            return; // a drain that started after this call has already completed
        }
        let number = self.begun.fetch_add(1, SeqCst) + 1;
        let lane = self.lane();
        emptied(1 - lane).await; // operations that joined the old lane late, after the previous switch
        self.lane.store(1 - lane, SeqCst);
        emptied(lane).await;
        self.ended.store(number, SeqCst);
    }

    /// Acquires the mutex that protects the table of range locks.
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

impl Table {
    fn conflicts(&mut self, ranges: &[Range], waker: &Arc<Notify>) -> bool {
        let held = self.ranges.iter().any(|(_, claimed)| ranges.iter().any(|range| range.overlaps(claimed)));
        if held && !self.waiting.iter().any(|waiting| Arc::ptr_eq(waiting, waker)) {
            self.waiting.push(waker.clone());
        }
        held
    }
}
