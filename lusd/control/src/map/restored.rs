//! Protects the hosts after the LUS map was replaced. Before it restarts, a daemon keeps a LUN number that a host
//! has cached from pointing to a different disk, and fences the daemons' RADOS clients that the new map lacks.
//!
//! `lus map restore` takes care of both if it can read the old map. If the old map was lost, only the running daemons
//! still have a copy. So a daemon that starts without one first waits for them.

use std::sync::Arc;
use std::time::Duration;

use lus_map::backup::EPOCHS_SKIPPED;
use lus_map::change::restore::{conflicts, protect_luns};
use lus_map::{ClientAddr, DaemonId, DaemonInstance, Epoch, Iqn, Login, LusMap};
use lus_map_store::{LoginStore, MapStore, StoreError};
use tokio::time::Instant;
use tracing::{error, warn};

use crate::rados::fencer::Fencer;

/// The timeout of each of these steps, which delay the daemon's restart.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long a running daemon may need to notice a restore and restart. It reads the map at least every 10 s.
const SURVIVOR_WAIT: Duration = Duration::from_secs(15);
const SURVIVOR_POLL: Duration = Duration::from_millis(250);

fn predates_restore(map: &LusMap, daemon: &DaemonInstance) -> bool {
    map.epoch().0.saturating_sub(daemon.up_from.0) >= EPOCHS_SKIPPED
}

/// Whether the newest instance of a daemon is from before a restore. Its epoch may then be from another map than that of
/// the daemon's last run, so the two cannot be compared.
pub fn has_old_instance(map: &LusMap, id: &DaemonId) -> bool {
    map.daemon(id).is_some_and(|daemon| predates_restore(map, daemon))
}

/// Whether `map` was restored, no daemon has registered since, and a daemon other than `me` may have been running.
fn expects_survivor(map: &LusMap, me: &DaemonId) -> bool {
    map.leader().is_none()
        && map.daemons().all(|daemon| predates_restore(map, daemon))
        && map.daemons().any(|daemon| daemon.id != *me && daemon.state.is_up())
}

/// Gives the other daemons time to [`protect`] a restored map, which each does before it registers. Returns the latest
/// map.
///
/// # Errors
/// If the map cannot be read.
pub async fn await_survivor(
    store: &MapStore,
    mut map: Arc<LusMap>,
    me: &DaemonId,
) -> Result<Arc<LusMap>, StoreError> {
    let deadline = Instant::now() + SURVIVOR_WAIT;
    while expects_survivor(&map, me) && Instant::now() < deadline {
        tokio::time::sleep(SURVIVOR_POLL).await;
        map = store.latest().await?;
    }
    Ok(map)
}

/// One daemon's part of a login record that was deleted with the map's pool.
pub struct LostRecord {
    /// This daemon.
    pub me: DaemonId,
    /// The hosts that were connected to it.
    pub connected: Vec<Login>,
}

/// Applies [`protect_luns`] to the new map in `store`, so that no LUN number that a host cached under the old map
/// `before` points to a different disk. `store` must not have read an earlier map. The daemon serves nothing meanwhile.
pub async fn protect(store: MapStore, before: &LusMap, lost: Option<LostRecord>) {
    match tokio::time::timeout(TIMEOUT, try_protect(&store, before, lost)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            error!(%error, "cannot protect the LUN numbers that hosts know from the previous map")
        }
        Err(_) => error!(
            "cannot protect the LUN numbers that hosts know from the previous map: RADOS does not answer"
        ),
    }
}

async fn try_protect(store: &MapStore, before: &LusMap, lost: Option<LostRecord>) -> Result<(), StoreError> {
    let mut targets: Vec<Iqn> =
        before.all_luns().chain(before.all_quarantined_luns()).map(|lun| lun.target.clone()).collect();
    targets.sort();
    targets.dedup();
    let record = LoginStore::new(store.objects());
    let mut logins = record.read(&targets).await?;
    if let Some(LostRecord { me, connected }) = lost {
        record.add_logins(&connected).await?;
        // Other daemons have other hosts, so assume that every host knows its LUNs. An empty name stands for all hosts.
        let (since, when) = (Epoch(0), store.origin().when);
        for target in targets {
            logins.insert(Login { target, initiator: String::new(), daemon: me.clone(), since, when });
        }
    }
    let map = store.load().await?;
    for lun in conflicts(&map, before, &logins) {
        warn!(target = %lun.target, lun = %lun.lun, "unmapping a restored LUN: a host knows another disk under its number");
    }
    while store.update(|map, origin| protect_luns(map, origin, before, &logins)).await?.changed() {}
    Ok(())
}

/// Fences the data clients in the old map `before`, except those that the new map in `store` lists. The daemons' next
/// instances fence only the listed ones. Any other would keep its exclusive locks, and the next owner would take it for
/// a client outside LUS, unless the LU's record happened to name it.
///
/// The clients of other daemons are included, because a daemon may have died while the map was lost. All instances of
/// the old map end anyway. `store` must not have read an earlier map, and `fencer` must not protect the data clients.
pub async fn fence_unlisted(store: MapStore, fencer: &Arc<Fencer>, before: &LusMap) {
    let fence = async {
        let map = store.load().await.ok();
        let is_listed = |addr: &ClientAddr| {
            map.iter()
                .flat_map(|map| map.daemons())
                .any(|daemon| daemon.unfenced().any(|known| known == addr))
        };
        let clients = before.daemons().flat_map(|daemon| daemon.data_addrs.iter().chain(&daemon.to_fence));
        fencer.fence_all(clients.filter(|addr| !is_listed(addr)).cloned().collect()).await
    };
    let error = match tokio::time::timeout(TIMEOUT, fence).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "RADOS does not answer".to_owned(),
    };
    error!(%error, "cannot fence the clients that the new map does not list; health reports any lock that they keep");
}
