//! Tracks slow RADOS operations per LU, to detect when an LU is unresponsive.
//!
//! The command path is not involved: once a second, each shard scans its in-flight operations and records the oldest
//! slow one here.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use lus_map::LuId;
use parking_lot::{Mutex, MutexGuard};

/// An LU counts as unresponsive once an operation has been in flight this long. Healthy writes take milliseconds, and
/// after this delay the initiator may soon time the command out (see `stale::limits::INITIATOR_TIMEOUT_MIN`).
pub const SLOW_OP_THRESHOLD: Duration = Duration::from_secs(3);

/// An in-flight operation is only overdue once it has taken this many times as long as the slowest operation that
/// completed recently. Until then, the LU counts as busy rather than unresponsive.
const BUSY_FACTOR: u32 = 2;

/// The slow-operation state of one LU.
#[derive(Debug)]
pub struct SlowOpState {
    /// The LU's id.
    pub lu: LuId,
    /// `POOL/IMAGE`, for log and health messages.
    pub name: String,
    /// Per shard, the start time of the oldest overdue operation.
    late: Mutex<Box<[Option<Instant>]>>,
    /// True if any shard has an overdue operation.
    unresponsive: AtomicBool,
    /// Completion time and duration of the slowest recently completed operation.
    slowest: Mutex<Option<(Instant, Duration)>>,
}

impl SlowOpState {
    /// Creates the state of a responsive LU, with one slot per shard.
    pub fn new(lu: LuId, name: String, shards: usize) -> Self {
        let late = Mutex::new(vec![None; shards].into());
        Self { lu, name, late, unresponsive: AtomicBool::new(false), slowest: Mutex::new(None) }
    }

    /// Records the completion of an operation that started at `since`. Only called for operations that ran long enough
    /// for the periodic slow-operation scan to see them.
    #[cold]
    pub fn record_slow_completion(&self, since: Instant, now: Instant) {
        let took = now.saturating_duration_since(since);
        let mut slowest = self.slowest.lock();
        if slowest.is_none_or(|(ended, longest)| took >= longest || now > ended + SLOW_OP_THRESHOLD) {
            *slowest = Some((now, took));
        }
    }

    /// Returns whether an operation in flight since `since` has taken so long that the LU counts as unresponsive.
    pub fn is_overdue(&self, since: Instant, now: Instant) -> bool {
        let age = now.saturating_duration_since(since);
        if age < SLOW_OP_THRESHOLD {
            return false;
        }
        let slowest = *self.slowest.lock();
        slowest.is_none_or(|(ended, took)| now > ended + SLOW_OP_THRESHOLD || age > took * BUSY_FACTOR)
    }

    fn late(&self) -> MutexGuard<'_, Box<[Option<Instant>]>> {
        self.late.lock()
    }

    /// Records the result of a shard's scan: the start time of its oldest overdue operation, if any. Returns the new
    /// value of [`SlowOpState::unresponsive_since`].
    pub fn record_scan(&self, shard: usize, since: Option<Instant>) -> Option<Instant> {
        let mut late = self.late();
        late[shard] = since;
        let oldest = late.iter().flatten().min().copied();
        self.unresponsive.store(oldest.is_some(), Relaxed);
        oldest
    }

    /// Returns the start time of the oldest overdue operation, or `None` if the LU is responsive. Takes a lock, so
    /// avoid it on the command path.
    pub fn unresponsive_since(&self) -> Option<Instant> {
        self.late().iter().flatten().min().copied()
    }

    /// Returns whether any operation is overdue. Costs one atomic load.
    #[inline]
    pub fn is_unresponsive(&self) -> bool {
        self.unresponsive.load(Relaxed)
    }
}

/// Result of one scan: the oldest slow operation of each LU.
#[derive(Default)]
pub struct SlowOpScan(pub(crate) HashMap<LuId, (Arc<SlowOpState>, Instant)>);

impl SlowOpScan {
    /// Adds an in-flight operation to the scan and returns true if it is slow. `seen` holds the time at which a scan
    /// first saw the operation.
    pub fn check(&mut self, answers: &Arc<SlowOpState>, seen: &mut Option<Instant>, now: Instant) -> bool {
        let since = *seen.get_or_insert(now);
        let late = answers.is_overdue(since, now);
        if late {
            let oldest = self.0.entry(answers.lu).or_insert_with(|| (answers.clone(), since));
            oldest.1 = oldest.1.min(since);
        }
        late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lu_is_unresponsive_since_the_earliest_time_that_any_shard_reports() {
        let slow_ops = SlowOpState::new(LuId(uuid::Uuid::from_u128(7)), "rbd/a".to_owned(), 2);
        let begun = Instant::now();
        let later = begun + Duration::from_secs(1);
        assert_eq!((slow_ops.is_unresponsive(), slow_ops.unresponsive_since()), (false, None));
        assert_eq!(slow_ops.record_scan(1, Some(later)), Some(later));
        assert_eq!(slow_ops.record_scan(0, Some(begun)), Some(begun));
        assert!(slow_ops.is_unresponsive());
        assert_eq!(slow_ops.record_scan(0, None), Some(later));
        assert_eq!(slow_ops.record_scan(1, None), None);
        assert!(!slow_ops.is_unresponsive());
    }

    #[test]
    fn slow_operation_does_not_make_its_lu_unresponsive_while_similarly_slow_ones_complete() {
        let slow_ops = SlowOpState::new(LuId(uuid::Uuid::from_u128(7)), "rbd/a".to_owned(), 1);
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!((slow_ops.is_overdue(begun, at(2)), slow_ops.is_overdue(begun, at(3))), (false, true));
        slow_ops.record_slow_completion(begun, at(4));
        slow_ops.record_slow_completion(at(3), at(5));
        assert_eq!((slow_ops.is_overdue(begun, at(7)), slow_ops.is_overdue(at(1), at(7))), (false, false));
        assert!(slow_ops.is_overdue(begun, at(8)), "no operation has completed recently");
        slow_ops.record_slow_completion(at(8), at(9));
        assert_eq!((slow_ops.is_overdue(at(7), at(9)), slow_ops.is_overdue(at(6), at(9))), (false, true));
    }
}
