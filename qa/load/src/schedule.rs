//! The arrival times of an open-loop workload.

use std::time::{Duration, Instant};

/// Evenly spaced times at which a session's commands are due. A slow target does not shift them.
#[derive(Clone, Debug)]
pub struct Schedule {
    next: Instant,
    interval: Duration,
    left: u64,
}

impl Schedule {
    /// Schedules `rate` commands per second, from `start` on for `runtime`.
    ///
    /// # Panics
    /// Panics if `rate` is zero.
    #[must_use]
    pub fn new(start: Instant, rate: u32, runtime: Duration) -> Self {
        let left = (runtime.as_nanos() * u128::from(rate)).div_ceil(1_000_000_000) as u64;
        Self { next: start, interval: Duration::from_secs(1) / rate, left }
    }

    /// Returns the number of commands that have not been taken.
    #[must_use]
    pub const fn left(&self) -> u64 {
        self.left
    }

    /// Returns when the next command is due.
    #[must_use]
    pub fn next_due(&self) -> Option<Instant> {
        (self.left > 0).then_some(self.next)
    }

    /// Takes the next command if it is due at `now`, and returns when it became due.
    pub fn take(&mut self, now: Instant) -> Option<Instant> {
        let due = self.next_due().filter(|due| *due <= now)?;
        self.next += self.interval;
        self.left -= 1;
        Some(due)
    }
}
