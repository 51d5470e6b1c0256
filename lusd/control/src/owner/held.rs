//! Handles an LU that `lus lu migrate` has temporarily taken out of service (released). Hosts wait for the LU, and it
//! is served again if the command does not return in time.

use std::sync::Arc;
use std::time::Duration;

use lus_map::{ClientAddr, Lu, LusMap, Timestamp, change};
use tokio::time::Instant;
use tracing::{info, warn};

use super::attempt::AcquireError;
use super::{RETRY_MAX, Task, close};
use crate::rados::clients::DataClient;

/// How long the command may take to end or renew its pause, not counting the time in which Ceph does not answer.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the LU's daemon tests during a pause whether Ceph answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// If a migration has paused the LU, returns the timestamp that identifies the pause.
pub(super) fn paused_at(lu: &Lu) -> Option<Timestamp> {
    lu.migration.as_ref().filter(|_| lu.released)?.held
}

impl Task {
    /// Puts a paused LU that is placed on this daemon back into service, if its migration does not continue in time. Its
    /// image must be intact. Otherwise a health check gives the remedy. Returns when to call this again.
    pub(super) async fn supervise_pause(&mut self, lu: &Arc<Lu>, client: &DataClient) -> Option<Instant> {
        let (held, migration) = (paused_at(lu)?, lu.migration.as_ref()?);
        let (map, asked) = (self.shared.maps.borrow().clone(), Instant::now());
        if !self.is_placed_here(&map, lu) || map.is_suspended(&lu.id) {
            return Some(asked + PROBE_INTERVAL);
        }
        // The timeout counts from when this daemon saw the pause, because clocks may differ.
        let known = self.held.filter(|(before, _)| *before == held);
        let deadline = known.map_or(asked + PAUSE_TIMEOUT, |(_, deadline)| deadline);
        if asked < deadline {
            let mut wanted = self.wanted.clone();
            let probes = async {
                let _ = tokio::join!(self.shared.newest_map(), client.read_geometry(lu));
                // Hosts need not wait for the destination once the command is gone.
                tokio::select! {
                    biased;
                    () = client.ping_destination(migration) => Instant::now(),
                    last_seen = self.await_end_of_command(lu, &migration.by) => last_seen,
                }
            };
            let stall_end = tokio::select! {
                biased;
                _ = wanted.changed() => Instant::now(),
                end = probes => end,
            };
            self.held = Some((held, deadline + (stall_end - asked)));
            return Some(Instant::now() + PROBE_INTERVAL);
        }
        match self.try_reclaim(lu, held, client).await {
            Ok(true) => {
                info!(by = %migration.by, "the migration did not resume in time; serving the LU again")
            }
            Ok(false) => {}
            Err(error) => {
                warn!(%error, by = %migration.by, "the migration did not resume in time, and the LU cannot be served again");
                return Some(Instant::now() + RETRY_MAX);
            }
        }
        None
    }

    /// Waits until a command no longer answers. Returns when it last did, or the time of this call.
    async fn await_end_of_command(&self, lu: &Lu, command: &ClientAddr) -> Instant {
        loop {
            let last_seen = Instant::now();
            tokio::time::sleep(PROBE_INTERVAL).await;
            let silent = self.shared.records.unresponsive_commands(lu, vec![command.clone()]).await;
            if silent.is_ok_and(|silent| !silent.is_empty()) {
                return last_seen;
            }
        }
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
