//! A daemon's last steps with a map that was replaced. Before it restarts, it reserves the LUN numbers that hosts have cached,
//! stores the LU records that the pool has lost, and fences the daemons' RADOS clients that the new map lacks. The steps are
//! the same whatever was lost.
//!
//! No starting daemon waits for these steps: the images have the reservations and the [ended mappings](lus_map::ended_luns). The old map
//! adds the LUNs that are newer than the backup, and the changes that version 1.0.0-rc.1 has made without a note.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use lus_map::change::restore::{conflicts, protect_luns};
use lus_map::upgrade::{NOTES_SINCE, is_older};
use lus_map::{ClientAddr, DaemonId, Login, Logins, Lu, LuRecord, LusMap};
use lus_map_store::{LoginStore, MapStore, RecordStore, StoreError};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{error, warn};

use crate::rados::fencer::Fencer;

/// The timeout of each of these steps, which delay the daemon's restart.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for the login record and each LU record, whose placement group can be down while that of the map is not.
const RECORD_TIMEOUT: Duration = Duration::from_secs(4);
const RECORD_POLL: Duration = Duration::from_millis(250);
/// How long a daemon waits for older ones to store their lost records. They read the map at least this often.
const OTHER_RECORDS_TIMEOUT: Duration = Duration::from_secs(10);
const NO_ANSWER: &str = "RADOS does not answer";

/// Whether the newest instance of a daemon is from before a restore. Its epoch may then be from another map than that of
/// the daemon's last run, so the two cannot be compared.
pub fn has_old_instance(map: &LusMap, id: &DaemonId) -> bool {
    map.daemon(id).is_some_and(|daemon| map.was_restored_after(daemon))
}

/// [Marks](LoginStore::mark) the login record for a starting daemon. A failure does not stop the daemon: without the mark,
/// a restore only assumes more logins than there are.
pub async fn mark_logins(store: &MapStore, map: &LusMap, id: &DaemonId) {
    if !matches!(timeout(RECORD_TIMEOUT, LoginStore::new(store.objects()).mark(map, id)).await, Ok(Ok(()))) {
        warn!("cannot mark the login record: the next restore will assume that all hosts are logged in");
    }
}

/// A daemon's knowledge of its hosts' LUNs from before a restore.
pub struct Survivor {
    /// This daemon.
    pub me: DaemonId,
    /// The replaced map.
    pub before: Arc<LusMap>,
    /// The hosts that were connected to this daemon.
    pub connected: Vec<Login>,
    /// The records of this daemon's LUs.
    pub records: Vec<LuRecord>,
}

/// The result of [`Survivor::protect`].
#[derive(Debug)]
pub enum Protection {
    /// No LUN number that a host has cached points to a different disk.
    Done,
    /// The attempt has failed. The daemon must keep the old map and try again.
    Retry(anyhow::Error),
    /// The attempt has failed, and this daemon is fenced or another one already serves the new map. Waiting would only
    /// delay the failover of this daemon's disks.
    Abandoned(anyhow::Error),
}

impl Survivor {
    /// Applies [`protect_luns`] to the new map in `store`, so that no LUN number that a host cached under the old map
    /// points to a different disk. `store` must not have read an earlier map. The daemon serves nothing meanwhile.
    pub async fn protect(&self, store: &MapStore) -> Protection {
        let mut is_served = false;
        let attempt = async {
            let map = store.load().await?;
            if map.epoch() <= self.before.epoch() {
                // The restored map was lost too, and this is the empty one of `lus init`.
                return Err(StoreError::Lost { records: 0 });
            }
            is_served = map.daemons().any(|daemon| daemon.id != self.me && !map.was_restored_after(daemon));
            let (logins, ()) = tokio::join!(self.logins(store), self.reinstate_records(store));
            self.update_map(store, &logins).await
        };
        let error = match timeout(TIMEOUT, attempt).await {
            Ok(Ok(())) => {
                self.await_other_records(store).await;
                return Protection::Done;
            }
            Ok(Err(error)) if error.is_fenced() => return Protection::Abandoned(error.into()),
            Ok(Err(error)) => error.into(),
            Err(_) => anyhow!(NO_ANSWER),
        };
        if is_served { Protection::Abandoned(error) } else { Protection::Retry(error) }
    }

    async fn update_map(&self, store: &MapStore, logins: &Logins) -> Result<(), StoreError> {
        loop {
            // Each change unmaps the first conflicting LUN, if there is one.
            let mut first = None;
            let updated = store.update(|map, origin| {
                first = conflicts(map, &self.before, logins).first().map(|it| (it.target.clone(), it.lun));
                protect_luns(map, origin, &self.before, logins)
            });
            if !updated.await?.changed() {
                return Ok(());
            }
            if let Some((target, lun)) = first {
                warn!(%target, %lun, "unmapped a restored LUN: a host may know another disk under its number");
            }
        }
    }

    /// The hosts that may have cached LUNs of the old map. Without an intact login record, that is every host.
    async fn logins(&self, store: &MapStore) -> Logins {
        let record = LoginStore::new(store.objects());
        let recorded = async {
            // A new record must have this daemon's hosts, or their old LUN numbers would be released.
            record.add_logins(&self.connected).await?;
            record.read_for_restore(&self.before).await
        };
        match timeout(RECORD_TIMEOUT, recorded).await {
            Ok(Ok(logins)) => return logins,
            Ok(Err(error)) => {
                warn!(%error, "cannot use the login record: assuming that all hosts are logged in")
            }
            Err(_) => warn!("timed out on the login record: assuming that all hosts are logged in"),
        }
        Logins::of_all_hosts(&self.before.targets_with_luns())
    }

    /// Stores the records that the pool has lost. One that fails does not hold up the other LUs.
    async fn reinstate_records(&self, store: &MapStore) {
        let mut writes = JoinSet::new();
        for known in self.records.iter().cloned() {
            let (records, name) = (RecordStore::new(store.objects()), self.before.lu_name(&known.lu));
            writes.spawn(async move {
                let error = match timeout(RECORD_TIMEOUT, records.read_or_reinstate(&known)).await {
                    Ok(Ok(_)) => return,
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => NO_ANSWER.to_owned(),
                };
                warn!(lu = %name, %error, "cannot store the LU record again; its next owner takes the reservations from the image");
            });
        }
        writes.join_all().await;
    }

    /// Waits until the daemons that write no notes have stored their LUs' records too. This daemon could otherwise claim
    /// one of those LUs first, without its reservations.
    async fn await_other_records(&self, store: &MapStore) {
        let is_served_elsewhere = |lu: &&Lu| {
            let owner = self.before.placement(&lu.id).and_then(|at| self.before.daemon(&at.owner));
            !lu.released
                && owner.is_some_and(|owner| {
                    owner.id != self.me && owner.state.is_up() && is_older(&owner.version, NOTES_SINCE)
                })
        };
        let records = RecordStore::new(store.objects());
        let stored = async {
            for lu in self.before.lus().filter(is_served_elsewhere) {
                while matches!(records.read(&lu.id).await, Ok(None)) {
                    sleep(RECORD_POLL).await;
                }
            }
        };
        if timeout(OTHER_RECORDS_TIMEOUT, stored).await.is_err() {
            warn!(
                "an older daemon has not stored the lost records of its LUs, which may lose their reservations"
            );
        }
    }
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
    let error = match timeout(TIMEOUT, fence).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => NO_ANSWER.to_owned(),
    };
    error!(%error, "cannot fence the clients that the new map does not list; health reports any lock that they keep");
}

#[cfg(test)]
mod tests;
