//! Commits map changes. Each change is a single RADOS operation, a compare-and-set on the epoch.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lus_map::increment::INCREMENT_BYTES_MAX;
use lus_map::{
    Change, Corrupt, EPOCH_XATTR, Epoch, INCREMENTS_KEPT, Increment, LEASE_XATTR, Lease, LusMap, MAP_OBJECT,
    Origin, Refusal, change, increment_key,
};
use lusd_ceph::Error;
use tokio::task::JoinHandle;

use crate::error::StoreError;
use crate::objects::{Read, Write};
use crate::store::{MapStore, epoch_of};

/// Maximum attempts to write a map change when the writes time out and may or may not have been applied. Each attempt
/// is subject to the RADOS operation timeout, if one is set.
const COMMIT_ATTEMPTS: u32 = 5;
/// Maximum attempts to rebuild and commit a map change when other writers keep changing the map first. Each lost race
/// means that another writer made progress.
pub(crate) const UPDATE_ATTEMPTS: u32 = 64;
/// Maximum backoff between attempts to commit a map change.
const BACKOFF_MAX: Duration = Duration::from_millis(100);
/// How long a notify waits for the watchers. This is the minimum, because RADOS counts the timeout in whole seconds.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Outcome of an attempt to commit a map change.
#[derive(Debug)]
pub enum Commit {
    /// The change was committed.
    Committed(Committed),
    /// A concurrent change created this epoch first. The caller must reread the map.
    Lost,
}

/// A committed map change.
#[derive(Debug)]
pub struct Committed {
    /// The map that resulted from the change. A newer epoch may already exist.
    pub map: Arc<LusMap>,
    /// The in-flight notify that announces the new epoch to watchers.
    pub notified: PendingNotify,
}

/// Handle to an in-flight notify to the map's watchers. Dropping the handle detaches the notify. A program that is
/// about to exit should await it, or watchers may not see the change until their next poll.
#[derive(Debug)]
pub struct PendingNotify(JoinHandle<Result<NotifyOutcome, Error>>);

/// The watchers' responses to a map update notify.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NotifyOutcome {
    /// The map epoch that each watcher reported in its acknowledgement.
    pub acked: Vec<Epoch>,
    /// Global IDs of the RADOS clients that acknowledged.
    pub clients: Vec<u64>,
    /// Number of watchers that did not acknowledge in time, or acknowledged without an epoch.
    pub missing: usize,
}

impl PendingNotify {
    /// Waits for the watchers' acknowledgements, for at most about a second.
    ///
    /// # Errors
    /// [`StoreError::Ceph`] if the notify could not be sent. The change is still committed.
    pub async fn finished(self) -> Result<NotifyOutcome, StoreError> {
        match self.0.await {
            Ok(outcome) => Ok(outcome?),
            // The runtime is being shut down.
            Err(_) => Err(Error::Shutdown { op: "notify" }.into()),
        }
    }
}

/// Result of a successful [`MapStore::update`].
#[derive(Debug)]
pub struct Updated {
    /// A map in which the requested change is in effect.
    pub map: Arc<LusMap>,
    /// Message to show to the user.
    pub message: String,
    /// The in-flight notify to the watchers, or `None` if no change was needed.
    pub notified: Option<PendingNotify>,
}

impl Updated {
    /// Returns true if the update modified the map.
    pub fn changed(&self) -> bool {
        self.notified.is_some()
    }

    /// Waits for the map's watchers as [`PendingNotify::finished`] does. A failure is only logged, because the change
    /// is already committed.
    pub async fn wait_for_watchers(self) -> NotifyOutcome {
        let Some(notified) = self.notified else { return NotifyOutcome::default() };
        notified.finished().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot notify the watchers of the map; they will see the change when they poll");
            NotifyOutcome::default()
        })
    }
}

/// The update of the leader's lease that is written atomically with a change of leader.
pub(crate) struct LeaseChange {
    /// The previous leader's lease. The write succeeds only if this value is still stored. `None` if there has never
    /// been a leader, in which case nothing is compared.
    pub(crate) expected: Option<Lease>,
    /// The new leader's first lease.
    pub(crate) first: Lease,
}

/// Whose increment (map change) is stored for an epoch: ours, another writer's, or none. Used to resolve a write whose
/// outcome is unknown.
enum StoredIncrement {
    Ours,
    Others,
    Absent,
}

impl MapStore {
    /// Creates this cluster's map at epoch 1. Fails if there is evidence of an earlier map that was lost, such as
    /// leftover per-LU ownership records.
    ///
    /// # Errors
    /// [`StoreError::MapExists`], [`StoreError::Lost`], [`StoreError::Unknown`], [`StoreError::Ceph`].
    pub async fn create(&self) -> Result<Arc<LusMap>, StoreError> {
        if let Some(lost) = self.detect_loss().await? {
            return Err(lost);
        }
        let increment = change::create(self.fsid()?, &self.origin());
        let map = Arc::new(LusMap::create(&increment)?);
        let write = Write { create: true, ..write_of(&increment) };
        for attempt in 0..COMMIT_ATTEMPTS {
            match self.inner.objects.write(MAP_OBJECT, write.clone()).await {
                Ok(()) => return Ok(self.cache(map)),
                Err(error) if error.is_exists() && attempt == 0 => return Err(StoreError::MapExists),
                Err(error) if error.is_exists() => {}
                Err(error) if !error.is_unknown_outcome() => return Err(error.into()),
                Err(_) => backoff(attempt).await,
            }
            match self.check_increment(&increment).await {
                Ok(StoredIncrement::Ours) => return Ok(self.cache(map)),
                Ok(StoredIncrement::Others) => return Err(StoreError::MapExists),
                Ok(StoredIncrement::Absent) | Err(StoreError::NoMap) => {}
                Err(error) => return Err(error),
            }
        }
        Err(unknown_outcome("no response from RADOS"))
    }

    /// Returns the latest map, creating it if none exists.
    ///
    /// # Errors
    /// As [`latest`](Self::latest) and [`create`](Self::create).
    pub async fn latest_or_create(&self) -> Result<Arc<LusMap>, StoreError> {
        match self.latest().await {
            Err(StoreError::NoMap) => match self.create().await {
                Err(StoreError::MapExists) => self.latest().await,
                created => created,
            },
            latest => latest,
        }
    }

    /// Commits `increment` on top of `map`, unless a concurrent change has already created that epoch.
    ///
    /// # Errors
    /// [`StoreError::Apply`] if the increment does not apply to `map`, [`StoreError::Refused`] if this program may not
    /// write it, [`StoreError::Broken`], [`StoreError::Unknown`], [`StoreError::Ceph`].
    pub async fn commit(&self, map: &LusMap, increment: &Increment) -> Result<Commit, StoreError> {
        self.commit_with(map, increment, None).await
    }

    /// Like [`commit`](Self::commit), but if `lease` is given, the same operation also does a compare-and-set of the
    /// leader's lease.
    pub(crate) async fn commit_with(
        &self,
        map: &LusMap,
        increment: &Increment,
        lease: Option<&LeaseChange>,
    ) -> Result<Commit, StoreError> {
        change::writable(map, increment)?;
        let next = map.apply(increment)?;
        check_no_new_violations(map, &next)?;
        let mut write = write_of(increment);
        let size: usize = write.set_omap.iter().map(|(key, raw)| key.len() + raw.len()).sum();
        if size > INCREMENT_BYTES_MAX {
            let limit = INCREMENT_BYTES_MAX;
            return Err(Refusal::TooMany { what: "bytes changed in one step", limit }.into());
        }
        write.compare.push((EPOCH_XATTR, epoch_value(map.epoch())));
        if let Some(lease) = lease {
            write.compare.extend(lease.expected.map(|stale| (LEASE_XATTR, lease_value(stale))));
            write.set_xattrs.push((LEASE_XATTR, lease_value(lease.first)));
        }
        for attempt in 0..COMMIT_ATTEMPTS {
            let mut mismatch = false;
            match self.inner.objects.write(MAP_OBJECT, write.clone()).await {
                Ok(()) => return Ok(self.finish_commit(next)),
                Err(error) if error.is_not_found() => return Err(StoreError::NoMap),
                // The map's epoch has advanced. Either another writer committed, or an earlier attempt of ours timed
                // out but was applied.
                Err(error) if error.is_compare_mismatch() => mismatch = true,
                Err(error) if !error.is_unknown_outcome() => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(%error, epoch = increment.epoch.0, "no response to a map update; checking whether it was applied");
                    backoff(attempt).await;
                }
            }
            match self.check_increment(increment).await {
                Ok(StoredIncrement::Ours) => return Ok(self.finish_commit(next)),
                Ok(StoredIncrement::Others) => return Ok(Commit::Lost),
                // The map's epoch is unchanged, so it was the comparison of the leader's lease that failed. A lease
                // value never recurs, so a delayed earlier attempt cannot succeed either.
                Ok(StoredIncrement::Absent) if mismatch && lease.is_some() => return Ok(Commit::Lost),
                // The earlier write may still arrive. Resending is safe: whichever write comes second fails the epoch
                // comparison.
                Ok(StoredIncrement::Absent) => {}
                Err(StoreError::Ceph(error)) if error.is_unknown_outcome() => {}
                Err(error) => return Err(error),
            }
        }
        Err(unknown_outcome("no response from RADOS"))
    }

    fn finish_commit(&self, next: LusMap) -> Commit {
        let map = self.cache(Arc::new(next));
        let notified = self.notify(map.epoch());
        Commit::Committed(Committed { map, notified })
    }

    /// Checks whether the map object stores this increment (map change), a different one for the same epoch, or
    /// neither.
    async fn check_increment(&self, increment: &Increment) -> Result<StoredIncrement, StoreError> {
        let key = increment.omap_key();
        let read = Read { xattrs: true, keys: vec![key.clone()], ..Read::default() };
        let reply = self.inner.objects.read(MAP_OBJECT, read).await.map_err(|error| {
            if error.is_not_found() { StoreError::NoMap } else { StoreError::Ceph(error) }
        })?;
        match reply.omap.get(&key) {
            Some(raw) if raw[..] == increment.encode()[..] => Ok(StoredIncrement::Ours),
            Some(_) => Ok(StoredIncrement::Others),
            None if epoch_of(&reply)? < increment.epoch => Ok(StoredIncrement::Absent),
            None if epoch_of(&reply)?.0 - increment.epoch.0 >= INCREMENTS_KEPT => {
                Err(unknown_outcome("the increment for its epoch has already been trimmed"))
            }
            None => Err(Corrupt::IncrementGap { key, epoch: epoch_of(&reply)? }.into()),
        }
    }

    /// Notifies the map's watchers of a new epoch, in a background task.
    pub fn notify(&self, epoch: Epoch) -> PendingNotify {
        let store = self.clone();
        PendingNotify(tokio::spawn(async move {
            let payload = epoch_value(epoch);
            let reply = store.inner.objects.notify(MAP_OBJECT, payload, NOTIFY_TIMEOUT).await?;
            let epoch_of_ack = |ack: &Bytes| std::str::from_utf8(ack).ok()?.parse().ok().map(Epoch);
            let acked: Vec<Epoch> = reply.acks.iter().filter_map(epoch_of_ack).collect();
            let missing = reply.missing + reply.acks.len() - acked.len();
            Ok(NotifyOutcome { acked, clients: reply.clients, missing })
        }))
    }

    /// Updates the map. Calls `intent` on the latest map and commits the resulting increment, retrying on conflict.
    /// Commits nothing if `intent` reports that no change is needed.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if `intent` rejects the change, [`StoreError::Contended`], and the errors of
    /// [`latest`](Self::latest) and [`commit`](Self::commit).
    pub async fn update<F>(&self, mut intent: F) -> Result<Updated, StoreError>
    where
        F: FnMut(&LusMap, &Origin) -> Result<Change, Refusal>,
    {
        self.update_in_term(None, &mut intent).await
    }

    /// Like [`update`](Self::update), but succeeds only while `term` is the current leader's election term, so that a
    /// replaced leader cannot commit.
    ///
    /// # Errors
    /// As [`update`](Self::update); [`StoreError::Refused`] with [`Refusal::NotLeader`] once the term has ended.
    pub async fn update_as_leader<F>(&self, term: u64, mut intent: F) -> Result<Updated, StoreError>
    where
        F: FnMut(&LusMap, &Origin) -> Result<Change, Refusal>,
    {
        self.update_in_term(Some(term), &mut intent).await
    }

    async fn update_in_term<F>(&self, leader_term: Option<u64>, intent: &mut F) -> Result<Updated, StoreError>
    where
        F: FnMut(&LusMap, &Origin) -> Result<Change, Refusal>,
    {
        for attempt in 0..UPDATE_ATTEMPTS {
            let map = self.latest().await?;
            #[cfg(any(test, feature = "memory"))]
            let leader_term =
                if self.inner.any_term { leader_term.and(Some(map.meta().leader_term)) } else { leader_term };
            let origin = Origin { leader_term, ..self.origin() };
            match intent(&map, &origin)? {
                Change::Already { message } => return Ok(Updated { map, message, notified: None }),
                Change::Make { increment, message } => match self.commit(&map, &increment).await? {
                    Commit::Committed(Committed { map, notified }) => {
                        return Ok(Updated { map, message, notified: Some(notified) });
                    }
                    Commit::Lost => backoff(attempt).await,
                },
            }
        }
        Err(StoreError::Contended(UPDATE_ATTEMPTS))
    }
}

pub(crate) async fn backoff(attempt: u32) {
    tokio::time::sleep((Duration::from_millis(2) * attempt).min(BACKOFF_MAX)).await;
}

pub(crate) fn unknown_outcome(why: &'static str) -> StoreError {
    StoreError::Unknown { object: MAP_OBJECT.to_owned(), why }
}

/// Encodes a lease as the value of the lease xattr.
pub(crate) fn lease_value(lease: Lease) -> Bytes {
    Bytes::from(lease.to_string())
}

/// Encodes an epoch as the value of the epoch xattr.
pub(crate) fn epoch_value(epoch: Epoch) -> Bytes {
    Bytes::from(epoch.to_string())
}

/// Builds the RADOS write that commits a map change: it updates the changed keys, appends `increment` to the history,
/// trims the oldest history entry and sets the epoch.
fn write_of(increment: &Increment) -> Write {
    let mut write =
        Write { set_xattrs: vec![(EPOCH_XATTR, epoch_value(increment.epoch))], ..Write::default() };
    for change in &increment.changes {
        match &change.new {
            Some(raw) => write.set_omap.push((change.key.to_string(), Bytes::copy_from_slice(raw))),
            None => write.remove_omap.push(change.key.to_string()),
        }
    }
    write.set_omap.push((increment.omap_key(), Bytes::from(increment.encode())));
    if let Some(old) = increment.epoch.0.checked_sub(INCREMENTS_KEPT).filter(|old| *old > 0) {
        write.remove_omap.push(increment_key(Epoch(old)));
    }
    write
}

/// Checks that `next` violates no invariant that `map` satisfies. Existing violations are tolerated so that a broken
/// map can be repaired.
fn check_no_new_violations(map: &LusMap, next: &LusMap) -> Result<(), StoreError> {
    let Err(after) = next.check() else { return Ok(()) };
    let before = map.check().err().unwrap_or_default();
    match after.into_iter().find(|violation| !before.contains(violation)) {
        Some(new) => Err(StoreError::Broken(new)),
        None => Ok(()),
    }
}
