//! Detects that the commands which this daemon forwards for an LU stand still, because the LU has no owner or its writes
//! hang there. Such an LU is *stalled*, and must leave [memory](crate::memory) to the others.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::stale::limits::STALL_BOUND;

/// How long a report counts. Longer than the interval at which a waiting command repeats it.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// The progress of one LU's forwarded commands, over all connections. Times are in milliseconds since `created`.
#[derive(Debug)]
pub struct ForwardProgress {
    created: Instant,
    /// Until this time, a recent write proves that waiting commands are merely in a deep queue.
    advances_until: AtomicU64,
    stalled_until: AtomicU64,
}

impl ForwardProgress {
    pub(crate) fn new(created: Instant) -> Self {
        Self { created, advances_until: AtomicU64::new(0), stalled_until: AtomicU64::new(0) }
    }

    fn millis(&self, time: Instant) -> u64 {
        u64::try_from(time.saturating_duration_since(self.created).as_millis()).unwrap_or(u64::MAX)
    }

    /// Records that a forwarded write has succeeded.
    pub fn note_write(&self, now: Instant) {
        self.advances_until.store(self.millis(now + STALL_BOUND), Relaxed);
        self.end_stall();
    }

    /// Records that a command has waited unusually long for an owner, or for the owner's response.
    pub fn note_wait(&self, now: Instant) {
        if self.millis(now) >= self.advances_until.load(Relaxed) {
            self.stalled_until.store(self.millis(now + REPORT_LIFETIME), Relaxed);
        }
    }

    /// Discards the reports so far, as when the LU's owner has been found.
    pub fn end_stall(&self) {
        self.stalled_until.store(0, Relaxed);
    }

    /// Returns true if a command has just reported a wait, and no write has succeeded for the stall bound.
    pub fn is_stalled(&self, now: Instant) -> bool {
        let until = self.stalled_until.load(Relaxed);
        until > 0 && self.millis(now) < until
    }
}
