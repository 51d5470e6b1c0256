//! The op tracker. It keeps the slowest recent commands and the most recent slow commands, each with a latency
//! breakdown, for `ceph daemon`.
//!
//! A command that is faster than all tracked ones costs one comparison. Any other takes a lock, which is rare once the
//! list is full.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use lus_map::Timestamp;
use lusd_common::clock;
use parking_lot::{Mutex, MutexGuard};

use super::io::{Kind, Times};

/// Maximum number of commands in each of the two lists: the slowest commands, and the most recent slow commands.
pub const HISTORY_SIZE: usize = 20;
/// How long a command stays in the list of the slowest commands.
pub const HISTORY_DURATION: Duration = Duration::from_secs(600);
/// Latency from which a command counts as slow.
pub const SLOW_OP_THRESHOLD: Duration = Duration::from_secs(1);
/// Commands faster than this are never tracked.
const FLOOR: Duration = Duration::from_millis(1);

/// The type, range and result of a command.
#[derive(Clone, Copy, Debug)]
pub struct OpSummary {
    /// Read, write or other.
    pub kind: Kind,
    /// Byte offset within the LU.
    pub offset: u64,
    /// Number of bytes transferred or requested.
    pub bytes: u64,
    /// True if the command succeeded.
    pub good: bool,
}

/// A completed command in the op tracker.
#[derive(Clone, Debug)]
pub struct TrackedOp {
    /// The initiator's name.
    pub host: Arc<str>,
    /// The logical unit's name.
    pub lu: String,
    /// The command's type, range and result.
    pub what: OpSummary,
    /// Timestamps of the command's processing stages.
    pub times: Times,
    /// When the response was written to the socket.
    pub sent: Instant,
    /// Wall-clock time at which the command was received.
    pub initiated_at: Timestamp,
}

/// The latency breakdown of a command. The fields add up to its total latency.
#[derive(Clone, Copy, Debug)]
pub struct Waits {
    /// Time spent waiting for data from the host.
    pub socket: Duration,
    /// Time spent waiting before submission: for a range lock, QoS, a change of the LU's owner or a buffer.
    pub gate: Duration,
    /// Time spent in librbd and the OSDs.
    pub librbd: Duration,
    /// Time spent sending the response.
    pub send: Duration,
}

impl TrackedOp {
    /// Returns the time from receiving the command until its response was sent.
    pub fn took(&self) -> Duration {
        self.sent.saturating_duration_since(self.times.begun)
    }

    /// Returns the latency broken down by stage.
    pub fn waits(&self) -> Waits {
        let (socket, librbd) = (self.times.for_data, self.times.in_rados());
        let gate = self.times.took().saturating_sub(socket + librbd);
        Waits { socket, gate, librbd, send: self.sent.saturating_duration_since(self.times.ended) }
    }
}

#[derive(Debug, Default)]
struct Lists {
    slowest: Vec<TrackedOp>,
    slow: VecDeque<TrackedOp>,
}

/// Tracks the slowest recent commands and the most recent slow commands.
#[derive(Debug)]
pub struct OpTracker {
    /// Only commands slower than this many microseconds are tracked.
    floor_us: AtomicU64,
    lists: Mutex<Lists>,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Default for OpTracker {
    fn default() -> Self {
        Self { floor_us: AtomicU64::new(micros(FLOOR)), lists: Mutex::default() }
    }
}

impl OpTracker {
    fn lists(&self) -> MutexGuard<'_, Lists> {
        self.lists.lock()
    }

    /// Records a command whose response was sent at `sent`. `names` returns the host and LU names, and is called only
    /// if the command is slow enough to be tracked.
    #[inline]
    pub fn record(
        &self,
        what: OpSummary,
        times: Times,
        sent: Instant,
        names: impl FnOnce() -> Option<(Arc<str>, String)>,
    ) {
        if micros(sent.saturating_duration_since(times.begun)) > self.floor_us.load(Relaxed)
            && let Some(names) = names()
        {
            self.keep(what, times, sent, names);
        }
    }

    #[cold]
    fn keep(&self, what: OpSummary, times: Times, sent: Instant, (host, lu): (Arc<str>, String)) {
        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let initiated_at = Timestamp(micros(since_1970.saturating_sub(clock::since(times.begun))));
        let ended = TrackedOp { host, lu, what, times, sent, initiated_at };
        let mut lists = self.lists();
        if ended.took() >= SLOW_OP_THRESHOLD {
            if lists.slow.len() == HISTORY_SIZE {
                lists.slow.pop_front();
            }
            lists.slow.push_back(ended.clone());
        }
        let at = lists.slowest.partition_point(|other| other.took() >= ended.took());
        lists.slowest.insert(at, ended);
        lists.slowest.truncate(HISTORY_SIZE);
        self.set_floor(&lists);
    }

    fn set_floor(&self, lists: &Lists) {
        let fastest = lists.slowest.get(HISTORY_SIZE - 1).map_or(FLOOR, TrackedOp::took);
        // Only commands slower than `floor_us` are tracked. Cap it at `SLOW_OP_THRESHOLD`, so that the list of recent
        // slow commands misses none, even if all entries in the list of the slowest commands took longer.
        self.floor_us.store(micros(fastest.min(SLOW_OP_THRESHOLD)), Relaxed);
    }

    /// Drops entries older than `HISTORY_DURATION` from the list of the slowest commands. Call this periodically.
    pub fn expire(&self, now: Instant) {
        let mut lists = self.lists();
        lists.slowest.retain(|ended| now.saturating_duration_since(ended.sent) < HISTORY_DURATION);
        self.set_floor(&lists);
    }

    /// Returns the slowest recent commands, slowest first.
    pub fn slowest(&self) -> Vec<TrackedOp> {
        self.lists().slowest.clone()
    }

    /// Returns the most recent commands that took at least [`SLOW_OP_THRESHOLD`], oldest first.
    pub fn slow(&self) -> Vec<TrackedOp> {
        self.lists().slow.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a read that takes `ms` milliseconds. Its offset is also `ms`, to identify it.
    fn read(history: &OpTracker, begun: Instant, ms: u64) {
        let ended = begun + Duration::from_millis(ms);
        let times = Times { begun, for_data: Duration::ZERO, submitted: begun, ended };
        let what = OpSummary { kind: Kind::Read, offset: ms, bytes: 512, good: true };
        history.record(what, times, ended, || Some(("iqn.a:x".into(), "rbd/a".to_owned())));
    }

    #[test]
    fn slowest_operations_are_kept_until_they_expire() {
        let (history, begun) = (OpTracker::default(), Instant::now());
        let note = |ms: u64, at: Duration| read(&history, begun + at, ms);
        let kept = || history.slowest().iter().map(|ended| ended.what.offset).collect::<Vec<_>>();
        for ms in 0..100 {
            note(ms, Duration::ZERO);
        }
        assert_eq!(kept(), (80..100).rev().collect::<Vec<_>>());
        assert!(history.slow().is_empty());
        note(79, Duration::ZERO);
        assert_eq!(kept().last(), Some(&80));
        history.expire(begun + HISTORY_DURATION + SLOW_OP_THRESHOLD);
        assert!(kept().is_empty());
        note(79, HISTORY_DURATION);
        assert_eq!(kept(), [79]);
    }

    #[test]
    fn slow_history_keeps_the_most_recent_slow_operations() {
        let (history, begun) = (OpTracker::default(), Instant::now());
        for ms in (1001..1001 + 3 * HISTORY_SIZE as u64).rev() {
            read(&history, begun, ms);
        }
        let slow: Vec<u64> = history.slow().iter().map(|ended| ended.what.offset).collect();
        assert_eq!(
            (slow.len(), slow.last()),
            (HISTORY_SIZE, Some(&1001)),
            "the newest is kept although it is the fastest"
        );
    }
}
