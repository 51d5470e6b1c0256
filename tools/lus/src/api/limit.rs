//! Concurrency limits for API requests. A request hangs while the pool or cluster it needs is unresponsive. Each pool
//! therefore allows a few requests in flight, queues some more and rejects the rest. Requests that need RADOS can never
//! use up the server's whole request limit, so the other endpoints keep responding.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use lusd_ceph::PoolSemaphores;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::response::ApiResponse;

/// Maximum number of in-flight requests for the LUs of one pool.
const POOL_IN_FLIGHT_MAX: usize = 8;
/// Maximum number of requests for one pool, in flight and queued together.
const POOL_PENDING_MAX: usize = 32;
/// Maximum number of concurrent API requests that access RADOS, over all pools.
pub(super) const RADOS_REQUESTS_MAX: usize = 56;

/// The cluster resources that a request needs to complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dependency<'a> {
    /// The request does not access the cluster.
    Nothing,
    /// The request needs the LUS map.
    Map,
    /// The request needs the LUS map and the pool of an LU.
    Pool(&'a str),
}

/// Limits the number of concurrent API requests, in total and per pool.
pub(super) struct RequestLimiter {
    rados: Arc<Semaphore>,
    /// One semaphore per pool. Every queued or in-flight request holds a reference to its pool's semaphore.
    pools: PoolSemaphores<String>,
}

/// The semaphore permits that one API request needs in order to run. Hold them until the request completes.
pub(super) type Permits = Vec<OwnedSemaphorePermit>;

impl RequestLimiter {
    /// Creates a limiter with no requests in flight.
    pub(super) fn new() -> Self {
        Self {
            rados: Arc::new(Semaphore::new(RADOS_REQUESTS_MAX)),
            pools: PoolSemaphores::new(POOL_IN_FLIGHT_MAX),
        }
    }

    /// Waits up to `within` for the permits that a request needs.
    ///
    /// # Errors
    /// A 429 response if a limit is reached. The request has not been executed.
    pub(super) async fn acquire(
        &self,
        needs: Dependency<'_>,
        within: Duration,
    ) -> Result<Permits, ApiResponse> {
        let refused = |count: usize, what: &str| {
            let why = format!(
                "{count} requests {what} are still in progress; nothing was changed, try again later"
            );
            ApiResponse::error(StatusCode::TOO_MANY_REQUESTS, why)
        };
        if needs == Dependency::Nothing {
            return Ok(Permits::new());
        }
        let rados = self.rados.clone().try_acquire_owned();
        let rados = rados.map_err(|_| refused(RADOS_REQUESTS_MAX, "that need the cluster"))?;
        let Dependency::Pool(pool) = needs else { return Ok(vec![rados]) };
        let refused = || refused(POOL_IN_FLIGHT_MAX, &format!("for disks in pool '{pool}'"));
        let semaphore = self.pool_semaphore(pool).ok_or_else(refused)?;
        match timeout(within, semaphore.acquire_owned()).await {
            Ok(Ok(permit)) => Ok(vec![rados, permit]),
            Ok(Err(_)) | Err(_) => Err(refused()),
        }
    }

    /// Returns the semaphore of a pool, or `None` if too many requests are already queued on it.
    fn pool_semaphore(&self, pool: &str) -> Option<Arc<Semaphore>> {
        let semaphore = self.pools.of(pool.to_owned());
        // Each pending request, including this one, holds a reference to the semaphore. The + 1 is for the reference in
        // `self.pools`.
        (Arc::strong_count(&semaphore) <= POOL_PENDING_MAX + 1).then_some(semaphore)
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    /// A timeout that never expires in these tests.
    const LONG: Duration = Duration::from_secs(600);
    const SHORT: Duration = Duration::from_millis(20);

    fn run(test: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(test);
    }

    fn refusal(permit: Result<Permits, ApiResponse>) -> String {
        let answer = permit.map(|_| "a permit was granted").unwrap_err();
        assert_eq!(answer.status, StatusCode::TOO_MANY_REQUESTS);
        answer.message().to_owned()
    }

    #[test]
    fn hung_pool_does_not_block_requests_for_other_pools() {
        run(async {
            let semaphore = Arc::new(RequestLimiter::new());
            let mut hung = Vec::new();
            for _ in 0..POOL_IN_FLIGHT_MAX {
                hung.push(semaphore.acquire(Dependency::Pool("ssd"), SHORT).await.unwrap());
            }
            assert!(refusal(semaphore.acquire(Dependency::Pool("ssd"), SHORT).await).contains("'ssd'"));
            let mut waiting = JoinSet::new();
            for _ in POOL_IN_FLIGHT_MAX..POOL_PENDING_MAX {
                let semaphore = semaphore.clone();
                waiting
                    .spawn(async move { semaphore.acquire(Dependency::Pool("ssd"), LONG).await.map(drop) });
            }
            tokio::task::yield_now().await;
            assert!(
                refusal(semaphore.acquire(Dependency::Pool("ssd"), LONG).await).contains("'ssd'"),
                "at once"
            );
            for needs in [Dependency::Pool("rbd"), Dependency::Map, Dependency::Nothing] {
                assert!(semaphore.acquire(needs, SHORT).await.is_ok(), "{needs:?}");
            }
            hung.pop();
            assert!(waiting.join_all().await.iter().all(Result::is_ok), "each queued request gets a permit");
            drop(hung);
            assert!(semaphore.acquire(Dependency::Pool("rbd"), SHORT).await.is_ok());
            assert_eq!(semaphore.pools.pools(), 1, "a pool without calls is forgotten");
        });
    }

    #[test]
    fn hung_cluster_does_not_block_requests_that_need_no_rados() {
        run(async {
            let semaphore = RequestLimiter::new();
            let mut hung = Vec::new();
            for _ in 0..RADOS_REQUESTS_MAX {
                hung.push(semaphore.acquire(Dependency::Map, SHORT).await.unwrap());
            }
            for needs in [Dependency::Map, Dependency::Pool("rbd")] {
                assert!(refusal(semaphore.acquire(needs, LONG).await).contains("the cluster"));
            }
            assert!(semaphore.acquire(Dependency::Nothing, SHORT).await.is_ok());
        });
    }
}
