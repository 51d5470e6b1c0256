//! Tests whether a RADOS client has the caps for the data pools of its images. librbd opens an image without a request to
//! those pools, so hosts would be the first to notice.

use std::collections::HashMap;
use std::time::Duration;

use lusd_ceph::{Chain, Cluster, Errno, Error, UsedPool};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// A name that no object has, with the prefix of an image's data.
const OBJECT: &str = "rbd_data.lus_probe";
/// How long all images of a pool share one result.
const RESULT_LIFETIME: Duration = Duration::from_secs(10);
/// How long a probe may delay the opening of images. A pool that hangs counts as allowed.
const PATIENCE: Duration = Duration::from_millis(500);

/// The latest probe of one pool. Dropping it cancels the request.
struct Probe {
    begun: Instant,
    /// `None` while the request is in flight.
    is_denied: watch::Receiver<Option<bool>>,
    _task: JoinSet<()>,
}

/// The probes of one client. Each pool has at most one in flight.
#[derive(Default)]
pub(super) struct PoolAccess(Mutex<HashMap<UsedPool, Probe>>);

impl PoolAccess {
    /// Checks the pools that an image uses besides the one with its header.
    ///
    /// # Errors
    /// EPERM, with the name of a pool that refuses `client`.
    pub(super) async fn check(&self, client: &Cluster, chain: &Chain) -> Result<(), Error> {
        for used in chain.pools.iter().skip(1) {
            let (own, asked) = (client.clone(), used.clone());
            let probe = async move {
                let Ok(pool) = own.pool_by_id(asked.id, Some(&asked.namespace)).await else { return false };
                pool.check_access(OBJECT, asked.writable)
                    .await
                    .is_err_and(|error| error.is_permission_denied())
            };
            if self.is_denied(used, probe).await {
                let object = format!("'{}'", client.pool_by_id(used.id, None).await?.name());
                return Err(Error::Os { op: "no caps for the pool", object, errno: Errno::EPERM });
            }
        }
        Ok(())
    }

    /// Returns a recent result for `pool`, and runs `probe` if there is none.
    async fn is_denied(&self, pool: &UsedPool, probe: impl Future<Output = bool> + Send + 'static) -> bool {
        let (begun, mut result) = {
            let mut probes = self.0.lock();
            probes.retain(|_, it| it.is_denied.borrow().is_none() || it.begun.elapsed() < RESULT_LIFETIME);
            let latest = probes.entry(pool.clone()).or_insert_with(|| {
                let ((sender, is_denied), mut task) = (watch::channel(None), JoinSet::new());
                task.spawn(async move { _ = sender.send(Some(probe.await)) });
                Probe { begun: Instant::now(), is_denied, _task: task }
            });
            (latest.begun, latest.is_denied.clone())
        };
        let answered = timeout_at(begun + PATIENCE, result.wait_for(Option::is_some)).await;
        matches!(answered, Ok(Ok(result)) if *result == Some(true))
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn pool(id: i64) -> UsedPool {
        UsedPool { id, namespace: String::new(), writable: true }
    }

    #[tokio::test(start_paused = true)]
    async fn images_share_a_result_until_it_is_old() {
        let access = PoolAccess::default();
        assert!(access.is_denied(&pool(1), ready(true)).await);
        assert!(access.is_denied(&pool(1), ready(false)).await);
        assert!(!access.is_denied(&pool(2), ready(false)).await);
        tokio::time::sleep(RESULT_LIFETIME).await;
        assert!(!access.is_denied(&pool(1), ready(false)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn hung_pool_delays_only_the_first_image_and_gets_no_second_probe() {
        let (access, begun) = (PoolAccess::default(), Instant::now());
        assert!(!access.is_denied(&pool(1), pending()).await);
        tokio::time::sleep(RESULT_LIFETIME).await;
        assert!(!access.is_denied(&pool(1), ready(true)).await);
        assert_eq!(begun.elapsed(), PATIENCE + RESULT_LIFETIME);
    }
}
