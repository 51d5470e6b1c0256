//! The rules of the targets, hosts, mappings and disks that were removed.
//!
//! The entries are stored beside the map, because daemons do not need them, and so that they survive a restore.
//!
//! ```text
//!   add_removals, store ─► commit the map ─► drop_returns, store
//! ```
//!
//! An interruption can therefore only leave a removal for an entry that exists, as can a restore. It is ignored,
//! and the entry's next removal replaces it.

mod wire;

use std::collections::{BTreeMap, BTreeSet};

use super::entry::DiskIndex;
use super::{Access, Disk, Entry, Rules};
use crate::model::Lu;
use crate::value::id::{Iqn, LuId};
use crate::value::time::Timestamp;

/// Name of the RADOS object, which is in the map's pool.
pub const REMEMBERED_OBJECT: &str = "lus_restrictions";
/// Maximum size of that object in bytes.
pub const REMEMBERED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of entries. It allows for the removal of 10,000 hosts with two disks each.
pub const REMEMBERED_MAX: usize = 32_768;

/// The remembered rules. Each entry has at least one restriction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Remembered {
    /// Counts the writes of the object.
    pub version: u64,
    entries: BTreeMap<Entry, Removal>,
}

/// The removal of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    /// The entry's last rules.
    pub rules: Rules,
    /// The time of the removal.
    pub when: Timestamp,
    /// The [`Remembered::version`] that this entry was added to. It orders the entries without a clock.
    version: u64,
}

impl Removal {
    /// Orders the removals. A restore adds all entries of its backup in one version, so their times decide.
    fn order(&self) -> (u64, Timestamp) {
        (self.version, self.when)
    }
}

impl Remembered {
    /// All entries.
    pub fn iter(&self) -> impl Iterator<Item = (&Entry, &Removal)> {
        self.entries.iter()
    }

    pub(super) fn oldest_first(&self) -> Vec<(&Entry, &Removal)> {
        let mut all = Vec::from_iter(self.iter());
        all.sort_by_key(|(_, removal)| removal.order());
        all
    }

    pub(super) fn rules(&self, entry: &Entry) -> Option<&Rules> {
        self.entries.get(entry).map(|it| &it.rules)
    }

    /// Keeps the entries for which `keep` returns true. It may change their rules.
    pub fn retain(&mut self, mut keep: impl FnMut(&Entry, &mut Rules) -> bool) {
        self.entries.retain(|entry, it| keep(entry, &mut it.rules) && !it.rules.is_empty());
    }

    /// Gives the name `new` in `target` the remembered mappings of the host `old`. Those stay too, in case the old name
    /// returns. A read-only mode that `new` has had itself stays. Returns the same as [`add_removals`](Self::add_removals).
    pub fn copy_mappings(&mut self, target: &Iqn, (old, new): (&Iqn, &Iqn)) -> usize {
        for (entry, removal) in self.entries.clone() {
            if let Entry::Mapping(of, Some(host), disk) = entry
                && (&of, &host) == (target, old)
            {
                // The copy must be later than any entry that the new name has for that disk.
                let copy = Removal { version: self.version, ..removal };
                self.entries.insert(Entry::Mapping(of, Some(new.clone()), disk), copy);
            }
        }
        self.trim()
    }

    /// Forgets a disk whose image is deleted, and its mappings.
    pub fn forget_disk(&mut self, lu: &Lu) {
        let gone = Disk::of(lu);
        self.retain(|entry, _| {
            entry
                .disk()
                .is_none_or(|it| it.id != gone.id && it.storage != gone.storage && it.storage != gone.name)
        });
    }

    /// Adds the entries of a backup that gives the access `restored`. Of two entries the later one stays, unless the backup
    /// `is_foreign`: a second site only has what earlier restores left. Returns the same as [`add_removals`](Self::add_removals).
    pub fn merge(&mut self, saved: &Self, restored: &Access<'_>, is_foreign: bool) -> usize {
        let disks = is_foreign.then(|| DiskIndex::new(restored.map));
        // Two entries can become one at a second site, and the later one must stay.
        for (entry, removal) in saved.oldest_first() {
            let removal = Removal { version: self.version, ..removal.clone() };
            if let Some(disks) = &disks {
                self.entries.insert(disks.for_other_site(entry), removal);
            } else if self.entries.get(entry).is_none_or(|own| own.when < removal.when) {
                self.entries.insert(entry.clone(), removal);
            }
        }
        self.trim()
    }

    /// Remembers the entries that `before` has and `after` lacks. Returns the number of older entries
    /// that had to make room.
    pub fn add_removals(&mut self, before: &Access<'_>, after: &Access<'_>, now: Timestamp) -> usize {
        let logins = before.audiences().into_iter().map(|(target, host)| match host {
            Some(host) => Entry::Host(target.clone(), host.clone()),
            None => Entry::Target(target.clone()),
        });
        let mappings = before.all_mappings().filter(|it| {
            let audience = (&it.target, it.host.as_ref());
            after.mapping(audience, it.lu).is_none() || (it.host.is_some() && !after.admits(audience))
        });
        let disks = before.map.lus().filter(|lu| after.map.lu(&lu.id).is_none());
        let removed = (logins.filter(|it| after.rules(it).is_none()))
            .chain(mappings.filter_map(|it| Entry::of_mapping(before.map, it)))
            .chain(disks.map(|lu| Entry::Disk(Disk::of(lu))));
        let removed = Vec::from_iter(removed.filter_map(|it| Some((before.rules(&it)?.lasting(), it))));
        // A leftover entry may have the disk's former name or image.
        let replaced = BTreeSet::from_iter(
            removed.iter().filter_map(|(_, it)| Some((it.disk()?.id, it.target(), it.host()))),
        );
        self.entries.retain(|it, _| {
            it.disk().is_none_or(|disk| !replaced.contains(&(disk.id, it.target(), it.host())))
        });
        for (rules, entry) in removed {
            if rules.is_empty() {
                self.entries.remove(&entry);
            } else {
                self.entries.insert(entry, Removal { rules, when: now, version: self.version });
            }
        }
        self.trim()
    }

    /// Forgets the entries that have returned with the committed change from `before` to `after`. That change has seen
    /// the version `seen`; later entries belong to later removals.
    pub fn drop_returns(&mut self, before: &Access<'_>, after: &Access<'_>, seen: u64) {
        if self.entries.is_empty() {
            return;
        }
        let disks = DiskIndex::new(after.map);
        let made_writable = after.all_mappings().filter(|new| {
            !new.read_only
                && before.mapping((&new.target, new.host.as_ref()), new.lu).is_none_or(|old| old.read_only)
        });
        let made_writable = BTreeSet::from_iter(made_writable.map(|mapping| (&mapping.target, mapping.lu)));
        self.entries.retain(|entry, removal| {
            let lu = entry.disk().and_then(|disk| disks.find(disk)).map(|lu| lu.id);
            // A mapping for all hosts can return as one for each host. It is lifted once any of them may write.
            let is_lifted = matches!((entry, lu), (Entry::Mapping(target, None, _), Some(lu)) if made_writable.contains(&(target, lu)));
            let is_back = exists(after, entry, lu) && !exists(before, entry, lu);
            removal.version >= seen || !(is_back || is_lifted)
        });
    }

    /// Enforces the bounds, and returns the number of entries that it has removed. The oldest go first.
    fn trim(&mut self) -> usize {
        let (mut count, mut bytes) = (0, 0);
        let excess = self.oldest_first().into_iter().rev().filter(|(entry, removal)| {
            (count, bytes) = (count + 1, bytes + wire::bytes_of(entry, removal));
            count > REMEMBERED_MAX || bytes > REMEMBERED_BYTES_MAX
        });
        let excess = Vec::from_iter(excess.map(|(entry, _)| entry.clone()));
        excess.iter().filter_map(|entry| self.entries.remove(entry)).count()
    }
}

/// Whether `entry` is in effect. `lu` is the present ID of its disk.
fn exists(access: &Access<'_>, entry: &Entry, lu: Option<LuId>) -> bool {
    match (entry, lu) {
        (Entry::Target(_) | Entry::Host(..), _) => access.rules(entry).is_some(),
        (Entry::Mapping(target, None, _), Some(lu)) => access.mapping((target, None), lu).is_some(),
        (Entry::Mapping(target, host, _), Some(lu)) => access.reaches((target, host.as_ref()), lu),
        (Entry::Disk(_), Some(lu)) => access.map.lu(&lu).is_some(),
        (Entry::Mapping(..) | Entry::Disk(_), None) => false,
    }
}
