//! Tracks LUs that this daemon cannot serve because it lacks the cephx caps for their images. The
//! [`reconnect`](crate::map::reconnect) task checks whether a new RADOS client would have the caps.

use std::collections::BTreeMap;
use std::sync::Arc;

use lus_map::request::PoolRef;
use lus_map::{Code, HealthSubject, Lu, LuId};
use lusd_common::health::HealthChecks;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::pool_of;

/// The LUs and pools for which this daemon's RADOS clients lack caps.
pub struct MissingCaps {
    units: Mutex<BTreeMap<LuId, Arc<Lu>>>,
    /// Pools that a `lus` command is about to use and for which this daemon's clients lack caps.
    wanted: watch::Sender<Vec<PoolRef>>,
    health_checks: Arc<HealthChecks>,
}

impl MissingCaps {
    /// Creates an empty set, which reports missing caps in `health_checks`.
    pub fn new(health_checks: Arc<HealthChecks>) -> Self {
        Self { units: Mutex::default(), wanted: watch::Sender::default(), health_checks }
    }

    fn units(&self) -> MutexGuard<'_, BTreeMap<LuId, Arc<Lu>>> {
        self.units.lock()
    }

    /// Records that `lu` cannot be served here, and raises the health check for its pool with the reason `why`.
    pub fn insert(&self, lu: &Arc<Lu>, why: &str) {
        self.units().insert(lu.id, lu.clone());
        let text = format!("cannot serve {}: {why}", lu.name());
        self.health_checks.raise(Code::DaemonCaps, HealthSubject::Named(pool_of(lu)), text);
    }

    /// Removes `lu`, which is now accessible or no longer needed. Clears the health check if it was the last LU of its
    /// pool.
    pub fn remove(&self, lu: &LuId) {
        let mut units = self.units();
        let Some(gone) = units.remove(lu) else { return };
        let pool = pool_of(&gone);
        if units.values().all(|other| pool_of(other) != pool) {
            self.health_checks.clear(Code::DaemonCaps, &HealthSubject::Named(pool));
        }
    }

    /// Requests an immediate check of whether a newly connected RADOS client has the caps for `pools`.
    pub fn want_pools(&self, pools: Vec<PoolRef>) {
        self.wanted.send_replace(pools);
    }

    /// Subscribes to future calls of [`want_pools`](Self::want_pools).
    pub fn wanted_pools(&self) -> watch::Receiver<Vec<PoolRef>> {
        self.wanted.subscribe()
    }

    /// Returns one inaccessible LU from each affected pool.
    pub fn one_per_pool(&self) -> Vec<Arc<Lu>> {
        let pools: BTreeMap<String, Arc<Lu>> =
            self.units().values().map(|lu| (pool_of(lu), lu.clone())).collect();
        pools.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use lus_map::{Backend, ImageSpec};

    use super::*;

    fn lu(number: u128, pool: &str) -> Arc<Lu> {
        let image = ImageSpec::new(pool, "", &format!("disk{number}")).unwrap();
        let backend = Backend::Rbd { image, image_id: format!("{number:x}") };
        Arc::new(Lu { id: LuId(uuid::Uuid::from_u128(number)), backend, ..crate::describe::tests::lu() })
    }

    #[test]
    fn missing_ceph_caps_raise_one_health_check_per_pool_until_its_last_lu_has_access() {
        let health_checks = Arc::<HealthChecks>::default();
        let denied = MissingCaps::new(health_checks.clone());
        let (one, two, other) = (lu(1, "slow"), lu(2, "slow"), lu(3, "fast"));
        for unit in [&one, &two, &other] {
            denied.insert(unit, "no");
        }
        let reported = || health_checks.report().troubles.len();
        assert_eq!((denied.one_per_pool().len(), reported()), (2, 2));
        denied.remove(&one.id);
        denied.remove(&one.id);
        assert_eq!((denied.one_per_pool().len(), reported()), (2, 2));
        denied.remove(&two.id);
        assert!(matches!(&denied.one_per_pool()[..], [left] if left.id == other.id));
        denied.remove(&other.id);
        assert_eq!((denied.one_per_pool().len(), reported()), (0, 0));
    }
}
