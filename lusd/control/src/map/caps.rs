//! Detects when missing cephx caps have been granted. An OSD keeps the caps that a client had when it connected, so
//! only a new client can see the change. The daemon then restarts to pick up the new caps.

use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, HealthSubject, Lu, caps};
use lus_map_store::{MapStore, MapWatch, StoreError};
use lusd_ceph::{Cluster, ClusterOptions};
use lusd_common::health::HealthChecks;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::debug;

use super::register::EndReason;
use super::rolling_restart::RollingRestart;
use crate::owner::missing_caps::MissingCaps;
use crate::rados::probe;

/// How often a daemon that lacks caps connects a new RADOS client to test whether they have been granted.
const CAPS_PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// Delay before a re-executed daemon first tests whether a new client has the missing caps for an image pool. Prevents
/// a restart loop if the test succeeds but serving the LU still fails.
const CAPS_PROBE_DELAY_AFTER_RESTART: Duration = Duration::from_secs(300);
/// How long the restart that picks up new caps may be postponed to avoid disrupting the hosts of other LUs. It is
/// short, because hosts are waiting for the LUs that lack the caps.
const RESTART_DEFERRAL_MAX: Duration = Duration::from_secs(30);

/// Reports errors of the map watch as health checks. Resolves when the daemon's clients are denied access to the map
/// but a new client is not, which means that a restart will pick up the restored caps.
pub async fn monitor_map_caps(
    follow: Arc<MapWatch>,
    health_checks: Arc<HealthChecks>,
    options: ClusterOptions,
    pool: String,
) -> EndReason {
    let mut health = follow.health();
    let mut try_at = None;
    loop {
        let error = health.borrow_and_update().error.clone();
        let trouble = error.as_deref().and_then(|error| health_check_for(error, &options.name, &pool));
        for code in [Code::DaemonCaps, Code::MapLost, Code::MapRefused] {
            match &trouble {
                Some((of, text)) if *of == code => {
                    let epoch = follow.map().epoch();
                    health_checks.raise(
                        code,
                        HealthSubject::Daemon,
                        format!("{text}; continuing with the map of epoch {epoch}"),
                    );
                }
                _ => drop(health_checks.clear(code, &HealthSubject::Daemon)),
            }
        }
        let denied = matches!(trouble, Some((Code::DaemonCaps, _)));
        let at = *try_at.get_or_insert_with(|| Instant::now() + CAPS_PROBE_INTERVAL);
        tokio::select! {
            changed = health.changed() => if changed.is_err() {
                return std::future::pending().await;
            },
            () = tokio::time::sleep_until(at), if denied => {
                if may_read_map(options.clone(), &pool).await.is_ok() {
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

/// Returns the health code and text for a map error, or `None` if the error is transient. `name` is the daemon's cephx
/// user.
pub fn health_check_for(error: &StoreError, name: &str, pool: &str) -> Option<(Code, String)> {
    match error {
        StoreError::Ceph(error) if error.is_permission_denied() => {
            let command = caps::auth_command(name, pool, &[]);
            Some((
                Code::DaemonCaps,
                format!("the daemon's caps do not let it use pool '{pool}'; run: {command}"),
            ))
        }
        _ if is_map_lost(error) => Some((Code::MapLost, error.to_string())),
        StoreError::Load(_) | StoreError::Apply(_) | StoreError::OtherCluster { .. } => {
            Some((Code::MapRefused, error.to_string()))
        }
        _ => None,
    }
}

/// Whether `error` says that the map is gone or was replaced.
pub(super) fn is_map_lost(error: &StoreError) -> bool {
    matches!(error, StoreError::NoMap | StoreError::Lost { .. } | StoreError::Replaced { .. })
}

/// Tests whether a newly connected RADOS client can read the LUS map.
pub(super) async fn may_read_map(options: ClusterOptions, pool: &str) -> anyhow::Result<()> {
    read_map(options, pool).await.map(drop)
}

/// Reads the map through a new RADOS client.
pub(super) async fn read_map(options: ClusterOptions, pool: &str) -> anyhow::Result<Arc<lus_map::LusMap>> {
    let client = Cluster::connect(options).await?;
    let store = MapStore::open(&client.pool(pool, None).await?);
    Ok(store.load().await?)
}

/// Resolves when a new RADOS client can use an image pool that the daemon's existing clients cannot, and it is this
/// daemon's turn to restart. Restarts are serialized because other daemons may have been granted the same caps. `again`
/// is true after a re-exec.
pub async fn monitor_pool_caps(
    denied: Arc<MissingCaps>,
    options: ClusterOptions,
    again: bool,
    turn: RollingRestart,
) -> EndReason {
    let over = tokio::select! {
        over = until_denied_pool_is_allowed(&denied, &options, again) => over,
        over = until_wanted_pools_are_allowed(&denied, &options) => over,
    };
    turn.acquire(RESTART_DEFERRAL_MAX, "its caps were updated", || async { true }).await;
    over
}

/// Resolves when a new RADOS client can use the pools that a `lus` command asked for and that the daemon's existing
/// clients lack caps for.
async fn until_wanted_pools_are_allowed(denied: &MissingCaps, options: &ClusterOptions) -> EndReason {
    let mut wanted = denied.wanted_pools();
    while wanted.changed().await.is_ok() {
        let pools = wanted.borrow_and_update().clone();
        let trial = async {
            let client = Cluster::connect(options.clone()).await?;
            let mut tried = Ok(());
            for pool in &pools {
                tried = tried.and(probe::pool(&client, pool).await);
            }
            client.shutdown().await;
            tried
        };
        match tokio::time::timeout(CAPS_PROBE_INTERVAL, trial).await {
            Ok(Ok(())) => return EndReason::PoolRegained("the destination of a migration".to_owned()),
            tried => debug!(?tried, "a new client cannot use the pools either"),
        }
    }
    std::future::pending().await
}

async fn until_denied_pool_is_allowed(
    denied: &MissingCaps,
    options: &ClusterOptions,
    again: bool,
) -> EndReason {
    let first = Instant::now() + if again { CAPS_PROBE_DELAY_AFTER_RESTART } else { CAPS_PROBE_INTERVAL };
    let mut tick = tokio::time::interval_at(first, CAPS_PROBE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        // Probe the pools concurrently, so that an unresponsive pool does not delay the others.
        let mut trials = JoinSet::new();
        for lu in denied.one_per_pool() {
            let trial = may_use(options.clone(), lu.clone());
            trials.spawn(async move { (lu, tokio::time::timeout(CAPS_PROBE_INTERVAL, trial).await) });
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
    let client = Cluster::connect(options.for_images()).await?;
    let used = probe::disk(&client, &lu).await;
    client.shutdown().await;
    used
}
