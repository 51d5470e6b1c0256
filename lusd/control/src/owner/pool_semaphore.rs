//! Limits concurrent image opens and closes per pool, so that a hung pool does not delay the others.

use lusd_ceph::PoolSemaphores;
use std::sync::Arc;
use std::time::Duration;

use lus_map::Lu;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::pool_of;

/// Poll interval while waiting for all permits of a pool to be released.
const FREE_POLL: Duration = Duration::from_millis(10);

/// One semaphore per pool, created on demand.
pub struct PerPoolSemaphore(PoolSemaphores<String>);

impl PerPoolSemaphore {
    /// Allows `parallel` concurrent operations in each pool.
    pub fn new(parallel: usize) -> Self {
        Self(PoolSemaphores::new(parallel))
    }

    pub(super) async fn acquire(&self, lu: &Lu) -> Option<OwnedSemaphorePermit> {
        self.semaphore(&pool_of(lu)).acquire_owned().await.ok()
    }

    /// Waits until no permit of `pool` is held, or until `end`. Does not take any permit itself.
    pub(super) async fn wait_idle(&self, pool: &str, end: Instant) {
        let semaphore = self.semaphore(pool);
        while semaphore.available_permits() < self.0.permits() && Instant::now() < end {
            tokio::time::sleep(FREE_POLL).await;
        }
    }

    fn semaphore(&self, pool: &str) -> Arc<Semaphore> {
        self.0.of(pool.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_idle_returns_when_the_pools_permits_are_released_or_at_the_deadline() {
        for (pool, held_ms, expected_ms) in [("rbd", 295, 300), ("rbd", 60_000, 1000), ("other", 295, 0)] {
            let (semaphore, begun) = (PerPoolSemaphore::new(4), Instant::now());
            let permit = semaphore.semaphore("rbd").acquire_owned().await;
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(held_ms)).await;
                drop(permit);
            });
            semaphore.wait_idle(pool, begun + Duration::from_secs(1)).await;
            assert_eq!(begun.elapsed().as_millis(), expected_ms);
        }
    }
}
