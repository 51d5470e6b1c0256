//! Handles an LU that `lus lu migrate` has temporarily taken out of service (released). Hosts wait for the LU, and it
//! is served again if the command does not return in time.

use lus_map::{Lu, LusMap, Timestamp, change};
use lusd_tasks::forward::OWNER_LOOKUP_TIMEOUT;
use tokio::time::Instant;
use tracing::{info, warn};

use super::attempt::AcquireError;
use super::{Task, close};
use crate::rados::clients::DataClient;

impl Task {
    /// If a migration has temporarily taken the LU out of service (released it), returns the deadline until which hosts
    /// wait for it. Returns `None` if hosts should get NOT READY. The timeout counts from when this daemon saw the
    /// release, because clocks may differ.
    pub(super) fn held_until(&mut self, lu: &Lu) -> Option<Instant> {
        let held = lu.migration.as_ref().filter(|_| lu.released)?.held?;
        if self.held.is_none_or(|(before, _)| before != held) {
            self.held = Some((held, Instant::now() + OWNER_LOOKUP_TIMEOUT));
        }
        self.held.map(|(_, until)| until).filter(|until| *until > Instant::now())
    }

    /// Puts an LU back into service if a migration took it out temporarily and did not continue in time. The LU must be
    /// placed on this daemon, and its image must be intact. Otherwise a health check gives the remedy. Returns false if
    /// the attempt failed and should be retried.
    pub(super) async fn reclaim(&self, lu: &Lu, client: &DataClient) -> bool {
        let Some(migration) = lu.migration.as_ref().filter(|_| lu.released) else { return true };
        let Some(held) = migration.held else { return true };
        let map = self.shared.maps.borrow().clone();
        if !self.is_placed_here(&map, lu) || map.is_suspended(&lu.id) {
            return true;
        }
        match self.try_reclaim(lu, held, client).await {
            Ok(true) => {
                info!(by = %migration.by, "the migration did not resume in time; serving the LU again")
            }
            Ok(false) => {}
            Err(error) => {
                warn!(%error, by = %migration.by, "the migration did not resume in time, and the LU cannot be served again");
                return false;
            }
        }
        true
    }

    fn is_placed_here(&self, map: &LusMap, lu: &Lu) -> bool {
        map.placement(&lu.id).is_some_and(|placement| placement.owner == self.shared.me.id)
    }

    /// Fences the `lus lu migrate` command and puts the LU that it took out of service back into service. Returns false
    /// if that is no longer needed. Reads the latest map first, to avoid fencing a command that has made progress.
    async fn try_reclaim(&self, lu: &Lu, held: Timestamp, client: &DataClient) -> Result<bool, AcquireError> {
        let map = self.shared.newest_map().await?;
        let now = map.lu(&lu.id).filter(|now| now.released && self.is_placed_here(&map, now));
        let migration = now.and_then(|now| now.migration.as_ref());
        let Some(migration) = migration.filter(|migration| migration.held == Some(held)) else {
            return Ok(false);
        };
        // Blocklist the RADOS client of `lus lu migrate`, so that the command can make no further changes.
        self.shared.fencer.fence(&migration.by).await?;
        client.wait_for_latest_osdmap().await?;
        let opening = self.shared.clients.opening(&lu.id, client.addr());
        close(client.open(lu).await??.image).await;
        drop(opening);
        let taken = self
            .shared
            .store
            .update(|map, origin| change::lu::expire_migration_hold(map, origin, &lu.id, held));
        taken.await?;
        Ok(true)
    }
}
