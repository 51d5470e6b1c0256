//! Records hosts' scans of [reused LUNs](lus_map::change::attach) in the map, where they survive a failover.

use std::sync::Arc;
use std::time::Duration;

use lus_map::change::attach::record_scan;
use lus_map_store::MapStore;
use lusd_tasks::service::TaskService;
use tracing::warn;

/// Delay after a failed update. The host keeps repeating its scan, which queues it again.
const RETRY: Duration = Duration::from_secs(1);

/// Runs until the future is dropped.
pub(crate) async fn record(service: Arc<TaskService>, store: MapStore) {
    loop {
        service.scans.added().await;
        for scan in service.scans.take() {
            if let Err(error) = store.update(|map, origin| record_scan(map, origin, &scan)).await {
                warn!(%error, lu = %scan.lu, "cannot record a host's scan, so its reused LUN stays hidden");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
