//! I/O statistics of one connection for one LU, updated when a command completes.
//!
//! Only the connection's shard writes the counters, with plain loads and stores, so counting needs no lock and no
//! atomic read-modify-write. A reader may see a command's bytes before its latency, or the reverse.
//!
//! Latencies use timestamps that the connection already has, so counting never reads the clock.

use std::ops::{AddAssign, Sub};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use lusd_scsi::BlockOp;

/// Upper bounds of the latency histogram's buckets, in microseconds. One more bucket holds everything above the last
/// bound.
pub const BOUNDS_US: [u64; 8] = [500, 1_000, 2_000, 5_000, 10_000, 20_000, 100_000, 1_000_000];
/// Number of histogram buckets.
pub const BUCKETS: usize = BOUNDS_US.len() + 1;

/// Number of possible sense keys. The field is four bits wide.
pub const SENSE_KEYS: usize = 16;

/// The categories in which commands are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A command that reads data for the host.
    Read,
    /// A command that writes data sent by the host.
    Write,
    /// Any other command: discard, zeroing, flush, verify or reservation.
    Other,
}

/// All categories, in discriminant order.
pub const KINDS: [Kind; 3] = [Kind::Read, Kind::Write, Kind::Other];

impl Kind {
    /// Returns the category of a block operation.
    #[inline]
    pub fn of(op: &BlockOp) -> Self {
        match op {
            BlockOp::Read(_) => Self::Read,
            BlockOp::Write { .. }
            | BlockOp::WriteVerify { .. }
            | BlockOp::WriteAtomic(_)
            | BlockOp::CompareAndWrite(_)
            | BlockOp::OrWrite(_) => Self::Write,
            _ => Self::Other,
        }
    }
}

/// Timestamps of a command's processing stages.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// When the daemon received the command.
    pub begun: Instant,
    /// How long the command waited for the host's data.
    pub for_data: Duration,
    /// When the command was submitted to RADOS.
    pub submitted: Instant,
    /// When the command completed.
    pub ended: Instant,
}

impl Times {
    /// Returns the time from receipt to completion.
    #[inline]
    pub fn took(&self) -> Duration {
        self.ended.saturating_duration_since(self.begun)
    }

    /// Returns the part of the latency that was spent in RADOS.
    #[inline]
    pub fn in_rados(&self) -> Duration {
        self.ended.saturating_duration_since(self.submitted.max(self.begun))
    }
}

/// Counters for one category of commands.
#[derive(Debug, Default)]
struct KindCounters {
    /// The latency histogram. The buckets add up to the number of commands.
    took: [AtomicU64; BUCKETS],
    bytes: AtomicU64,
    nanos: AtomicU64,
    /// The part of `nanos` that was spent in RADOS.
    rados_nanos: AtomicU64,
}

/// I/O statistics of one connection for one LU. Only the connection's shard may update them.
#[derive(Debug, Default)]
pub struct IoStats {
    sides: [KindCounters; KINDS.len()],
    failed: AtomicU64,
    changes: AtomicU64,
}

/// Adds to a counter without an atomic read-modify-write. No update is lost, because there is only one writer.
#[inline]
fn add(cell: &AtomicU64, n: u64) {
    cell.store(cell.load(Relaxed).wrapping_add(n), Relaxed);
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl IoStats {
    /// Counts a successful command that transferred `bytes` and completed immediately.
    #[inline]
    pub fn record_immediate(&self, kind: Kind, bytes: u64) {
        let side = &self.sides[kind as usize];
        add(&side.took[0], 1);
        add(&side.bytes, bytes);
    }

    /// Counts a successful command that transferred `bytes`, with its latency.
    pub fn record_success(&self, kind: Kind, bytes: u64, times: Times) {
        let (side, took) = (&self.sides[kind as usize], times.took());
        let us = took.as_micros();
        let bucket = BOUNDS_US.iter().position(|bound| us <= u128::from(*bound)).unwrap_or(BUCKETS - 1);
        add(&side.took[bucket], 1);
        add(&side.bytes, bytes);
        add(&side.nanos, nanos(took));
        add(&side.rados_nanos, nanos(times.in_rados()));
    }

    /// Counts a failed command.
    #[cold]
    pub fn record_failure(&self) {
        add(&self.failed, 1);
    }

    /// Counts a command that has changed blocks or has tried to, in addition to its category.
    #[inline]
    pub fn record_change(&self) {
        add(&self.changes, 1);
    }

    /// Returns the current values of the counters.
    pub fn sums(&self) -> Sums {
        let side = |side: &KindCounters| KindSums {
            took: std::array::from_fn(|bucket| side.took[bucket].load(Relaxed)),
            bytes: side.bytes.load(Relaxed),
            nanos: side.nanos.load(Relaxed),
            rados_nanos: side.rados_nanos.load(Relaxed),
        };
        Sums {
            sides: std::array::from_fn(|kind| side(&self.sides[kind])),
            failed: self.failed.load(Relaxed),
            changes: self.changes.load(Relaxed),
            errors: [0; SENSE_KEYS],
        }
    }
}

/// Totals for one category of commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KindSums {
    /// The latency histogram, with the buckets of [`BOUNDS_US`].
    pub took: [u64; BUCKETS],
    /// Bytes transferred.
    pub bytes: u64,
    /// Total latency from receipt to completion, in nanoseconds.
    pub nanos: u64,
    /// The part of `nanos` that was spent in RADOS.
    pub rados_nanos: u64,
}

impl KindSums {
    /// Returns the number of commands.
    pub fn count(&self) -> u64 {
        self.took.iter().fold(0, |sum, n| sum.wrapping_add(*n))
    }
}

/// A snapshot of I/O statistics, or the sum of several snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    sides: [KindSums; KINDS.len()],
    /// Number of failed commands.
    pub failed: u64,
    /// Number of commands that have changed blocks or have tried to, including discards and copies.
    pub changes: u64,
    /// Errors returned to hosts, by sense key. These are counted per LU, not per connection.
    pub errors: [u64; SENSE_KEYS],
}

impl Sums {
    /// Creates totals that contain only error counts.
    pub fn of_errors(errors: [u64; SENSE_KEYS]) -> Self {
        Self { errors, ..Self::default() }
    }

    /// Returns the totals of the successful commands in one category.
    pub fn of(&self, kind: Kind) -> &KindSums {
        &self.sides[kind as usize]
    }

    fn each(mut self, other: &Self, join: impl Fn(u64, u64) -> u64) -> Self {
        for (side, other) in self.sides.iter_mut().zip(&other.sides) {
            side.took.iter_mut().zip(&other.took).for_each(|(n, other)| *n = join(*n, *other));
            side.bytes = join(side.bytes, other.bytes);
            side.nanos = join(side.nanos, other.nanos);
            side.rados_nanos = join(side.rados_nanos, other.rados_nanos);
        }
        self.failed = join(self.failed, other.failed);
        self.changes = join(self.changes, other.changes);
        self.errors.iter_mut().zip(&other.errors).for_each(|(n, other)| *n = join(*n, *other));
        self
    }

    /// Returns the additive inverse: adding it to `self` gives zero, with wrapping arithmetic.
    pub fn negative(&self) -> Self {
        Self::default().each(self, u64::wrapping_sub)
    }
}

impl AddAssign<&Self> for Sums {
    fn add_assign(&mut self, other: &Self) {
        *self = self.each(other, u64::wrapping_add);
    }
}

impl Sub<&Self> for Sums {
    type Output = Self;

    /// Returns the increase since `before`, or zero for a counter that has been reset.
    fn sub(self, before: &Self) -> Self {
        self.each(before, u64::saturating_sub)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completions_are_counted_by_kind_and_latency() {
        let stats = IoStats::default();
        let begun = Instant::now();
        let times = |submitted, ended| Times {
            begun,
            for_data: Duration::ZERO,
            submitted: begun + Duration::from_micros(submitted),
            ended: begun + Duration::from_micros(ended),
        };
        stats.record_immediate(Kind::Read, 4096);
        stats.record_success(Kind::Read, 4096, times(100, 500));
        stats.record_success(Kind::Read, 512, times(0, 501));
        stats.record_success(Kind::Write, 7, times(0, 2_000_000));
        stats.record_failure();
        let sums = stats.sums();
        let reads = sums.of(Kind::Read);
        assert_eq!((reads.count(), reads.bytes, reads.took[0], reads.took[1]), (3, 8704, 2, 1));
        assert_eq!((reads.nanos, reads.rados_nanos), (1_001_000, 901_000));
        assert_eq!(sums.of(Kind::Write).took[BUCKETS - 1], 1);
        assert_eq!((sums.of(Kind::Other).count(), sums.failed), (0, 1));
        let mut twice = sums;
        twice += &sums;
        assert_eq!(twice - &sums, sums);
        assert_eq!((sums - &twice).of(Kind::Read).count(), 0, "subtraction saturates at zero");
    }

    #[test]
    fn write_zeroes_and_flush_are_counted_as_other_rather_than_as_writes() {
        let range = lusd_scsi::Range { offset: 0, len: 512 };
        assert_eq!(Kind::of(&BlockOp::Read(range)), Kind::Read);
        assert_eq!(Kind::of(&BlockOp::Write { range, fua: false }), Kind::Write);
        assert_eq!(Kind::of(&BlockOp::WriteZeroes { range, may_unmap: true }), Kind::Other);
        assert_eq!(Kind::of(&BlockOp::Flush), Kind::Other);
    }
}
