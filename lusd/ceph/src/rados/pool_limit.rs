//! Limits the blocking calls that wait for each of Ceph's services.
//!
//! A blocking call cannot be cancelled, so it keeps one of tokio's 512 blocking threads after its caller has timed out,
//! possibly for hours. Every such call therefore names its [`Service`], and holds one of that service's permits until it
//! returns. Further calls wait without a thread and leave nothing behind, and calls to other services keep working.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, LazyLock};

use lusd_common::crash_context;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::rados::pending::Pending;
use crate::{Error, Result};

/// Maximum number of concurrent blocking calls per pool, across all clients in this process.
const CALLS_PER_POOL: usize = 64;

static SEMAPHORES: LazyLock<PoolSemaphores<Service>> = LazyLock::new(|| PoolSemaphores::new(CALLS_PER_POOL));

/// What a blocking call may wait for. A `u64` is the [ID](crate::Cluster::instance_id) of a client, because one client
/// can lose the monitors while others have them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Service {
    /// The OSDs of the pool with this ID.
    Pool(i64),
    /// The monitors, for a command.
    Monitors(u64),
    /// The monitors, for the newest OSD map.
    OsdMap(u64),
    /// The lookup of a pool by this name or ID. It waits for the monitors only if the client does not know the pool.
    Lookup(u64, String),
    /// The manager, for a command that the monitors forward.
    Manager(u64),
    /// The configuration files, the name server and the monitors, for a new client.
    Connect,
}

impl Service {
    /// The number of calls that may wait for the service at once.
    fn permits(&self) -> usize {
        match self {
            Self::Pool(_) => CALLS_PER_POOL,
            // A failover blocklists all clients of the dead daemons at once.
            Self::Monitors(_) => 32,
            // A daemon connects all its clients at once.
            Self::Connect => 16,
            Self::Lookup(..) | Self::Manager(_) => 8,
            Self::OsdMap(_) => 4,
        }
    }
}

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
        self.with_permits(pool, self.permits)
    }

    fn with_permits(&self, pool: K, permits: usize) -> Arc<Semaphore> {
        let mut pools = self.pools.lock();
        // Drop unused semaphores. Pool names may come from external requests, so the table could otherwise grow without
        // bound.
        pools.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        pools.entry(pool).or_insert_with(|| Arc::new(Semaphore::new(permits))).clone()
    }
}

/// Runs a blocking call on tokio's blocking threads. Once started, it runs to completion even if the future is dropped.
///
/// # Panics
/// Outside a tokio runtime.
pub(crate) async fn blocking<T: Send + 'static>(
    service: Service,
    op: &'static str,
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let _pending = Pending::begin(op);
    blocking_with(permit(service, op).await?, op, call).await
}

/// Like [`blocking`], for a call that waits for the pool with the ID `pool`.
pub(crate) async fn blocking_in<T: Send + 'static>(
    pool: i64,
    op: &'static str,
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    blocking(Service::Pool(pool), op, call).await
}

/// Waits for a permit to make a blocking call to `service`.
pub(crate) async fn permit(service: Service, op: &'static str) -> Result<OwnedSemaphorePermit> {
    let permits = service.permits();
    // The semaphore is never closed.
    SEMAPHORES.with_permits(service, permits).acquire_owned().await.map_err(|_| Error::Shutdown { op })
}

/// Like [`blocking`], under a permit that the caller has acquired, and without a [`Pending`].
pub(crate) async fn blocking_with<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    op: &'static str,
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let lu = crash_context::lu();
    let call = move || {
        let _permit = permit;
        crash_context::call_for(lu, call)
    };
    match tokio::task::spawn_blocking(call).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(Error::Shutdown { op }),
    }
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
