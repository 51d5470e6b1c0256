//! Differences between two maps, used by the daemon to reconcile its state with a new map.

use crate::model::disk_group::DiskGroup;
use crate::model::portal::{FloatingPortal, PortalKey};
use crate::model::schedule::{Schedule, ScheduleKey};
use std::sync::Arc;

use crate::map::LusMap;
use crate::map::table::Table;
use crate::map::wire::Stored;
use crate::model::key::{GroupKey, HostKey, InstanceKey, LunKey};
use crate::model::{DaemonInstance, Host, HostGroup, Lu, LunMapping, Placement, Target};
use crate::value::id::{Epoch, GroupName, Iqn, LuId};

/// A map entry (a target, host, LU and so on) whose memory is shared between map epochs. Dereferences to the decoded
/// value.
pub type Shared<T> = Arc<Stored<T>>;

/// The changes to one kind of entity. Each list is sorted by key.
#[derive(Debug, Clone)]
pub struct Delta<K, T> {
    /// Entities that exist only in the newer map.
    pub added: Vec<(K, Shared<T>)>,
    /// Entities that exist only in the older map.
    pub removed: Vec<(K, Shared<T>)>,
    /// Modified entities, as key, old value and new value.
    pub changed: Vec<(K, Shared<T>, Shared<T>)>,
}

impl<K, T> Delta<K, T> {
    /// Whether nothing changed.
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty() && self.changed.is_empty()
    }
}

impl<K: Ord + Clone, T> Delta<K, T> {
    /// The keys of all added, removed and modified entities.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        let changed = self.changed.iter().map(|(key, _, _)| key);
        self.added.iter().chain(&self.removed).map(|(key, _)| key).chain(changed)
    }

    fn between(old: &Table<K, Stored<T>>, new: &Table<K, Stored<T>>) -> Self {
        let mut delta = Self { added: Vec::new(), removed: Vec::new(), changed: Vec::new() };
        for (key, before, after) in old.steps(new) {
            match (before, after) {
                (None, Some(after)) => delta.added.push((key.clone(), Arc::clone(after))),
                (Some(before), None) => delta.removed.push((key.clone(), Arc::clone(before))),
                (Some(before), Some(after)) if before.raw() != after.raw() => {
                    delta.changed.push((key.clone(), Arc::clone(before), Arc::clone(after)));
                }
                _ => {}
            }
        }
        delta
    }
}

/// The differences between two maps.
#[derive(Debug, Clone)]
pub struct MapDiff {
    /// The epoch of the older map, or 0 if there was none.
    pub from: Epoch,
    /// The epoch of the newer map.
    pub to: Epoch,
    /// Whether the map-wide metadata changed, such as flags, leader term or Raft incarnation.
    pub meta: bool,
    /// Whether the leader changed or resigned.
    pub leader: bool,
    /// Whether the record of crashes and suspended LUs changed.
    pub crashes: bool,
    /// Changes to daemon instances.
    pub daemons: Delta<InstanceKey, DaemonInstance>,
    /// Changes to targets.
    pub targets: Delta<Iqn, Target>,
    /// Changes to hosts.
    pub hosts: Delta<HostKey, Host>,
    /// Changes to host groups.
    pub groups: Delta<GroupKey, HostGroup>,
    /// Changes to LUN mappings, including unmapped LUNs whose number is still reserved (quarantined).
    pub luns: Delta<LunKey, LunMapping>,
    /// Changes to LUs.
    pub lus: Delta<LuId, Lu>,
    /// Changes to the assignments of LUs to daemons.
    pub placements: Delta<LuId, Placement>,
    /// Changes to floating portals.
    pub portals: Delta<PortalKey, FloatingPortal>,
    /// Changes to snapshot schedules.
    pub schedules: Delta<ScheduleKey, Schedule>,
    /// Changes to disk groups.
    pub disk_groups: Delta<GroupName, DiskGroup>,
}

impl MapDiff {
    /// Whether the maps are the same, ignoring entries of kinds that only a newer version of LUS knows.
    pub fn is_empty(&self) -> bool {
        !self.meta
            && !self.leader
            && !self.crashes
            && self.daemons.is_empty()
            && self.targets.is_empty()
            && self.hosts.is_empty()
            && self.groups.is_empty()
            && self.luns.is_empty()
            && self.lus.is_empty()
            && self.placements.is_empty()
            && self.portals.is_empty()
            && self.schedules.is_empty()
            && self.disk_groups.is_empty()
    }
}

impl LusMap {
    /// Computes the differences from this map to `newer`, across any number of epochs. If the maps share structure, the
    /// cost is proportional to the changes. If they were loaded separately, it is one comparison per entity.
    pub fn diff(&self, newer: &Self) -> MapDiff {
        MapDiff {
            from: self.epoch(),
            to: newer.epoch(),
            meta: self.meta.raw() != newer.meta.raw(),
            leader: self.leader() != newer.leader(),
            crashes: self.crash_state() != newer.crash_state(),
            daemons: Delta::between(&self.daemons, &newer.daemons),
            targets: Delta::between(&self.targets, &newer.targets),
            hosts: Delta::between(&self.hosts, &newer.hosts),
            groups: Delta::between(&self.groups, &newer.groups),
            luns: Delta::between(&self.luns, &newer.luns),
            lus: Delta::between(&self.lus, &newer.lus),
            placements: Delta::between(&self.placements, &newer.placements),
            portals: Delta::between(&self.portals, &newer.portals),
            schedules: Delta::between(&self.schedules, &newer.schedules),
            disk_groups: Delta::between(&self.disk_groups, &newer.disk_groups),
        }
    }

    /// Returns the whole map as a diff against an empty map, so that a starting daemon can apply its first map like any
    /// later change.
    pub fn diff_from_empty(&self) -> MapDiff {
        let mut diff = Self::bare(Epoch(0), self.modified, Arc::clone(&self.meta)).diff(self);
        diff.meta = true;
        diff
    }
}
