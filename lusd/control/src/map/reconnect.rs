//! The one task that restarts a daemon because it needs new RADOS clients.
//!
//! A client keeps the key, the caps, the timers and the TCP connections that it started with. When these fail, only a new
//! client can show whether a restart would help. The module `causes` has the table of these cases.

mod caps;
mod causes;
mod clock;
mod declared_down;
mod hung_reads;
mod key;
mod monitors;
mod new_pool;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lus_map::LusMap;
use lus_map_store::{MapStore, MapWatch, StoreError};
use lusd_block::service::BlockService;
use lusd_ceph::{Cluster, ClusterOptions, WallClock};
use tracing::{debug, info};

use self::causes::Cause;
use super::register::EndReason;
use super::rolling_restart::RollingRestart;
use crate::owner::missing_caps::MissingCaps;
use crate::rados::clients::DataClients;
use crate::watchdog::Condition;

/// Monitors are replaced one at a time, so a list of this age still has one that answers.
const MONITOR_LIST_INTERVAL: Duration = Duration::from_secs(30);

/// Watches for each cause of a restart.
pub struct Reconnector {
    /// Connection options of the daemon's RADOS clients.
    pub options: ClusterOptions,
    /// The pool that holds the LUS map.
    pub pool: String,
    /// The RADOS client for the map.
    pub control: Cluster,
    /// The RADOS clients for images.
    pub clients: Arc<DataClients>,
    /// The watch on the map, whose errors show missing caps.
    pub follow: Arc<MapWatch>,
    /// The LUs and pools for which the daemon's clients lack caps.
    pub missing_caps: Arc<MissingCaps>,
    /// Tells whether the daemon is isolated, and has its health checks.
    pub service: Arc<BlockService>,
    /// Tells whether RADOS is silent.
    pub condition: Arc<Condition>,
    /// Coordinates the restart with the other daemons.
    pub turn: RollingRestart,
    /// Has followed the wall clock since before the clients connected.
    pub clock: WallClock,
    /// True if this instance has started by a restart in place.
    pub has_restarted: bool,
}

impl Reconnector {
    /// Resolves when the daemon must restart, and may do so.
    pub async fn run(self) -> EndReason {
        tokio::select! {
            reason = self.until_map_is_allowed() => reason,
            reason = self.until_pool_is_allowed() => reason,
            reason = self.until_key_changes() => reason,
            reason = self.until_monitors_are_lost() => reason,
            reason = self.until_declared_down() => reason,
            reason = self.until_map_reads_hang() => reason,
            reason = self.until_pool_is_replaced() => reason,
            reason = self.until_clock_is_set_back() => reason,
            never = self.follow_monitors() => match never {},
        }
    }

    /// Whether the daemon completes no I/O, so that a restart costs its hosts nothing.
    fn is_out_of_service(&self) -> bool {
        self.service.is_isolated() || self.condition.lacks_rados.load(Relaxed)
    }

    /// Keeps the list of monitors current for the clients that the daemon creates later.
    async fn follow_monitors(&self) -> Infallible {
        loop {
            match self.options.monitors.refresh(&self.control).await {
                Ok(Some(monitors)) => info!(monitors, "the monitors have changed"),
                Ok(None) => {}
                Err(error) => debug!(%error, "cannot list the monitors"),
            }
            tokio::time::sleep(MONITOR_LIST_INTERVAL).await;
        }
    }

    /// Reads the map through a new RADOS client.
    async fn read_with_new_client(&self, cause: &Cause) -> Option<Arc<LusMap>> {
        self.try_new_client(cause).await.ok()
    }

    async fn try_new_client(&self, cause: &Cause) -> Result<Arc<LusMap>, StoreError> {
        let read = async { self.open_with_new_client(cause).await?.load().await };
        read.await.inspect_err(|error| debug!(%error, "a new client cannot read the map"))
    }

    async fn open_with_new_client(&self, cause: &Cause) -> Result<MapStore, StoreError> {
        let mut options = self.options.clone();
        if let Some(timeout) = cause.step_timeout {
            options = options.with_timeouts(timeout);
        }
        let client = Cluster::connect(options).await?;
        // A restart may follow, and the daemon's own client may have missed that all monitors have moved.
        let _ = self.options.monitors.refresh(&client).await;
        Ok(MapStore::open(&client.pool(&self.pool, None).await?))
    }
}
