//! Limits concurrent image opens and closes per pool, so that a hung pool does not delay the others.
//!
//! Each [`Urgency`] has its own permits, so an LU that hosts wait for never queues behind idle ones. Less urgent
//! takeovers also leave the CPU and the OSDs to it.

use lusd_ceph::PoolSemaphores;
use std::sync::{Arc, Weak};
use std::time::Duration;

use lus_map::Lu;
use lusd_block::waiters::{OwnerWaiters, Urgency};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::pool_of;

/// Poll interval while waiting for other takeovers in a pool.
const FREE_POLL: Duration = Duration::from_millis(10);
/// The longest time for which a takeover defers to more urgent ones, and for which it has precedence itself. It covers
/// a fence, and limits the effect of an image that hangs.
const PRECEDENCE_MAX: Duration = Duration::from_secs(3);

/// A running takeover that less urgent ones in its pool defer to.
struct Precedence {
    pool: String,
    urgency: Urgency,
    until: Instant,
}

/// A takeover's permission to run. The default has no permit and no precedence.
#[derive(Default)]
pub(super) struct Admission {
    pub(super) permit: Option<OwnedSemaphorePermit>,
    precedence: Option<Arc<Precedence>>,
}

impl Admission {
    /// Returns whether the takeover was admitted because I/O is waiting for it.
    pub(super) fn is_for_io(&self) -> bool {
        self.precedence.as_ref().is_some_and(|precedence| precedence.urgency == Urgency::Io)
    }
}

/// One semaphore per pool and urgency, created on demand.
pub struct PerPoolSemaphore {
    semaphores: PoolSemaphores<(String, Urgency)>,
    urgent: Mutex<Vec<Weak<Precedence>>>,
}

impl PerPoolSemaphore {
    /// Allows `parallel` concurrent operations of each urgency in each pool.
    pub fn new(parallel: usize) -> Self {
        Self { semaphores: PoolSemaphores::new(parallel), urgent: Mutex::default() }
    }

    /// Waits for a permit for work other than a takeover.
    pub(super) async fn acquire(&self, lu: &Lu) -> Option<OwnedSemaphorePermit> {
        self.semaphore(&pool_of(lu), Urgency::Idle).acquire_owned().await.ok()
    }

    /// Waits until a takeover in `pool` may run. The takeover changes queues if its LU becomes more urgent.
    pub(super) async fn admit(&self, pool: &str, waiters: &OwnerWaiters) -> Admission {
        loop {
            let urgency = waiters.urgency();
            tokio::select! {
                biased;
                () = waiters.until_above(urgency) => {}
                admission = self.admit_as(pool, urgency) => return admission,
            }
        }
    }

    async fn admit_as(&self, pool: &str, urgency: Urgency) -> Admission {
        let permit = self.semaphore(pool, urgency).acquire_owned().await.ok();
        let end = Instant::now() + PRECEDENCE_MAX;
        while self.has_more_urgent(pool, urgency) && Instant::now() < end {
            tokio::time::sleep(FREE_POLL).await;
        }
        let precedence = (urgency > Urgency::Idle).then(|| {
            Arc::new(Precedence { pool: pool.to_owned(), urgency, until: Instant::now() + PRECEDENCE_MAX })
        });
        self.urgent.lock().extend(precedence.as_ref().map(Arc::downgrade));
        Admission { permit, precedence }
    }

    fn has_more_urgent(&self, pool: &str, urgency: Urgency) -> bool {
        let (mut urgent, now) = (self.urgent.lock(), Instant::now());
        urgent.retain(|other| other.strong_count() > 0);
        let mut running = urgent.iter().filter_map(Weak::upgrade);
        running.any(|other| other.urgency > urgency && now < other.until && other.pool == pool)
    }

    /// Waits until no takeover with waiting I/O holds a permit of `pool`, or until `end`. Takes no permit itself.
    pub(super) async fn wait_idle(&self, pool: &str, end: Instant) {
        let semaphore = self.semaphore(pool, Urgency::Io);
        while semaphore.available_permits() < self.semaphores.permits() && Instant::now() < end {
            tokio::time::sleep(FREE_POLL).await;
        }
    }

    fn semaphore(&self, pool: &str, urgency: Urgency) -> Arc<Semaphore> {
        self.semaphores.of((pool.to_owned(), urgency))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiters(urgency: Urgency) -> OwnerWaiters {
        let waiters = OwnerWaiters::default();
        waiters.report(urgency);
        waiters
    }

    #[tokio::test(start_paused = true)]
    async fn takeover_defers_for_a_limited_time_and_only_to_more_urgent_ones_of_its_pool() {
        use Urgency::{Idle, Io, PathCheck};
        for (running, held_ms, pool, next, expected_ms) in [
            (Io, 295, "rbd", PathCheck, 300),
            (PathCheck, 295, "rbd", Idle, 300),
            (Io, 60_000, "rbd", Idle, 3000),
            (Io, 295, "other", Idle, 0),
            (Io, 295, "rbd", Io, 0),
            (PathCheck, 295, "rbd", Io, 0),
        ] {
            let (semaphore, begun) = (PerPoolSemaphore::new(2), Instant::now());
            let admission = semaphore.admit("rbd", &waiters(running)).await;
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(held_ms)).await;
                drop(admission);
            });
            for _ in 0..2 {
                semaphore.admit(pool, &waiters(next)).await;
                assert_eq!(begun.elapsed().as_millis(), expected_ms, "{next:?} after {running:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_idle_returns_when_the_pools_permits_are_released_or_at_the_deadline() {
        for (pool, held_ms, expected_ms) in [("rbd", 295, 300), ("rbd", 60_000, 1000), ("other", 295, 0)] {
            let (semaphore, begun) = (PerPoolSemaphore::new(4), Instant::now());
            let permit = semaphore.semaphore("rbd", Urgency::Io).acquire_owned().await;
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(held_ms)).await;
                drop(permit);
            });
            semaphore.wait_idle(pool, begun + Duration::from_secs(1)).await;
            assert_eq!(begun.elapsed().as_millis(), expected_ms);
        }
    }
}
