//! The catalog of [snapshot sets](lus_map::snapshot_set), in the omap of the object `lus_snapshots`.
//!
//! ```text
//!   begin ──► creating ──commit──► complete ──retire──► removing ──forget──► (no entry)
//!                 └───────────────abort───────────────────┘
//! ```
//!
//! Each transition is a compare-and-set of the object's version, so an attempt is either committed or aborted.

mod holds;
mod protocol;
mod schedules;

use std::collections::BTreeMap;

use bytes::Bytes;
use lus_map::snapshot_hold::{SnapshotHold, hold_prefix};
use lus_map::snapshot_set::{PENDING_PREFIX, SNAPSHOTS_OBJECT, SetState, SnapshotSet, complete_prefix};
use lus_map::{LusMap, SnapshotScope};
use lusd_ceph::{Errno, Error};
pub use protocol::{NewSet, SINGLE_CREATE_TIMEOUT, SnapshotError, TakenSet};

use crate::error::StoreError;
use crate::objects::{OmapRange, Read, ReadReply, Write};
use crate::store::MapStore;

/// The xattr that changes with every write.
const VERSION_XATTR: &str = "version";
/// Number of entries in one read.
const PAGE: u64 = 512;
/// Maximum number of attempts at one compare-and-set. Each failure means that another writer succeeded.
const ATTEMPTS: usize = 256;

/// Access to the catalog of snapshot sets.
#[derive(Clone)]
pub struct SnapshotCatalog {
    store: MapStore,
}

/// The stored entries of one set: the one under its pending key, and the one under its name.
struct Entries {
    pending: Option<SnapshotSet>,
    /// The complete set with this name. `Some(None)` if the entry cannot be decoded.
    named: Option<Option<SnapshotSet>>,
    /// True if the set itself is complete.
    is_complete: bool,
    /// The holds on the members' snapshots.
    holds: Vec<SnapshotHold>,
}

/// The new state of a set.
enum Transition {
    To(SetState),
    Forget,
}

impl MapStore {
    /// The catalog of snapshot sets in this store's pool.
    pub fn snapshots(&self) -> SnapshotCatalog {
        SnapshotCatalog { store: self.clone() }
    }
}

impl SnapshotCatalog {
    /// The complete sets of `scope`, oldest first. Those of another group that had the same name are left out.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn complete(&self, scope: &SnapshotScope) -> Result<Vec<SnapshotSet>, StoreError> {
        let mut sets = self.list(complete_prefix(scope)).await?;
        if matches!(scope, SnapshotScope::Group(_)) && !sets.is_empty() {
            let map = self.store.latest().await?;
            sets.retain(|set| !set.is_orphaned(&map));
        }
        Ok(sets)
    }

    /// The sets of all scopes that are being created or removed, oldest first.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn pending(&self) -> Result<Vec<SnapshotSet>, StoreError> {
        self.list(PENDING_PREFIX.to_owned()).await
    }

    async fn read(&self, read: Read) -> Result<Option<ReadReply>, Error> {
        match self.store.objects().read(SNAPSHOTS_OBJECT, read).await {
            Err(error) if error.is_not_found() => Ok(None),
            reply => reply.map(Some),
        }
    }

    async fn list(&self, prefix: String) -> Result<Vec<SnapshotSet>, StoreError> {
        let mut sets = self.scan(prefix, SnapshotSet::decode).await?;
        sets.sort_by_key(|set| (set.sequence, set.created));
        Ok(sets)
    }

    async fn scan<T>(
        &self,
        prefix: String,
        decode: fn(&str, &[u8]) -> Option<T>,
    ) -> Result<Vec<T>, StoreError> {
        let (mut entries, mut start_after) = (Vec::new(), String::new());
        loop {
            let omap = Some(OmapRange { start_after, prefix: prefix.clone(), max: PAGE });
            let reply = self.read(Read { omap, ..Read::default() }).await?.unwrap_or_default();
            entries.extend(reply.omap.iter().filter_map(|(key, raw)| decode(key, raw)));
            match reply.omap.into_keys().next_back().filter(|_| reply.more) {
                Some(last) => start_after = last,
                None => break,
            }
        }
        Ok(entries)
    }

    /// Records an attempt before any snapshot is taken, so that its snapshots can be found if it is interrupted.
    async fn begin(&self, set: &SnapshotSet) -> Result<(), StoreError> {
        self.update(set, |_| Some(Transition::To(SetState::Creating))).await.map(drop)
    }

    /// Marks an attempt as complete. Returns false if the attempt was aborted, or another set has the name. An
    /// orphaned set gives up its name.
    async fn commit(&self, map: &LusMap, set: &SnapshotSet) -> Result<bool, StoreError> {
        let may_commit = |found: &Entries| {
            let is_orphaned = |it: &Option<SnapshotSet>| it.as_ref().is_some_and(|it| it.is_orphaned(map));
            found.named.as_ref().is_none_or(is_orphaned)
                && found.pending.as_ref().is_some_and(|it| it.state == SetState::Creating)
        };
        self.update(set, |found| may_commit(found).then_some(Transition::To(SetState::Complete))).await
    }

    /// Marks an attempt as failed. Returns false if the attempt was committed instead.
    async fn abort(&self, set: &SnapshotSet) -> Result<bool, StoreError> {
        self.update(set, |found| (!found.is_complete).then_some(Transition::To(SetState::Removing))).await
    }

    /// Marks a complete set as being removed, which frees its name. Returns false if the set is no longer complete.
    ///
    /// # Errors
    /// [`SnapshotError::Held`]; [`StoreError::Ceph`]. Safe to retry.
    pub async fn retire(&self, map: &LusMap, set: &SnapshotSet) -> Result<bool, SnapshotError> {
        let mut unheld = Ok(());
        let retired = self
            .update(set, |found| {
                unheld = protocol::check_not_held(map, &found.holds);
                (found.is_complete && unheld.is_ok()).then_some(Transition::To(SetState::Removing))
            })
            .await?;
        unheld.map(|()| retired)
    }

    /// Enters a complete set whose snapshots another site has taken. Returns false if a set has its name.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn adopt(&self, set: &SnapshotSet) -> Result<bool, StoreError> {
        let is_free = |found: &Entries| found.named.is_none() && found.pending.is_none();
        self.update(set, |found| is_free(found).then_some(Transition::To(SetState::Complete))).await
    }

    /// Removes a set from the catalog. Any snapshots that its members still have become ordinary snapshots.
    ///
    /// # Errors
    /// [`StoreError::Ceph`]. Safe to retry.
    pub async fn forget(&self, set: &SnapshotSet) -> Result<(), StoreError> {
        self.update(set, |_| Some(Transition::Forget)).await.map(drop)
    }

    /// Applies the transition that `decide` chooses for the stored entries of `set`. Returns false if it chooses none.
    async fn update(
        &self,
        set: &SnapshotSet,
        mut decide: impl FnMut(&Entries) -> Option<Transition>,
    ) -> Result<bool, StoreError> {
        let (pending_key, complete_key) = (set.pending_key(), set.complete_key());
        let keys = vec![pending_key.clone(), complete_key.clone()];
        let holds =
            OmapRange { prefix: hold_prefix(&set.image_snapshot()), max: PAGE, ..OmapRange::default() };
        self.transact(Read { keys, omap: Some(holds), ..Read::default() }, |omap| {
            let decoded = |key: &String| omap.get(key).map(|raw| SnapshotSet::decode(key, raw));
            let named = decoded(&complete_key);
            let is_complete = matches!(&named, Some(Some(it)) if it.id == set.id);
            let holds = omap.iter().filter_map(|(key, raw)| SnapshotHold::decode(key, raw)).collect();
            let transition =
                decide(&Entries { pending: decoded(&pending_key).flatten(), named, is_complete, holds })?;
            let mut write = Write { remove_omap: vec![pending_key.clone()], ..Write::default() };
            write.remove_omap.extend(is_complete.then(|| complete_key.clone()));
            if let Transition::To(state) = transition {
                let key = if state == SetState::Complete { &complete_key } else { &pending_key };
                write.remove_omap.retain(|other| other != key);
                write.set_omap.push((key.clone(), SnapshotSet { state, ..set.clone() }.encode().into()));
            }
            Some(write)
        })
        .await
    }

    /// Reads entries, and applies the write that `decide` chooses if the catalog has not changed meanwhile. Returns false
    /// if it chooses none.
    async fn transact(
        &self,
        read: Read,
        mut decide: impl FnMut(&BTreeMap<String, Bytes>) -> Option<Write>,
    ) -> Result<bool, StoreError> {
        for _ in 0..ATTEMPTS {
            let reply = self.read(Read { xattrs: true, ..read.clone() }).await?;
            let (create, mut reply) = (reply.is_none(), reply.unwrap_or_default());
            let Some(mut write) = decide(&reply.omap) else { return Ok(false) };
            let version = reply.xattrs.remove(VERSION_XATTR);
            let number =
                version.as_ref().and_then(|raw| str::from_utf8(raw).ok()?.parse::<u64>().ok()).unwrap_or(0);
            write.create = create;
            write.compare.extend(version.map(|version| (VERSION_XATTR, version)));
            write.set_xattrs.push((VERSION_XATTR, Bytes::from(number.wrapping_add(1).to_string())));
            match self.store.objects().write(SNAPSHOTS_OBJECT, write).await {
                Ok(()) => return Ok(true),
                Err(error)
                    if error.is_exists() || error.is_not_found() || error.errno() == Errno::ECANCELED => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Os { op: "compare-and-set", object: SNAPSHOTS_OBJECT.to_owned(), errno: Errno::EAGAIN }
            .into())
    }
}

#[cfg(test)]
mod tests;
