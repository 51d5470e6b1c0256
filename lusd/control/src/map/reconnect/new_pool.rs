//! Notices a map that was restored into a new pool, after the map's pool was deleted.
//!
//! The daemon's handles refer to the old pool by its ID, so its watch never sees that map.

use lus_map_store::{MapStore, StoreError};
use tokio::time::sleep;

use super::Reconnector;
use super::causes::NEW_POOL;
use crate::map::register::EndReason;

impl Reconnector {
    /// Resolves when the daemon's own map is gone, and another pool of the same name has a later epoch. The empty map of
    /// `lus init` has an earlier one, so the daemon goes on serving until the restore.
    pub(super) async fn until_pool_is_replaced(&self) -> EndReason {
        let health = self.follow.health();
        loop {
            sleep(NEW_POOL.interval).await;
            if health.borrow().error.is_none() || !self.is_own_map_gone().await {
                continue;
            }
            let Ok(pool) = self.control.pool(&self.pool, None).await else { continue };
            let map = match MapStore::open(&pool).load().await {
                Ok(map) => map,
                // A request to a deleted pool reaches no OSD, so nothing else shows the fence.
                Err(error) if error.is_fenced() => return EndReason::Fenced(error.to_string()),
                Err(_) => continue,
            };
            // Ask again, because the map may just have been restored into the daemon's own pool.
            if map.epoch() > self.follow.map().epoch() && self.is_own_map_gone().await {
                return EndReason::PoolReplaced;
            }
        }
    }

    async fn is_own_map_gone(&self) -> bool {
        matches!(self.turn.store.latest().await, Err(StoreError::NoMap))
    }
}
