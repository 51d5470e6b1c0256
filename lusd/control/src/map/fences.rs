//! Maintains fences: checks the blocklist, restores missing entries, and retries fences that failed.
//!
//! ```text
//!   every 2 s ─┬─ clients that this instance no longer uses ───────────────────────► fence ─► record in the map
//!              └─ leader only, if the OSD map or the recorded fences changed since the last check:
//!                   fenced clients in the map ─► `osd blocklist ls` ─► missing ────► fence ─► record in the map
//! ```
//!
//! A fenced client can have writes in flight for as long as its process is stalled, and clearing the blocklist would
//! let them through. The map therefore records every fenced client, and the leader keeps them on the blocklist. The
//! record also gives each daemon the OSD epoch that its own clients must reach ([`newest_fence`]), so that their writes
//! carry that epoch to the OSDs.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use lus_map::change::{daemon, fence};
use lus_map::{ClientAddr, Code, Fenced, HealthSubject, InstanceKey, LusMap};
use lus_map_store::{MapStore, StoreError};
use lusd_common::health::HealthChecks;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{error, warn};

use crate::rados::fencer::FenceError;

/// How often to check that fenced clients are still on the blocklist. A stalled client that resumes before its missing
/// entry is restored can still write.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long the health check for missing fences stays raised, so that an administrator has time to see it.
const MISSING_REPORT_DURATION: Duration = Duration::from_secs(3600);

/// How long the health check for a failed fence stays raised after the last attempt.
const UNFENCED_REPORT_DURATION: Duration = Duration::from_secs(60);

/// A boxed, sendable future.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The result of checking recorded fences against the blocklist.
#[derive(Debug, Default)]
pub struct FenceStatus {
    /// Fenced RADOS clients that are no longer on the blocklist.
    pub missing: Vec<ClientAddr>,
    /// Clients whose blocklist entry expires too early, each with the expiry time. This happens if another tool
    /// blocklisted the client first, because an existing entry keeps its expiry.
    pub short: Vec<(ClientAddr, String)>,
}

/// The monitors' blocklist.
pub trait Blocklist: Send + Sync {
    /// Returns the epoch of the newest OSD map.
    fn epoch(&self) -> Boxed<Result<u64, FenceError>>;
    /// Checks whether these clients are still on the blocklist.
    fn check_fences(&self, addrs: BTreeSet<ClientAddr>) -> Boxed<Result<FenceStatus, FenceError>>;
    /// Blocklists the RADOS clients, including any that this daemon has blocklisted before.
    fn fence_again(&self, addrs: Vec<ClientAddr>) -> Boxed<Result<Vec<Fenced>, FenceError>>;
    /// Returns whether `addr` is one of the RADOS clients that this daemon currently uses.
    fn uses(&self, addr: &ClientAddr) -> bool;
}

/// An error while maintaining fences.
#[derive(Debug, thiserror::Error)]
enum MaintenanceError {
    #[error(transparent)]
    Fence(#[from] FenceError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Raises a health check if fencing `clients` failed, and clears it on success.
pub fn report_fence_result(health_checks: &HealthChecks, clients: &str, failed: Option<&FenceError>) {
    let about = HealthSubject::Named(clients.to_owned());
    let Some(why) = failed else {
        health_checks.clear(Code::FenceMissing, &about);
        return;
    };
    let text = format!("{clients} cannot be fenced, so their in-flight writes may still be applied: {why}");
    health_checks.raise_for(UNFENCED_REPORT_DURATION, Code::FenceMissing, about, text);
}

/// The task that retries this daemon's failed fences and, on the leader, restores missing blocklist entries.
pub struct FenceMonitor {
    /// This daemon instance.
    pub me: InstanceKey,
    /// Storage of the LUS map.
    pub store: MapStore,
    /// The latest LUS map.
    pub maps: watch::Receiver<Arc<LusMap>>,
    /// This daemon's election term as the leader, or `None` while it is not the leader.
    pub leads: watch::Receiver<Option<u64>>,
    /// Access to the monitors' blocklist.
    pub blocklist: Arc<dyn Blocklist>,
    /// Calls [`Rados::unaudited_osdmap_epoch`](crate::rados::Rados::unaudited_osdmap_epoch).
    pub unaudited_epoch: Box<dyn Fn() -> Boxed<Option<u64>> + Send + Sync>,
    /// The daemon's health checks, in which missing blocklist entries are reported.
    pub health_checks: Arc<HealthChecks>,
}

/// The fence problems that are currently reported as health checks.
#[derive(Default)]
struct ReportedFences {
    /// When fenced clients were last found missing from the blocklist.
    missing: Option<Instant>,
    /// Fenced RADOS clients whose blocklist entry expires too early, because another tool created it.
    short: BTreeSet<ClientAddr>,
}

impl FenceMonitor {
    /// Runs until the future is dropped.
    pub async fn run(self) {
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut seen, mut reported) = (None, ReportedFences::default());
        loop {
            tick.tick().await;
            if reported.missing.take_if(|at| at.elapsed() >= MISSING_REPORT_DURATION).is_some() {
                self.health_checks.clear(Code::FenceMissing, &HealthSubject::Daemon);
            }
            let own = self.fence_own().await;
            // A failed map update does not count as a failed fence: the client is already on the blocklist.
            let failed = match &own {
                Err(MaintenanceError::Fence(error)) => Some(error),
                Ok(()) | Err(MaintenanceError::Store(_)) => None,
            };
            report_fence_result(&self.health_checks, "clients that this daemon no longer uses", failed);
            if let Err(error) = own {
                warn!(%error, "cannot fence a replaced client, or record its fence; will retry");
            }
            if self.leads.borrow().is_none() {
                seen = None;
                continue;
            }
            let checked = self.restore_missing(seen.as_ref(), &mut reported).await;
            let failure = match &checked {
                Err(MaintenanceError::Fence(error)) => {
                    Some(format!("the leader cannot check or restore the fences: {error}"))
                }
                Ok(_) | Err(MaintenanceError::Store(_)) => None,
            };
            self.health_checks.record_attempt(Code::FenceMissing, "blocklist", failure);
            match checked {
                Ok(now) => seen = Some(now),
                Err(error) => warn!(%error, "cannot check or restore the fences; will retry"),
            }
        }
    }

    /// Fences RADOS clients that the map lists for this daemon instance but that it no longer uses. Such a client
    /// remains when it was replaced and the attempt to fence it failed.
    async fn fence_own(&self) -> Result<(), MaintenanceError> {
        let map = self.maps.borrow().clone();
        let own = map.instance(&self.me.id, self.me.up_from).filter(|own| own.state.is_up());
        let Some(own) = own else { return Ok(()) };
        let left: Vec<ClientAddr> =
            own.unfenced().filter(|addr| !self.blocklist.uses(addr)).cloned().collect();
        if left.is_empty() {
            return Ok(());
        }
        let (addrs, osd_epoch) = self.fence(left).await?;
        self.store.update(|map, origin| daemon::fenced(map, origin, &addrs, osd_epoch)).await?;
        Ok(())
    }

    async fn fence(&self, addrs: Vec<ClientAddr>) -> Result<(Vec<ClientAddr>, u64), FenceError> {
        let fenced = self.blocklist.fence_again(addrs).await?;
        let osd_epoch = fenced.iter().map(|fenced| fenced.osd_epoch).max().unwrap_or(0);
        Ok((fenced.into_iter().map(|fenced| fenced.addr).collect(), osd_epoch))
    }

    /// Restores the blocklist entries of fenced RADOS clients if they have disappeared. Does nothing if the OSD map's
    /// epoch and the fences still equal `seen`. Returns the epoch and the fences that were checked.
    async fn restore_missing(
        &self,
        seen: Option<&(u64, Vec<Fenced>)>,
        reported: &mut ReportedFences,
    ) -> Result<(u64, Vec<Fenced>), MaintenanceError> {
        let fences = Vec::from_iter(self.maps.borrow().daemons().flat_map(|daemon| &daemon.fenced).cloned());
        if fences.is_empty() {
            self.report_short_fences(&[], reported);
            return Ok((0, fences));
        }
        if let Some((epoch, _)) = seen.filter(|(_, checked)| *checked == fences)
            && (self.unaudited_epoch)().await == Some(*epoch)
        {
            return Ok((*epoch, fences));
        }
        let now = (self.blocklist.epoch().await?, fences);
        if seen == Some(&now) {
            return Ok(now);
        }
        let fenced = now.1.iter();
        // Skip fences newer than this OSD epoch: the monitor that we ask may lag behind the monitor that confirmed
        // those fences.
        let expected = fenced.filter(|fenced| fenced.osd_epoch <= now.0).map(|fenced| fenced.addr.clone());
        let checked = self.blocklist.check_fences(expected.collect()).await?;
        self.report_short_fences(&checked.short, reported);
        if !checked.missing.is_empty() {
            let count = checked.missing.len();
            error!(count, clients = ?checked.missing, "fences are missing from the blocklist: restoring them");
            let text = format!(
                "{count} clients were no longer on the blocklist, such as {}: their in-flight writes may have been \
                 applied; they have been fenced again",
                checked.missing[0]
            );
            self.health_checks.raise(Code::FenceMissing, HealthSubject::Daemon, text);
            reported.missing = Some(Instant::now());
            let (addrs, osd_epoch) = self.fence(checked.missing).await?;
            self.store.update(|map, origin| fence::reinstate(map, origin, &addrs, osd_epoch)).await?;
        }
        Ok(now)
    }

    /// Raises a health check for each fence that expires too early, and clears the checks that no longer apply.
    fn report_short_fences(&self, short: &[(ClientAddr, String)], reported: &mut ReportedFences) {
        let about = |client: &ClientAddr| HealthSubject::Named(client.to_string());
        for (client, until) in short {
            let text = format!(
                "{client} was fenced by somebody else, and the entry expires at {until}: make sure that this client \
                 is shut down by then"
            );
            if self.health_checks.raise(Code::FenceMissing, about(client), text.as_str()) {
                warn!("{text}");
            }
        }
        let now: BTreeSet<ClientAddr> = short.iter().map(|(client, _)| client.clone()).collect();
        for client in reported.short.difference(&now) {
            self.health_checks.clear(Code::FenceMissing, &about(client));
        }
        reported.short = now;
    }
}

/// Returns the OSD epoch of the newest fence in the map. Every client that does I/O must have seen this epoch.
pub fn newest_fence(map: &LusMap) -> u64 {
    map.daemons().flat_map(|daemon| &daemon.fenced).map(|fenced| fenced.osd_epoch).max().unwrap_or(0)
}

#[cfg(test)]
mod tests;
