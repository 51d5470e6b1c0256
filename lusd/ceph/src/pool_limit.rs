//! Per-pool concurrency limit for blocking calls that wait on OSDs.
//!
//! Tokio has 512 blocking threads. While a pool hangs, every call on it occupies one, possibly for hours. Calls beyond
//! the limit wait without a thread, so calls to other pools and to the monitors keep working.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::blocking;
use crate::{Error, Result};

/// Maximum number of concurrent blocking calls per pool, across all clients in this process.
const CALLS_PER_POOL: usize = 64;

static SEMAPHORES: LazyLock<PoolSemaphores<i64>> = LazyLock::new(|| PoolSemaphores::new(CALLS_PER_POOL));

/// One semaphore for each pool, so that a hung pool uses up only its own permits. `K` identifies a pool.
#[derive(Debug)]
pub struct PoolSemaphores<K> {
    permits: usize,
    pools: Mutex<HashMap<K, Arc<Semaphore>>>,
}

impl<K: Eq + Hash> PoolSemaphores<K> {
    /// Gives each pool `permits` permits.
    pub fn new(permits: usize) -> Self {
        Self { permits, pools: Mutex::default() }
    }

    /// The number of permits of each pool.
    pub fn permits(&self) -> usize {
        self.permits
    }

    /// The number of pools that have a semaphore at present.
    pub fn pools(&self) -> usize {
        self.pools.lock().len()
    }

    /// The semaphore of `pool`.
    pub fn of(&self, pool: K) -> Arc<Semaphore> {
        let mut pools = self.pools.lock();
        // Drop unused semaphores. Pool names may come from external requests, so the table could otherwise grow without
        // bound.
        pools.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        pools.entry(pool).or_insert_with(|| Arc::new(Semaphore::new(self.permits))).clone()
    }
}

/// Like [`blocking`], but subject to the concurrency limit of the pool with id `pool`.
pub(crate) async fn blocking_in<T: Send + 'static>(
    pool: i64,
    op: &'static str,
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let _pending = crate::pending::Pending::begin(op);
    blocking_with(permit(pool, op).await?, op, call).await
}

/// Waits for a permit to make a blocking call in `pool`.
pub(crate) async fn permit(pool: i64, op: &'static str) -> Result<OwnedSemaphorePermit> {
    // The semaphore is never closed.
    SEMAPHORES.of(pool).acquire_owned().await.map_err(|_| Error::Shutdown { op })
}

/// Like [`blocking`], under a permit that the caller has acquired.
pub(crate) async fn blocking_with<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    op: &'static str,
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    blocking(op, move || {
        // Hold the permit until the call returns, even if the future is dropped.
        let _permit = permit;
        call()
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn hung_rados_pool_leaves_blocking_threads_for_other_pools() {
        const HUNG_POOL: i64 = -7;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(CALLS_PER_POOL + 1)
            .enable_time()
            .build()
            .unwrap();
        let (release, hung) = mpsc::sync_channel::<()>(1);
        let hung = Arc::new(Mutex::new(hung));
        let calls: Vec<_> = (0..2 * CALLS_PER_POOL)
            .map(|_| {
                let hung = hung.clone();
                // Each call blocks until the sender is dropped.
                let wait = move || {
                    let _ = hung.lock().recv();
                    Ok(())
                };
                runtime.spawn(blocking_in(HUNG_POOL, "hang", wait))
            })
            .collect();
        runtime.block_on(async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let other = blocking_in(HUNG_POOL - 1, "answer", || Ok(7));
            let answer = tokio::time::timeout(Duration::from_secs(60), other).await;
            assert_eq!(answer.expect("a thread is free").unwrap(), 7);
            drop(release);
            for call in calls {
                call.await.unwrap().unwrap();
            }
        });
    }
}
