//! Builds the map to install from a backup.

use crate::change::disk_group::check_no_rollback;
use crate::change::floating::all_daemons_support_portals;
use crate::events::STORED_RESTORE_PREFIX;
use crate::map::features::DERIVED_FEATURES;
use crate::model::PlacementReason;
use crate::model::disk_group::DiskGroup;
use crate::model::portal::FloatingPortal;
use std::collections::{BTreeSet, HashSet};

use uuid::Uuid;

use super::Backup;
use crate::begun_luns::BeginNote;
use crate::change::names::all_daemons_can_read;
use crate::change::restore::{Withheld, hold, protect_luns, withhold};
use crate::change::{Change, Refusal, upgrade};
use crate::increment::{Increment, Origin};
use crate::logins::Logins;
use crate::map::LusMap;
use crate::map::check::Violation;
use crate::map::key::Key;
use crate::map::wire::{Entity, LoadError};
use crate::model::{DISABLED, DaemonInstance, Lu, Meta, WRITER};
use crate::value::id::{DaemonId, Epoch, Iqn, LuName};
use crate::value::time::Timestamp;

/// Minimum number of map epochs that a restore skips. An unknown number of epochs was used after the backup was taken,
/// and none may be reused.
pub const EPOCHS_SKIPPED: u64 = 1_000_000;
/// Assumed rate of map changes, for estimating how many epochs were used since the backup. Far above any real cluster's
/// average.
const CHANGES_PER_SECOND: u64 = 10;
/// A restore advances the leader election term by this much. A fixed number is enough because leader changes are rare.
const TERMS_SKIPPED: u64 = 1_000_000;

/// The cluster that a backup is restored into.
#[derive(Debug, Clone, Copy)]
pub struct RestoreDestination<'a> {
    /// The fsid of the Ceph cluster.
    pub fsid: Uuid,
    /// The map that will be replaced, if it is readable.
    pub map: Option<&'a LusMap>,
    /// The highest map epoch known anywhere in the cluster.
    pub epoch: Epoch,
}

/// Why a backup cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The backup requires a higher writer level (map format version) than this version of LUS supports.
    #[error(
        "the map in the backup requires writer level {0}, but this version has {WRITER}; use a newer version"
    )]
    TooOld(u32),
    /// The restore would drop an LU that has an operation in progress.
    #[error("logical unit {lu} is not in the backup and has an operation in progress; first: {command}")]
    Busy {
        /// The logical unit.
        lu: LuName,
        /// The command that finishes the operation.
        command: String,
    },
    /// A daemon would be unable to read the restored map, or a disk group has an unfinished rollback.
    #[error(transparent)]
    Refused(Refusal),
    /// The entries restored from the backup do not decode into a map.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The restored map violates an invariant.
    #[error("the map in the backup is inconsistent: {0}")]
    Broken(Violation),
}

impl Backup {
    /// Whether the backup was taken from the Ceph cluster `fsid`.
    pub fn is_from_cluster(&self, fsid: Uuid) -> bool {
        self.map.fsid() == fsid
    }

    /// Whether the destination's map is a later version of the backup's. It is not if it is lost, was created in place of a lost
    /// one, or was rolled back.
    pub fn is_continued_by(&self, destination: &RestoreDestination<'_>) -> bool {
        destination.map.is_some_and(|map| {
            let is_related = map.meta().created == self.map.meta().created || map.epoch().0 >= EPOCHS_SKIPPED;
            is_related && map.epoch() >= self.map.epoch().max(destination.epoch)
        })
    }

    /// Returns the map that replaces the current one, and the map change (increment) that records the restore.
    ///
    /// On the original cluster, the daemons and their RADOS clients stay in the map, so that no client that needs
    /// fencing is forgotten. On a different cluster, only the destination's daemons are kept, LUs have no owner, pool
    /// IDs are dropped because they would refer to other pools, and the map is disabled.
    ///
    /// # Errors
    /// [`RestoreError`].
    pub fn restored(
        &self,
        destination: &RestoreDestination<'_>,
        origin: &Origin,
    ) -> Result<(LusMap, Increment), RestoreError> {
        let old = self.map.meta();
        if old.min_writer > WRITER {
            return Err(RestoreError::TooOld(old.min_writer));
        }
        let same = self.is_from_cluster(destination.fsid);
        for lu in destination.map.into_iter().flat_map(LusMap::lus).filter(|lu| self.map.lu(&lu.id).is_none())
        {
            let migration = lu.migration.as_ref().map(|migration| migration.command(&lu.name()));
            if let Some(command) = migration.or_else(|| Some(lu.operations.first()?.command.clone())) {
                return Err(RestoreError::Busy { lu: lu.name(), command });
            }
        }
        let mut groups = destination.map.into_iter().flat_map(LusMap::disk_groups);
        groups.try_for_each(check_no_rollback).map_err(RestoreError::Refused)?;
        let known =
            destination.map.map_or(Epoch(0), LusMap::epoch).max(destination.epoch).max(self.map.epoch());
        let since_s = origin.when.0.saturating_sub(self.map.modified().0) / 1_000_000;
        let skipped = EPOCHS_SKIPPED.max(since_s.saturating_mul(CHANGES_PER_SECOND));
        let epoch = Epoch(known.0.saturating_add(skipped));
        let term = destination.map.map_or(0, |map| map.meta().leader_term).max(old.leader_term);
        let mut meta = Meta {
            fsid: destination.fsid,
            // A new creation time lets watchers of the old map detect that it was replaced.
            created: origin.when,
            leader_term: term.saturating_add(TERMS_SKIPPED),
            lost_before: match destination.map {
                _ if !same => Timestamp(0),
                Some(map) if self.is_continued_by(destination) => map.meta().lost_before,
                // This machine's clock may be behind.
                _ => origin.when.max(Timestamp(old.created.0.saturating_add(1))),
            },
            ..old.clone()
        };
        // An upgrade is the state of this cluster's daemons, and no configuration.
        let flags = destination.map.into_iter().flat_map(|map| &map.meta().flags);
        meta.flags.extend(flags.filter(|flag| upgrade::level_of(flag).is_some()).cloned());
        if !same {
            meta.required_features.insert(DISABLED.to_owned());
        }
        let daemons = daemons(destination.map, same.then_some(&self.map));
        let ids: HashSet<&DaemonId> = daemons.iter().map(|(daemon, _)| &daemon.id).collect();
        let stays = |key: &Key| match key {
            Key::Meta | Key::Leader | Key::Daemon(_) | Key::Portal(_) | Key::Suspensions => false,
            Key::Placement(lu) => {
                same && self.map.placement(lu).is_some_and(|placement| {
                    let pin = placement.pin.as_ref();
                    ids.contains(&placement.owner) && pin.is_none_or(|pin| ids.contains(pin))
                })
            }
            _ => true,
        };
        let mut entries: Vec<(String, Vec<u8>)> = vec![(Key::Meta.to_string(), meta.to_bytes())];
        entries.extend(daemons.iter().map(|(daemon, raw)| (daemon.omap_key().to_string(), raw.to_vec())));
        let suspensions = destination.map.and_then(|map| map.raw(&Key::Suspensions));
        entries.extend(suspensions.map(|raw| (Key::Suspensions.to_string(), raw.to_vec())));
        for portal in self.map.floating_portals() {
            if portal.min_writer > WRITER {
                return Err(RestoreError::TooOld(portal.min_writer));
            }
            // The daemons restart after a restore, so the leader places every portal again. Unless this cluster is
            // using the address now, its next holder must first make sure that no other machine does.
            let current = destination.map.and_then(|map| map.floating_portal(portal.ip()));
            let portal = FloatingPortal {
                prefer: portal.prefer.clone().filter(|id| ids.contains(id)),
                holder: None,
                created: origin.when,
                since: epoch,
                moved: origin.when,
                reason: PlacementReason::Created,
                activated: current.map_or(Epoch(0), |current| current.activated),
                refused: Vec::new(),
                ..portal.clone()
            };
            entries.push((portal.omap_key().to_string(), portal.to_bytes()));
        }
        let rest = self.map.raw_entries().filter(|(key, _)| stays(key));
        for (key, raw) in rest {
            let unit = match key {
                Key::Lu(id) => self.map.lu(&id).and_then(|lu| self.updated(lu, destination)),
                _ => None,
            };
            let group = match &key {
                Key::DiskGroup(name) => {
                    self.map.disk_group(name).and_then(|group| self.rolled_back(group, destination))
                }
                _ => None,
            };
            let raw = match unit {
                Some(lu) if lu.min_writer > WRITER => return Err(RestoreError::TooOld(lu.min_writer)),
                Some(lu) => lu.to_bytes(),
                None => group.map_or_else(|| raw.to_vec(), |group| group.to_bytes()),
            };
            entries.push((key.to_string(), raw));
        }
        let entries = entries.iter().map(|(key, raw)| (key.as_str(), raw.as_slice()));
        let map = LusMap::decode(epoch, origin.when, entries)?;
        if let Err(violations) = map.check()
            && let Some(first) = violations.into_iter().next()
        {
            return Err(RestoreError::Broken(first));
        }
        if let Some(name) = map.raw_entries().find_map(|(key, _)| key.extended_name().cloned()) {
            all_daemons_can_read(&map, &name).map_err(RestoreError::Refused)?;
        }
        if map.floating_portals().next().is_some() {
            all_daemons_support_portals(&map).map_err(RestoreError::Refused)?;
        }
        for feature in
            DERIVED_FEATURES.iter().filter(|feature| map.meta().required_features.contains(feature.name))
        {
            feature.check_daemons(&map).map_err(RestoreError::Refused)?;
        }
        let why =
            format!("{STORED_RESTORE_PREFIX}of epoch {} of cluster {}", self.map.epoch(), self.map.fsid());
        Ok((map, Increment { epoch, why, origin: origin.clone(), changes: Vec::new() }))
    }

    /// Returns `group` without its rollback if the rollback has ended since the backup, which the current map shows by
    /// having a member in service.
    fn rolled_back(&self, group: &DiskGroup, destination: &RestoreDestination<'_>) -> Option<DiskGroup> {
        let current =
            destination.map.filter(|_| self.is_from_cluster(destination.fsid) && group.rollback.is_some())?;
        let has_ended = group.members.iter().filter_map(|id| current.lu(id)).any(|lu| !lu.released);
        has_ended.then(|| DiskGroup { rollback: None, ..group.clone() })
    }

    /// Returns the version of `lu` to restore, or `None` if the backup's version can be used unchanged.
    ///
    /// Image state is not configuration. If the current map has the LU, the image location and the operations in
    /// progress come from that map: stale state could serve a half rolled-back image or the source of a migration.
    fn updated(&self, lu: &Lu, destination: &RestoreDestination<'_>) -> Option<Lu> {
        let same = self.is_from_cluster(destination.fsid);
        let is_free =
            |now: &&Lu| self.map.lu_by_current_name(&now.name()).is_none_or(|other| other.id == lu.id);
        let now = destination
            .map
            .and_then(|map| map.lu(&lu.id))
            .filter(|now| same && now.backend.size_bytes().is_none());
        let updated = lu.edited(|lu| {
            lu.operations.clear();
            lu.pool_id = lu.pool_id.filter(|_| same);
            let Some(now) = now else { return };
            (lu.released, lu.trashed, lu.suspect) = (now.released, now.trashed, now.suspect);
            (lu.migration, lu.operations) = (now.migration.clone(), now.operations.clone());
            if is_free(&now) {
                (lu.backend, lu.pool_id, lu.former_names) =
                    (now.backend.clone(), now.pool_id, now.former_names.clone());
            }
        });
        (updated != *lu).then_some(updated)
    }
}

impl LusMap {
    /// Whether `daemon` has registered in a map that a restore has replaced since.
    pub fn was_restored_after(&self, daemon: &DaemonInstance) -> bool {
        self.epoch().0.saturating_sub(daemon.up_from.0) >= EPOCHS_SKIPPED
    }

    /// Whether a daemon has registered since this map was created or restored. That daemon has created the secrets, so they
    /// are lost if they are missing now.
    pub fn has_run_daemon(&self) -> bool {
        self.daemons().any(|daemon| !self.was_restored_after(daemon))
    }

    /// The targets that have LUNs, including quarantined ones.
    pub fn targets_with_luns(&self) -> Vec<Iqn> {
        let luns = self.all_luns().chain(self.all_quarantined_luns());
        luns.map(|lun| &lun.target).collect::<BTreeSet<_>>().into_iter().cloned().collect()
    }

    /// Applies [`protect_luns`] to this restored map before it is stored, so that no host finds a different disk under
    /// a LUN that it has cached. `before` is the map that the logged-in hosts have seen.
    ///
    /// # Errors
    /// Any error from [`protect_luns`].
    pub fn with_protected_luns(
        mut self,
        before: &Self,
        logins: &Logins,
        origin: &Origin,
    ) -> Result<Self, Refusal> {
        while self.amend(protect_luns(&self, origin, before, logins)?) {}
        Ok(self)
    }

    /// Replaces mappings and quarantine entries of this restored map with held numbers, before it is stored. `luns` must
    /// have all members of a host group, or none.
    ///
    /// # Errors
    /// [`Refusal::TooOld`].
    pub fn without_luns(mut self, luns: &[Withheld], origin: &Origin) -> Result<Self, Refusal> {
        for lun in luns {
            self.amend(withhold(&self, origin, lun)?);
        }
        Ok(self)
    }

    /// Returns this restored map with the numbers of `notes` held. A mapping must not cover any of them.
    ///
    /// # Errors
    /// [`Refusal::TooOld`].
    pub fn with_held_luns(mut self, notes: &[BeginNote], origin: &Origin) -> Result<Self, Refusal> {
        for note in notes {
            self.amend(hold(&self, origin, note)?);
        }
        Ok(self)
    }

    /// Applies `change` without a new epoch. Returns whether it has changed anything.
    fn amend(&mut self, change: Change) -> bool {
        let Change::Make { increment, .. } = change else { return false };
        for change in increment.changes {
            self.set(&change.key, change.new.as_deref()).expect("what an intent writes can be read");
        }
        true
    }
}

/// Merges the daemons of both maps, keeping the newest instance (run) of each. If two instances share a portal group
/// tag or a RADOS client, the newer one wins. The older one's client still gets fenced if it holds an LU's lock,
/// because the LU's ownership record also names that client.
fn daemons<'a>(
    destination: Option<&'a LusMap>,
    backup: Option<&'a LusMap>,
) -> Vec<(&'a DaemonInstance, &'a [u8])> {
    let of = |map: &'a LusMap| {
        map.daemons().filter_map(move |daemon| Some((daemon, map.raw(&Key::Daemon(daemon.key()))?)))
    };
    let mut all: Vec<_> = destination.into_iter().chain(backup).flat_map(of).collect();
    all.sort_by_key(|(daemon, _)| std::cmp::Reverse(daemon.up_from));
    let (mut ids, mut tags, mut clients) = (HashSet::new(), HashSet::new(), HashSet::new());
    all.retain(|(daemon, _)| {
        let own: Vec<_> = daemon.unfenced().chain(daemon.fenced.iter().map(|fenced| &fenced.addr)).collect();
        let free = !ids.contains(&daemon.id)
            && !tags.contains(&daemon.portal_group_tag)
            && !own.iter().any(|addr| clients.contains(addr));
        if free {
            ids.insert(&daemon.id);
            tags.insert(daemon.portal_group_tag);
            clients.extend(own);
        }
        free
    });
    all
}
