//! Timeouts for inspecting images. An unresponsive pool delays a command by only a few seconds in total, however many
//! images it has.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// Timeout per image until the first image of the pool has timed out.
pub(crate) const INITIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout per image after one has timed out. A single placement group may be stuck while images in the others respond
/// immediately.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of consecutive timeouts after which the pool is skipped.
const CONSECUTIVE_MAX: usize = 32;

/// The adaptive timeout for requests to one pool.
#[derive(Debug, Default)]
pub(crate) struct PoolTimeout {
    /// True once a request has timed out.
    timed_out: AtomicBool,
    /// Number of timeouts since the last response.
    consecutive: AtomicUsize,
}

impl PoolTimeout {
    /// Runs `request` with the current timeout. Returns `None` if it times out or the pool is being skipped.
    pub(crate) async fn wait<T>(&self, request: impl Future<Output = T>) -> Option<T> {
        if self.consecutive.load(Ordering::Relaxed) >= CONSECUTIVE_MAX {
            return None;
        }
        let limit = if self.timed_out.load(Ordering::Relaxed) { SHORT_TIMEOUT } else { INITIAL_TIMEOUT };
        let seen = tokio::time::timeout(limit, request).await.ok();
        match &seen {
            Some(_) => self.consecutive.store(0, Ordering::Relaxed),
            None => {
                self.timed_out.store(true, Ordering::Relaxed);
                self.consecutive.fetch_add(1, Ordering::Relaxed);
            }
        }
        seen
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::Arc;

    use tokio::task::JoinSet;
    use tokio::time::Instant;

    use super::*;

    fn run(test: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(test);
    }

    #[test]
    fn many_lookups_in_a_hung_pool_take_less_than_two_timeouts_in_total() {
        run(async {
            let (pool_timeout, begun) = (Arc::new(PoolTimeout::default()), Instant::now());
            for _ in 0..100 {
                let lookups =
                    (0..CONSECUTIVE_MAX).map(|_| pool_timeout.clone()).map(|pool_timeout| async move {
                        assert_eq!(pool_timeout.wait(pending::<()>()).await, None);
                    });
                lookups.collect::<JoinSet<_>>().join_all().await;
            }
            assert!(begun.elapsed() < 2 * INITIAL_TIMEOUT, "{:?}", begun.elapsed());
        });
    }

    #[test]
    fn one_hung_image_lookup_does_not_fail_the_other_lookups_in_its_pool() {
        run(async {
            let pool_timeout = PoolTimeout::default();
            for n in 0..2 * CONSECUTIVE_MAX {
                if n % CONSECUTIVE_MAX == 0 {
                    assert_eq!(pool_timeout.wait(pending::<usize>()).await, None);
                }
                assert_eq!(pool_timeout.wait(ready(n)).await, Some(n));
            }
        });
    }
}
