//! Notices that the wall clock was set back.
//!
//! librados dates its cephx tickets by the wall clock, and in Ceph 16 also its timers. A step back postpones the renewal of
//! tickets, the search for a monitor and the reports to the manager by the length of the step. Only a new client recovers.

use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};

/// A smaller step is harmless: the manager keeps a daemon's report for a minute, and tickets are renewed 15 minutes early.
const STEP_MIN: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_secs(1);

/// Compares the wall clock with the monotonic clock. Create it before the RADOS clients that it stands for.
#[derive(Clone, Debug)]
pub struct WallClock {
    read: fn() -> SystemTime,
    /// The reading that was furthest ahead of the monotonic clock. librados may have set a timer then.
    furthest: (SystemTime, Instant),
}

impl Default for WallClock {
    fn default() -> Self {
        Self::reading(SystemTime::now)
    }
}

impl WallClock {
    fn reading(read: fn() -> SystemTime) -> Self {
        Self { read, furthest: (read(), Instant::now()) }
    }

    /// Resolves with the size of the step once the clock has been set back. Cancel-safe.
    pub async fn until_set_back(&mut self) -> Duration {
        loop {
            sleep(INTERVAL).await;
            // In this order, a pause of the process between two readings cannot look like a step back.
            let expected = self.furthest.0 + self.furthest.1.elapsed();
            let now = (self.read)();
            match expected.duration_since(now) {
                Ok(step) if step >= STEP_MIN => return step,
                Ok(_) => {}
                Err(_) => self.furthest = (now, Instant::now()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::timeout;

    use super::*;

    thread_local! {
        /// The start of the test, and the seconds by which the wall clock is ahead.
        static CLOCK: Cell<(Instant, u64)> = Cell::new((Instant::now(), 0));
    }

    /// The step that is found if the clock is ahead by each of `offsets` for an hour.
    async fn step(first: u64, offsets: &[u64]) -> Option<u64> {
        let start = Instant::now();
        CLOCK.set((start, first));
        let mut clock = WallClock::reading(|| {
            let (start, offset) = CLOCK.get();
            SystemTime::UNIX_EPOCH + start.elapsed() + Duration::from_secs(offset)
        });
        for offset in offsets {
            CLOCK.set((start, *offset));
            if let Ok(step) = timeout(Duration::from_secs(3600), clock.until_set_back()).await {
                return Some(step.as_secs());
            }
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn only_large_steps_back_count_also_after_a_step_forward() {
        assert_eq!(step(100, &[100, 71, 30_000]).await, None);
        assert_eq!(step(30_000, &[0]).await, Some(30_000));
        assert_eq!(step(0, &[30_000, 0]).await, Some(30_000));
        assert_eq!(step(100, &[80, 60]).await, Some(40));
    }
}
