//! Registers each run of the daemon (an instance) in the LUS map, and records its clean shutdown there. Includes the
//! startup checks and the fencing of earlier instances.
//!
//! ```text
//!   check fencing caps ─► get client addresses ─► register them ─► fence earlier instances ─► record the fences in the map
//! ```
//!
//! No image is opened read-write until every client address of this instance is registered.

use lus_map::InstanceState;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;

use anyhow::{Context, anyhow, bail};
use lus_map::change::daemon::{self, Register};
use lus_map::crash::Evidence;
use lus_map::{ClientAddr, DaemonId, Epoch, InstanceKey, LusMap, caps};
use lus_map_store::{MapStore, StoreError};
use lusd_ceph::{Cluster, ClusterOptions};
use tracing::{info, warn};

use crate::rados::clients::DataClient;
use crate::rados::fencer::{FenceError, Fencer};

/// How long a restarted daemon waits for the leader to fence its previous run, before it does so itself.
const LEADER_FENCE_WAIT: Duration = Duration::from_millis(1500);
/// At startup, the daemon tests its caps by blocklisting a throwaway RADOS client. This is the expiry of that entry;
/// the client is gone long before then.
const TRIAL_EXPIRE: Duration = Duration::from_secs(60);

/// The part of a daemon's configuration that its registration needs.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The daemon's id, as in `lus.ID`.
    pub id: DaemonId,
    /// The name of the machine that the daemon runs on.
    pub hostname: String,
    /// The pool that holds the LUS map.
    pub pool: String,
}

/// Returns the error text and the remedy for missing blocklist caps.
fn caps_hint(daemon: &Identity) -> String {
    let command = caps::auth_command(&daemon.id, &daemon.pool, &[]);
    format!("the daemon's caps do not let it fence other clients; run: {command}")
}

/// Opens the map, creating it if it does not exist yet.
///
/// # Errors
/// If the pool is missing or the map cannot be read. The error includes the remedy where one is known.
pub async fn open_map(control: &Cluster, pool: &str) -> anyhow::Result<(MapStore, Arc<LusMap>)> {
    let pool_handle = match control.pool(pool, None).await {
        Err(error) if error.is_not_found() => {
            return Err(anyhow!(error).context(format!(
                "there is no pool '{pool}' for the LUS map; run: {}",
                caps::init_command(pool)
            )));
        }
        opened => opened.with_context(|| format!("cannot open pool '{pool}'"))?,
    };
    let store = MapStore::open(&pool_handle);
    let map = match store.latest_or_create().await {
        Err(StoreError::Ceph(error)) if error.is_permission_denied() => {
            return Err(anyhow!(error).context(format!(
                "the daemon's caps do not let it use pool '{pool}'; run: {}",
                caps::auth_command(control.name(), pool, &[])
            )));
        }
        map => map.context("cannot read the LUS map")?,
    };
    Ok((store, map))
}

/// Error for a map that was restored from another cluster and not yet enabled with `lus map enable`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the LUS map was restored from another cluster, and is not enabled. Make sure that no host can see the disks of \
     both clusters, then run: lus map enable"
)]
pub struct Disabled;

/// Checks that the LUs of `map` may be served.
///
/// # Errors
/// [`Disabled`].
pub fn check_enabled(map: &LusMap) -> Result<(), Disabled> {
    if map.meta().is_enabled() { Ok(()) } else { Err(Disabled) }
}

/// Tests the blocklist caps by fencing a throwaway client. A daemon that cannot fence must not own LUs, because it
/// could not take an LU over safely from its previous owner.
///
/// # Errors
/// If the test fails. A permission error includes the command that grants the caps.
pub async fn check_fencing(
    control: &Cluster,
    options: &ClusterOptions,
    daemon: &Identity,
) -> anyhow::Result<()> {
    let trial = Cluster::connect(options.clone()).await.context("cannot connect a second client")?;
    let fenced = control.blocklist_add(&trial.address(), TRIAL_EXPIRE).await;
    trial.shutdown().await;
    match fenced {
        Err(error) if error.is_permission_denied() => Err(anyhow!(error).context(caps_hint(daemon))),
        fenced => fenced.context("cannot fence a test client"),
    }
}

/// Tests the blocklist caps like [`check_fencing`], but without creating an OSD map. The monitors commit at most one a
/// second, and after a crash hosts are waiting for the one that fences the crashed daemon.
///
/// # Errors
/// If the caps are missing. The error includes the command that grants them.
pub async fn check_fencing_caps(control: &Cluster, daemon: &Identity) -> anyhow::Result<()> {
    // The monitors check the caps before they parse the address. This one has the form that `profile rbd` permits.
    match control.mon_command(r#"{"prefix":"osd blocklist","blocklistop":"add","addr":"invalid/0"}"#).await {
        Err(error) if error.is_permission_denied() => Err(anyhow!(error).context(caps_hint(daemon))),
        _ => Ok(()),
    }
}

/// Returns whether the previous run of the daemon `id` ended without a clean shutdown.
pub fn has_crashed(map: &LusMap, id: &DaemonId) -> bool {
    map.daemon(id).is_some_and(|instance| !matches!(instance.state, InstanceState::Retired { .. }))
}

/// This instance's registration in the map.
#[derive(Clone, Debug)]
pub struct Registration {
    /// The key that identifies this run of the daemon.
    pub key: InstanceKey,
    /// The daemon's target portal group tag.
    pub group_tag: u16,
    /// RADOS clients of this daemon's earlier runs that still have to be fenced.
    pub to_fence: Vec<ClientAddr>,
    /// Whether the leader had declared the previous run down, and so is already fencing its clients.
    pub was_declared_down: bool,
}

/// Registers this run of the daemon and the addresses of all its RADOS clients in the map.
///
/// # Errors
/// If the map rejects the registration or cannot be written.
pub async fn register(
    store: &MapStore,
    daemon: &Identity,
    portals: Vec<SocketAddr>,
    peer: Option<SocketAddr>,
    control: &DataClient,
    clients: &[DataClient],
) -> anyhow::Result<Registration> {
    let ask = Register {
        id: daemon.id.clone(),
        portals,
        hostname: daemon.hostname.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        control_addr: control.addr().clone(),
        data_addrs: clients.iter().map(|client| client.addr().clone()).collect(),
        peer,
    };
    let was_declared_down = AtomicBool::new(false);
    let updated = store
        .update(|map, origin| {
            let is_down =
                map.daemon(&ask.id).is_some_and(|older| matches!(older.state, InstanceState::Down { .. }));
            let leader = map.leader().and_then(|leader| map.instance(&leader.daemon, leader.up_from));
            was_declared_down.store(is_down && leader.is_some_and(|leader| leader.state.is_up()), Relaxed);
            daemon::register(map, origin, &ask)
        })
        .await;
    let updated = updated.context("cannot register in the LUS map")?;
    let Some(instance) =
        updated.map.daemon(&daemon.id).filter(|new| new.control_addr.as_ref() == Some(&ask.control_addr))
    else {
        bail!("another instance of lus.{} registered at the same time", daemon.id);
    };
    info!("{}: map e{}", updated.message, updated.map.epoch());
    Ok(Registration {
        key: instance.key(),
        group_tag: instance.portal_group_tag.get(),
        to_fence: instance.to_fence.clone(),
        was_declared_down: was_declared_down.into_inner(),
    })
}

/// Blocklists the RADOS clients of this daemon's earlier runs in one batch, and records the fences in the map.
///
/// # Errors
/// If a client cannot be fenced, or the map cannot be updated.
pub async fn fence_older(
    store: &MapStore,
    fencer: &Arc<Fencer>,
    Registration { mut to_fence, was_declared_down, .. }: Registration,
    mut maps: watch::Receiver<Arc<LusMap>>,
    daemon: &Identity,
) -> anyhow::Result<()> {
    if was_declared_down {
        // A second request for the same clients would have to wait for the monitors' next commit, a second later.
        let is_fenced = |map: &Arc<LusMap>| to_fence.iter().all(|addr| map.fenced_at(addr).is_some());
        let _ =
            tokio::time::timeout(LEADER_FENCE_WAIT, async { maps.wait_for(is_fenced).await.is_ok() }).await;
        to_fence.retain(|addr| maps.borrow().fenced_at(addr).is_none());
    }
    if to_fence.is_empty() {
        return Ok(());
    }
    let fenced = match fencer.fence_all(to_fence).await {
        Err(FenceError::Ceph(error)) if error.is_permission_denied() => {
            return Err(anyhow!(error).context(caps_hint(daemon)));
        }
        fenced => fenced.context("cannot fence the clients of an earlier instance")?,
    };
    let addrs: Vec<ClientAddr> = fenced.iter().map(|fenced| fenced.addr.clone()).collect();
    let osd_epoch = fenced.iter().map(|fenced| fenced.osd_epoch).max().unwrap_or(0);
    store
        .update(|map, origin| daemon::fenced(map, origin, &addrs, osd_epoch))
        .await
        .context("cannot record the fence in the LUS map")?;
    Ok(())
}

/// Records a clean shutdown in the map. All data clients must be shut down, with no I/O in flight.
pub async fn retire(store: &MapStore, key: &InstanceKey) {
    let retired = store.update(|map, origin| daemon::retire(map, origin, (&key.id, key.up_from))).await;
    match retired {
        // Wait until the map's watchers have been notified: they may be waiting for this daemon's shutdown.
        Ok(updated) => drop(updated.wait_for_watchers().await),
        Err(error) => {
            warn!(%error, "cannot retire from the map; the next instance will fence the registered clients")
        }
    }
}

/// The reason why a daemon instance (one run of the daemon) has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndReason {
    /// The instance was declared down or removed from the map.
    #[error("lus.{} up_from {} {how}", .key.id, .key.up_from)]
    Down {
        /// The instance that ended.
        key: InstanceKey,
        /// Description of the event, such as `was declared down`.
        how: &'static str,
    },
    /// A newer instance of the same daemon has registered. Only one may run.
    #[error("lus.{} up_from {} is superseded: the newest is up_from {newest}", .key.id, .key.up_from)]
    Superseded {
        /// The older run of the daemon, which has to end.
        key: InstanceKey,
        /// The map epoch in which the newer daemon instance registered.
        newest: Epoch,
    },
    /// The daemon's RADOS client for the map is on the blocklist.
    #[error("fenced: {0}")]
    Fenced(String),
    /// The LUS map in which the daemon registered was replaced by another one, for example by `lus map restore`.
    #[error("{0}")]
    Replaced(String),
    /// The map's pool was deleted, and the map was restored into a new one.
    #[error("the LUS map was restored into a new pool")]
    PoolReplaced,
    /// Caps for the map's pool were restored. Existing clients keep the caps that they connected with, so the daemon
    /// has to restart.
    #[error("caps for the map's pool were restored, and apply to new clients only")]
    Regained,
    /// Caps for an image pool were granted, but apply only to new RADOS clients, so the daemon has to restart.
    #[error("caps for {0} were granted, and apply to new clients only")]
    PoolRegained(String),
    /// The named shard or RADOS client is stuck, and does not recover.
    #[error("{0} is hung")]
    Hung(String),
    /// I/O to an LU hangs in librbd, while every thread runs.
    #[error("I/O to {name} hangs in librbd")]
    HungIo {
        /// The LU's name.
        name: String,
        /// Counts the hang against that LU.
        evidence: Box<Evidence>,
    },
    /// The [wall clock](lusd_ceph::WallClock) was set back.
    #[error("the clock was set back, which delays the timers and tickets of the RADOS clients")]
    ClockSetBack,
    /// The keyring has a new key. The monitors will reject the existing clients within hours.
    #[error("the key in the keyring has changed")]
    Rekeyed,
    /// The monitors answer a new RADOS client, but not one of this instance.
    #[error("a RADOS client has lost the monitors, although they accept new clients")]
    Disconnected {
        /// Whether the daemon still reaches the map, and can hand its LUs over.
        can_hand_over: bool,
    },
}

impl EndReason {
    /// Whether a restore has replaced the daemon's map.
    pub fn is_restore(&self) -> bool {
        matches!(self, Self::Replaced(_) | Self::PoolReplaced)
    }

    /// Returns the `EndReason` for a daemon that has lost its watch on the LUS map.
    pub fn lost_map(key: &InstanceKey) -> Self {
        Self::Down { key: key.clone(), how: "lost its watch on the map" }
    }
}

/// Checks that no other run of the daemon `id` has registered after the map epoch `up_from`. A daemon that restarts in
/// place must not replace one that was started elsewhere in the meantime.
///
/// # Errors
/// [`EndReason::Superseded`].
pub fn check_not_superseded(map: &LusMap, id: &DaemonId, up_from: Epoch) -> Result<(), EndReason> {
    match map.daemon(id).map(|newest| newest.up_from).filter(|newest| *newest > up_from) {
        Some(newest) => Err(EndReason::Superseded { key: InstanceKey { id: id.clone(), up_from }, newest }),
        None => Ok(()),
    }
}

/// Returns the reason why the instance has ended, or `None` if the map shows it as up.
pub fn end_reason(map: &LusMap, key: &InstanceKey) -> Option<EndReason> {
    let how = match map.instance(&key.id, key.up_from) {
        Some(instance) if instance.state.is_up() => return None,
        Some(_) => "was declared down",
        None => "is not in the map any more",
    };
    let newer = check_not_superseded(map, &key.id, key.up_from).err();
    Some(newer.unwrap_or(EndReason::Down { key: key.clone(), how }))
}
