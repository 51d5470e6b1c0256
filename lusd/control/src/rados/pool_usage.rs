//! Polls the monitors for pool usage, and passes the free space on to thin-provisioned LUs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, HealthSubject, LuId};
use lusd_block::lu::Unit;
use lusd_ceph::{Cluster, PoolUsage};
use lusd_common::health::HealthChecks;
use lusd_scsi::SpaceUsage;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{debug, warn};

/// Pool usage by pool id.
type Usage = HashMap<i64, PoolUsage>;

/// Handle to the task that polls pool usage. Dropping it stops the task.
pub struct PoolUsageMonitor {
    usage: watch::Receiver<Usage>,
    task: JoinHandle<()>,
}

impl Drop for PoolUsageMonitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl PoolUsageMonitor {
    /// Starts polling: immediately, and then every `interval`.
    pub fn follow(control: Cluster, interval: Duration) -> Self {
        let (sender, usage) = watch::channel(Usage::new());
        Self { usage, task: tokio::spawn(poll_usage(control, interval, sender)) }
    }

    /// Returns a monitor that never reports any usage, for a simulated RADOS.
    pub fn disabled() -> Self {
        Self { usage: watch::channel(Usage::new()).1, task: tokio::spawn(async {}) }
    }

    /// Waits until the pool usage changes.
    pub async fn changed(&mut self) {
        if self.usage.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Passes the latest pool usage to `units`. For each pool that is low on space, logs a warning and raises a health
    /// check until space is freed.
    pub fn update_units<'a>(
        &mut self,
        units: impl IntoIterator<Item = (&'a LuId, &'a Arc<Unit>)>,
        health_checks: &HealthChecks,
    ) {
        let usage = self.usage.borrow_and_update();
        let mut notified: HashMap<i64, (u8, usize)> = HashMap::new();
        for (_, unit) in units {
            let Some(pool) = unit.data_pool() else { continue };
            let Some(used) = usage.get(&pool) else { continue };
            let room = SpaceUsage { available_bytes: used.available_bytes, used_bytes: used.stored_bytes };
            if unit.scsi.set_space_usage(room) {
                notified.entry(pool).or_insert((room.available_percent(), 0)).1 += 1;
            }
            let about = || HealthSubject::Named(format!("pool {pool}"));
            if unit.scsi.is_low_on_space() {
                let left = room.available_percent();
                health_checks.raise(
                    Code::PoolFull,
                    about(),
                    format!("{left} % free space left in the pool of {}; for its usage and quota, see: ceph df detail", unit.name),
                );
            } else {
                health_checks.clear(Code::PoolFull, &about());
            }
        }
        for (pool, (available_percent, units)) in notified {
            warn!(pool, available_percent, units, "pool is low on free space; notifying hosts");
        }
    }
}

/// Polls pool usage. On errors the last values are kept, and only the first error in a row is logged as a warning.
async fn poll_usage(control: Cluster, interval: Duration, usage: watch::Sender<Usage>) {
    let mut tick = tokio::time::interval(interval);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut failing = false;
    loop {
        tick.tick().await;
        match control.pool_usage().await {
            Ok(now) => {
                failing = false;
                usage.send_if_modified(|known| {
                    let differs = *known != now;
                    *known = now;
                    differs
                });
            }
            Err(error) if failing => debug!(%error, "cannot get pool usage from the monitors"),
            Err(error) => {
                failing = true;
                warn!(%error, "cannot get pool usage from the monitors; hosts will not be warned of low free space");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

    use super::*;

    fn unit(id: u8, pool: Option<i64>) -> (LuId, Arc<Unit>) {
        let config = LogicalUnitConfig {
            soft_threshold_percent: Some(20),
            ..LogicalUnitConfig::new(Identity::new([id; 16]), 1 << 30)
        };
        let id = LuId(uuid::Uuid::from_bytes([id; 16]));
        let scsi = LogicalUnit::new(config, AccessState::Serving).unwrap();
        let unit = Unit::new(id, format!("rbd/{id}"), scsi, 1);
        unit.set_data_pool(pool);
        (id, unit)
    }

    #[tokio::test]
    async fn each_lu_gets_the_usage_of_its_own_pool() {
        let units: HashMap<_, _> = [(1, Some(5)), (2, Some(5)), (3, Some(6)), (4, None), (5, Some(7))]
            .map(|(id, pool)| unit(id, pool))
            .into();
        let of = |id: u8| {
            units[&LuId(uuid::Uuid::from_bytes([id; 16]))]
                .scsi
                .space_usage()
                .map(SpaceUsage::available_percent)
        };
        let (sender, usage) = watch::channel(Usage::new());
        let health_checks = HealthChecks::default();
        let mut monitor = PoolUsageMonitor { usage, task: tokio::spawn(std::future::pending()) };
        monitor.update_units(&units, &health_checks);
        assert_eq!([1, 2, 3, 4, 5].map(of), [None; 5]);
        let usage = |available_bytes, stored_bytes| PoolUsage {
            stored_bytes,
            available_bytes,
            ..PoolUsage::default()
        };
        sender.send_replace(Usage::from([(5, usage(10, 90)), (6, usage(70, 30)), (8, usage(1, 99))]));
        monitor.changed().await;
        monitor.update_units(&units, &health_checks);
        assert_eq!([1, 2, 3, 4, 5].map(of), [Some(10), Some(10), Some(70), None, None]);
        let low: Vec<String> =
            health_checks.report().troubles.into_iter().map(|trouble| trouble.text).collect();
        assert_eq!(low.len(), 1);
        assert!(low[0].starts_with("10 % free space left in the pool of rbd/"), "{low:?}");
        // A pool that is missing from the report keeps its last figures.
        sender.send_replace(Usage::from([(5, usage(50, 50))]));
        monitor.changed().await;
        monitor.update_units(&units, &health_checks);
        assert_eq!([1, 2, 3, 4, 5].map(of), [Some(50), Some(50), Some(70), None, None]);
        assert!(health_checks.report().troubles.is_empty());
    }
}
