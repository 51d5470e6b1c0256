//! The removals of targets that may be the first half of a rename.
//!
//! The Ceph Dashboard renames a target by removing it and creating another. If no host gets a former disk there, nothing
//! proves that the new target is a successor. It inherits no restriction. If it has one of the old target's hosts, giving out
//! its disks needs a confirmation. Otherwise the end of the restrictions is only reported.

use std::time::Duration;

use super::{Remembered, Removal};
use crate::access::{Access, Entry, Restriction, Rules};
use crate::model::Target;
use crate::value::id::Iqn;
use crate::value::time::Timestamp;

/// Maximum time between the two halves of a rename. It allows for a slow cluster, and for the clocks of two API instances.
pub(in crate::access) const RENAME_WINDOW: Duration = Duration::from_secs(300);

impl Removal {
    fn may_be_renamed_to(&self, target: &Target) -> bool {
        self.possible_rename.is_some_and(|when| when.distance(target.created) <= RENAME_WINDOW)
    }
}

impl Remembered {
    /// Marks the restricted targets that an API client removes with the change from `before` to `after`. Call it after
    /// [`add_removals`](Self::add_removals).
    pub fn add_possible_renames(&mut self, before: &Access<'_>, after: &Access<'_>, now: Timestamp) {
        let is_gone = |old: &&Target| after.map.target(&old.iqn).is_none_or(|new| new.created != old.created);
        for target in before.map.targets().filter(is_gone) {
            // The client may rename or recreate the new target too, before that has served a disk.
            if before.is_unused(&target.iqn) {
                let earlier = self.entries.values_mut().filter(|it| it.may_be_renamed_to(target));
                earlier.for_each(|it| it.possible_rename = Some(now));
            }
            let mut logins = self
                .iter()
                .filter(|(entry, _)| entry.target() == Some(&target.iqn) && entry.disk().is_none());
            let is_restricted =
                logins.any(|(_, it)| it.rules.restrictions().any(|it| it.is_hidden_from_clients()));
            drop(logins);
            if is_restricted && after.map.target(&target.iqn).is_none() {
                let plain = Removal::new(Rules::default(), now, self.version);
                self.entries.entry(Entry::Target(target.iqn.clone())).or_insert(plain).possible_rename =
                    Some(now);
            }
        }
    }

    /// Notes that the successor of `target` is known. The change that found it has seen the version `seen`.
    pub(super) fn settle_rename(&mut self, target: &Iqn, seen: u64) {
        let entry = Entry::Target(target.clone());
        let Some(removal) = self.entries.get_mut(&entry).filter(|it| it.version < seen) else { return };
        removal.possible_rename = None;
        if removal.rules.is_empty() {
            self.entries.remove(&entry);
        }
    }

    /// Pairs each removed target with those targets of `access` that may be its new name.
    pub(in crate::access) fn possible_renames<'a>(&'a self, access: &Access<'a>) -> Vec<(&'a Iqn, &'a Iqn)> {
        let map = access.map;
        let marked = self.iter().filter(|(_, removal)| removal.possible_rename.is_some());
        let removed = marked
            .filter_map(|(entry, it)| Some((entry.target().filter(|old| map.target(old).is_none())?, it)));
        let pairs = removed.flat_map(|(old, removal)| {
            let new = map
                .targets()
                .filter(move |new| old.is_nqn() == new.iqn.is_nqn() && removal.may_be_renamed_to(new));
            new.map(move |new| (old, &new.iqn))
        });
        pairs.collect()
    }
}

impl Restriction {
    /// Whether an API client neither shows the restriction nor can set it again. Clients do set secrets, and open targets.
    pub(in crate::access) fn is_hidden_from_clients(&self) -> bool {
        !matches!(self, Self::Key | Self::HostList)
    }

    /// Whether the restriction rejects requests, and an API client cannot set it again.
    pub(in crate::access) fn is_lost_in_rename(&self) -> bool {
        self.denies() && *self != Self::Key
    }
}
