//! Detects stalled shard threads, and tracks whether the whole daemon is isolated (barred from submitting any I/O).
//!
//! A thread can stall anywhere (swapped out, stopped, starved), including between the gate and librbd. The write that
//! it is about to submit is not in any table, and the initiator may time it out and write newer data through another
//! shard. So while a shard is stalled, no operation may enter the gate of an LU on which that shard has I/O in flight.
//! The stalled shard itself may not enter any gate until it has locked the ranges of its in-flight I/O.
//!
//! Each shard records a heartbeat, and checks the heartbeats of the others before it accepts new input. Detection
//! therefore depends only on the shard that is about to submit the conflicting I/O.
//!
//! Correctness: the detecting shard sets the stall flag and then reads the gate's counters, while the stalled shard
//! increments its counter and then reads the flag. So either the stalled shard sees the flag or it is seen in flight.
//! On resuming, it locks its ranges before clearing the flag, and other shards check the range locks after seeing the
//! flag clear.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use lusd_common::clock;

use crate::stale::limits::HEARTBEAT_TIMEOUT;

/// The heartbeat and stall flag of one shard, on their own cache line.
#[repr(align(128))]
#[derive(Debug, Default)]
struct Shard {
    /// Time of the last heartbeat in milliseconds since `begun`, plus one. 0 if the shard is not running.
    heartbeat: AtomicU64,
    stalled: AtomicBool,
}

/// Tracks the heartbeats of the shards (I/O threads), so that I/O that might race with a stalled shard's writes can be
/// blocked.
#[derive(Debug)]
pub struct StallDetector {
    /// Number of stalled shards, plus one while the daemon is isolated (barred from all I/O). If zero, the I/O path
    /// skips all further stall checks.
    count: AtomicU64,
    isolated: AtomicBool,
    shards: Box<[Shard]>,
    begun: Instant,
}

impl StallDetector {
    /// Creates a detector for `shards` shards, none of them stalled.
    pub fn new(shards: usize) -> Self {
        Self {
            count: AtomicU64::new(0),
            isolated: AtomicBool::new(false),
            shards: (0..shards).map(|_| Shard::default()).collect(),
            begun: clock::now(),
        }
    }

    fn set(&self, flag: &AtomicBool, still: bool) {
        if flag.swap(still, SeqCst) == still {
            return;
        }
        if still {
            self.count.fetch_add(1, SeqCst);
        } else {
            self.count.fetch_sub(1, SeqCst);
        }
    }

    /// Returns whether the daemon is isolated, which blocks I/O on all shards.
    #[inline]
    pub fn is_isolated(&self) -> bool {
        self.isolated.load(SeqCst)
    }

    /// Sets or clears the daemon's isolated state, in which no shard may submit I/O.
    pub fn set_isolated(&self, isolated: bool) {
        self.set(&self.isolated, isolated);
    }

    /// Returns whether any shard is stalled or the whole daemon is barred from I/O (one atomic load). Call it after
    /// incrementing the LU's in-flight counter and before checking range locks.
    #[inline]
    pub(super) fn any(&self) -> bool {
        self.count.load(SeqCst) > 0
    }

    /// Returns whether an operation on `shard` must wait: the whole daemon is barred from I/O, `shard` is marked
    /// stalled, or another stalled shard has I/O in flight on the LU according to `is_inside`.
    #[cold]
    pub(super) fn blocks_entry(&self, shard: usize, is_inside: impl Fn(usize) -> bool) -> bool {
        let is_still = |index: usize| self.shards[index].stalled.load(SeqCst);
        self.is_isolated()
            || is_still(shard)
            || (0..self.shards.len()).any(|other| is_still(other) && is_inside(other))
    }

    /// Returns whether `shard` stalled between `before` and `now`, or has been marked stalled. If so, the shard must
    /// lock the ranges of all its in-flight I/O and then call [`StallDetector::resume`].
    #[inline]
    pub fn has_stalled(&self, shard: usize, before: Instant, now: Instant) -> bool {
        now.saturating_duration_since(before) > HEARTBEAT_TIMEOUT || self.shards[shard].stalled.load(SeqCst)
    }

    /// Records a heartbeat of `shard`, which shows that its thread is not stalled. The shard must not be in the middle
    /// of a submission: all its in-flight operations must be in its operation table.
    #[inline]
    pub fn heartbeat(&self, shard: usize, now: Instant) {
        self.shards[shard].heartbeat.store(self.timestamp_ms(now), Relaxed);
    }

    /// Records a heartbeat after a stall, and clears the shard's stall flag.
    #[cold]
    pub fn resume(&self, shard: usize, now: Instant) {
        self.heartbeat(shard, now);
        self.set(&self.shards[shard].stalled, false);
    }

    /// Stops monitoring `shard`, which is exiting and has no I/O in flight.
    pub fn unregister(&self, shard: usize) {
        self.shards[shard].heartbeat.store(0, Relaxed);
        self.set(&self.shards[shard].stalled, false);
    }

    /// Marks every shard with an overdue heartbeat as stalled, except the calling shard `own`.
    pub fn scan(&self, own: usize, now: Instant) {
        let latest = self.timestamp_ms(now).saturating_sub(HEARTBEAT_TIMEOUT.as_millis() as u64);
        for (index, shard) in self.shards.iter().enumerate() {
            let ran = shard.heartbeat.load(Relaxed);
            if index != own && ran != 0 && ran < latest {
                self.set(&shard.stalled, true);
            }
        }
    }

    /// Returns whether `shard` is marked stalled.
    pub fn is_stalled(&self, shard: usize) -> bool {
        self.shards[shard].stalled.load(SeqCst)
    }

    fn timestamp_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.begun).as_millis() as u64 + 1
    }
}
