//! The time for which changes wait while their pool is full. `lusd/tasks/README.md` describes the wait.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The default of `lus_full_pool_wait`.
pub const DEFAULT_WAIT: Duration = Duration::from_secs(600);

/// The value of `lus_full_pool_wait`. All clones share it, and it can change while writes wait.
#[derive(Clone, Debug)]
pub struct FullPoolWait {
    /// `u64::MAX` stands for no limit.
    millis: Arc<AtomicU64>,
}

impl Default for FullPoolWait {
    fn default() -> Self {
        let wait = Self { millis: Arc::default() };
        wait.set(DEFAULT_WAIT);
        wait
    }
}

impl FullPoolWait {
    /// Changes the limit. [`Duration::MAX`] removes it.
    pub fn set(&self, limit: Duration) {
        self.millis.store(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the limit, if there is one.
    pub fn limit(&self) -> Option<Duration> {
        Some(self.millis.load(Relaxed)).filter(|millis| *millis != u64::MAX).map(Duration::from_millis)
    }

    /// Returns true if changes fail in a pool that has been full for this long.
    pub fn is_over(&self, full_for: Duration) -> bool {
        self.limit().is_some_and(|limit| full_for >= limit)
    }
}
