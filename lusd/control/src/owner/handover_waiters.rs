//! Tracks the LU tasks that wait for another daemon in a handover. Limits their combined polling rate, and measures the
//! time since the daemon that they wait for last released an LU.

use std::collections::HashMap;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::record::HANDOVER_TIMEOUT;
use lus_map::{Holder, InstanceKey};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Minimum average time between two polls, across all LU tasks that wait for a handover. It keeps a thousand waiting
/// tasks from slowing down the handovers with their polls.
const POLL_SPACING: Duration = Duration::from_millis(1);

/// The number of LU tasks waiting for a handover, and the progress of the daemons that they wait for.
#[derive(Default)]
pub struct HandoverWaiters {
    waiting: AtomicU32,
    /// When each other daemon instance last released an LU that this daemon was waiting for.
    progress: Mutex<HashMap<InstanceKey, Instant>>,
    #[cfg(feature = "simulation")]
    impatient: bool,
}

/// A guard that counts one LU task as waiting for a handover until the guard is dropped.
pub struct Waiter<'a>(&'a HandoverWaiters);

fn instance_of(holder: &Holder) -> InstanceKey {
    InstanceKey { id: holder.daemon.clone(), up_from: holder.up_from }
}

impl HandoverWaiters {
    /// Creates a tracker that reports every wait for a handover as already timed out. For the simulation.
    #[cfg(feature = "simulation")]
    pub fn impatient() -> Self {
        Self { impatient: true, ..Self::default() }
    }

    /// Counts the calling LU task as waiting for a handover until the returned guard is dropped.
    pub fn join(&self) -> Waiter<'_> {
        self.waiting.fetch_add(1, Relaxed);
        Waiter(self)
    }

    fn progress(&self) -> MutexGuard<'_, HashMap<InstanceKey, Instant>> {
        self.progress.lock()
    }

    /// Records that the daemon `holder` has released an LU, which restarts the timeout of all tasks that wait for that
    /// daemon.
    pub fn note_progress(&self, holder: &Holder) {
        let mut progress = self.progress();
        progress.retain(|_, at| at.elapsed() < HANDOVER_TIMEOUT);
        progress.insert(instance_of(holder), Instant::now());
    }

    /// Returns the time since the daemon `holder` last released an LU, or the time since `since` if that is shorter.
    pub fn idle(&self, holder: &Holder, since: Instant) -> Duration {
        #[cfg(feature = "simulation")]
        if self.impatient {
            return Duration::MAX;
        }
        self.progress().get(&instance_of(holder)).map_or(since, |at| since.max(*at)).elapsed()
    }
}

impl Waiter<'_> {
    /// Sleeps until the next poll: for `pause`, or longer if there are many waiters.
    pub async fn pause(&self, pause: Duration) {
        tokio::time::sleep(pause.max(POLL_SPACING * self.0.waiting.load(Relaxed))).await;
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn handovers_poll_slower_when_many_wait_and_their_timeout_restarts_if_the_holder_releases_an_lu() {
        let (queue, begun) = (HandoverWaiters::default(), Instant::now());
        let waiters: Vec<Waiter<'_>> = (0..500).map(|_| queue.join()).collect();
        waiters[0].pause(Duration::from_millis(20)).await;
        assert_eq!(begun.elapsed().as_millis(), 500);
        drop(waiters);
        let begun = Instant::now();
        queue.join().pause(Duration::from_millis(20)).await;
        assert_eq!(begun.elapsed().as_millis(), 20);

        let holder = |up_from| Holder {
            daemon: "a".parse().unwrap(),
            up_from: lus_map::Epoch(up_from),
            addr: "10.0.0.1:0/1".parse().unwrap(),
        };
        tokio::time::sleep(Duration::from_secs(29)).await;
        queue.note_progress(&holder(1));
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(queue.idle(&holder(1), begun).as_secs(), 2);
        assert_eq!(queue.idle(&holder(2), begun).as_secs(), 31, "another instance");
    }
}
