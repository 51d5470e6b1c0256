//! The timer on which a shard checks its timeouts.

use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior};

/// The resolution of all timeouts.
const TICK: Duration = Duration::from_millis(250);

pub(super) struct Ticker {
    interval: Interval,
    was_skipped: bool,
}

impl Ticker {
    pub(super) fn new() -> Self {
        let mut interval = tokio::time::interval(TICK);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { interval, was_skipped: false }
    }

    /// Waits for the next tick. Skips one after a pause of this thread, because the replies that are waiting in the
    /// sockets must be read first. Cancel safe.
    pub(super) async fn tick(&mut self) {
        loop {
            let due = self.interval.tick().await;
            self.was_skipped = !self.was_skipped && due.elapsed() > TICK;
            if !self.was_skipped {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ticker_skips_a_tick_that_is_over_one_period_late_unless_it_skipped_the_previous_one() {
        let mut ticker = Ticker::new();
        ticker.tick().await;
        for (periods, is_due) in [(1u32, true), (1, true), (20, false), (20, true), (20, false), (1, true)] {
            tokio::time::sleep(TICK * periods).await;
            assert_eq!(tokio::time::timeout(TICK / 10, ticker.tick()).await.is_ok(), is_due);
        }
    }
}
