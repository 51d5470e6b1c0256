//! Detects when missing cephx caps have been granted. An OSD keeps the caps that a client had when it connected, so
//! only a new client can see the change. The daemon then restarts to pick up the new caps.

use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, HealthSubject, Lu};
use lusd_ceph::{Cluster, ClusterOptions};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::debug;

use super::Reconnector;
use super::causes::CAPS;
use crate::map::errors::health_check_for;
use crate::map::register::EndReason;
use crate::owner::missing_caps::MissingCaps;
use crate::rados::probe;

/// Delay before a re-executed daemon first tests whether a new client has the missing caps for an image pool. Prevents
/// a restart loop if the test succeeds but serving the LU still fails.
const DELAY_AFTER_RESTART: Duration = Duration::from_secs(300);

impl Reconnector {
    /// Reports errors of the map watch as health checks. Resolves when the daemon's clients are denied access to the
    /// map but a new client is not.
    pub(super) async fn until_map_is_allowed(&self) -> EndReason {
        let mut health = self.follow.health();
        let mut try_at = None;
        loop {
            let error = health.borrow_and_update().error.clone();
            let trouble =
                error.as_deref().and_then(|error| health_check_for(error, &self.options.name, &self.pool));
            self.report_map_error(trouble.as_ref());
            let denied = matches!(trouble, Some((Code::DaemonCaps, _)));
            let at = *try_at.get_or_insert_with(|| Instant::now() + CAPS.interval);
            tokio::select! {
                changed = health.changed() => if changed.is_err() {
                    return std::future::pending().await;
                },
                () = tokio::time::sleep_until(at), if denied => {
                    if self.read_with_new_client(&CAPS).await.is_some() {
                        return EndReason::Regained;
                    }
                    try_at = None;
                }
            }
            if !denied {
                try_at = None;
            }
        }
    }

    fn report_map_error(&self, trouble: Option<&(Code, String)>) {
        let health_checks = &self.service.health_checks;
        for code in [Code::DaemonCaps, Code::MapLost, Code::MapRefused] {
            match trouble {
                Some((of, text)) if *of == code => {
                    let text =
                        format!("{text}; continuing with the map of epoch {}", self.follow.map().epoch());
                    health_checks.raise(code, HealthSubject::Daemon, text);
                }
                _ => drop(health_checks.clear(code, &HealthSubject::Daemon)),
            }
        }
    }

    /// Resolves when a new RADOS client can use an image pool that the daemon's existing clients cannot, and it is this
    /// daemon's turn to restart. Restarts are serialized because other daemons may have been granted the same caps.
    pub(super) async fn until_pool_is_allowed(&self) -> EndReason {
        let reason = tokio::select! {
            reason = until_denied_pool_is_allowed(&self.missing_caps, &self.options, self.has_restarted) => reason,
            reason = until_wanted_pools_are_allowed(&self.missing_caps, &self.options) => reason,
        };
        CAPS.take_turn(&self.turn, || async { true }).await;
        reason
    }
}

/// Resolves when a new RADOS client can use the pools that a `lus` command asked for and that the daemon's existing
/// clients lack caps for.
async fn until_wanted_pools_are_allowed(denied: &MissingCaps, options: &ClusterOptions) -> EndReason {
    let mut wanted = denied.wanted_pools();
    while wanted.changed().await.is_ok() {
        let pools = wanted.borrow_and_update().clone();
        let trial = async {
            let client = Cluster::connect(options.clone().with_timeouts(CAPS.interval)).await?;
            let mut tried = Ok(());
            for pool in &pools {
                tried = tried.and(probe::pool(&client, pool).await);
            }
            client.shutdown().await;
            tried
        };
        match tokio::time::timeout(CAPS.interval, trial).await {
            Ok(Ok(())) => return EndReason::PoolRegained("the destination of a migration".to_owned()),
            tried => debug!(?tried, "a new client cannot use the pools either"),
        }
    }
    std::future::pending().await
}

async fn until_denied_pool_is_allowed(
    denied: &MissingCaps,
    options: &ClusterOptions,
    has_restarted: bool,
) -> EndReason {
    let first = Instant::now() + if has_restarted { DELAY_AFTER_RESTART } else { CAPS.interval };
    let mut tick = tokio::time::interval_at(first, CAPS.interval);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        // Probe the pools concurrently, so that an unresponsive pool does not delay the others.
        let mut trials = JoinSet::new();
        for lu in denied.one_per_pool() {
            let trial = may_use(options.clone(), lu.clone());
            trials.spawn(async move { (lu, tokio::time::timeout(CAPS.interval, trial).await) });
        }
        while let Some(trial) = trials.join_next().await {
            match trial {
                Ok((lu, Ok(Ok(())))) => return EndReason::PoolRegained(lu.name().to_string()),
                Ok((lu, Ok(Err(error)))) => {
                    debug!(lu = %lu.name(), %error, "a new client cannot use the LU either")
                }
                Ok((_, Err(_))) | Err(_) => {}
            }
        }
    }
}

async fn may_use(options: ClusterOptions, lu: Arc<Lu>) -> Result<(), probe::ProbeError> {
    // The probe also checks librbd's options, so connect with the same options as a client for image I/O.
    let client = Cluster::connect(options.for_images().with_timeouts(CAPS.interval)).await?;
    let used = probe::disk(&client, &lu).await;
    client.shutdown().await;
    used
}
