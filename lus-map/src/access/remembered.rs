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

mod pairs;
mod renames;
mod wire;

use std::collections::{BTreeMap, BTreeSet};

pub(super) use self::pairs::Pair;
pub(super) use self::renames::RENAME_WINDOW;
use super::entry::DiskIndex;
use super::routes::{Route, Routes};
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
/// For how many writes an entry without rules stays while its target exists. A cloud adds one with each detach.
pub(super) const UNMAPPED_WRITES: u64 = 2048;
/// This many of the newest entries without rules stay in a full list. Rules follow a renamed target only through them.
const LINKS_RESERVED: usize = 4096;

/// The remembered rules. A target with any restriction also leaves its unrestricted hosts and mappings here, because they
/// identify its successor.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Remembered {
    /// Counts the writes of the object.
    pub version: u64,
    entries: BTreeMap<Entry, Removal>,
    pairs: BTreeMap<Pair, Timestamp>,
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
    /// Whether a host of this mapping has had the disk in another target since. The mapping then identifies no successor.
    pub(super) is_superseded: bool,
    /// When an API client removed this target, unless its successor is known. The client may have been renaming it.
    possible_rename: Option<Timestamp>,
}

impl Removal {
    fn new(rules: Rules, when: Timestamp, version: u64) -> Self {
        Self { rules, when, version, is_superseded: false, possible_rename: None }
    }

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
        self.entries.retain(|entry, it| keep(entry, &mut it.rules));
    }

    /// Gives the name `new` in `target` the remembered mappings of the host `old`. Those stay too, in case the old name
    /// returns. A read-only mode that `new` has had itself stays. Returns the same as [`add_removals`](Self::add_removals).
    pub fn copy_mappings(&mut self, access: &Access<'_>, target: &Iqn, (old, new): (&Iqn, &Iqn)) -> usize {
        for (entry, removal) in self.entries.clone() {
            if let Entry::Mapping(of, Some(host), disk) = entry
                && (&of, &host) == (target, old)
                && !removal.rules.is_empty()
            {
                // The copy must be later than any entry that the new name has for that disk.
                let copy = Removal { version: self.version, ..removal };
                self.entries.insert(Entry::Mapping(of, Some(new.clone()), disk), copy);
            }
        }
        self.trim(access)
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
        self.trim(restored)
    }

    /// Remembers the entries that `before` has and `after` lacks. Returns the number of older entries with restrictions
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
        let restricted =
            self.restricted_targets(before, removed.iter().filter_map(|(_, entry)| entry.target()).collect());
        for (rules, entry) in removed {
            let is_link = !matches!(entry, Entry::Target(_))
                && entry.target().is_some_and(|target| restricted.contains(target));
            if is_link || !rules.is_empty() {
                self.entries.insert(entry, Removal::new(rules, now, self.version));
            } else {
                self.entries.remove(&entry);
            }
        }
        self.trim(after)
    }

    /// Returns the `targets` that have any restriction, in effect or remembered.
    fn restricted_targets(&self, access: &Access<'_>, targets: BTreeSet<&Iqn>) -> BTreeSet<Iqn> {
        let with_rules = self.iter().filter(|(_, removal)| !removal.rules.is_empty());
        let remembered = BTreeSet::from_iter(with_rules.filter_map(|(entry, _)| entry.target()));
        let is_restricted = |target: &&Iqn| {
            let hosts = access
                .map
                .hosts(target)
                .map(|host| &host.initiator)
                .filter(|host| super::is_real(Some(host)));
            let mut logins =
                hosts.filter_map(|host| access.host_rules(target, host)).chain(access.target_rules(target));
            remembered.contains(target)
                || logins.any(|rules| !rules.lasting().is_empty())
                || access.map.luns(target).any(|mapping| mapping.read_only)
        };
        targets.into_iter().filter(is_restricted).cloned().collect()
    }

    /// Forgets the entries that have returned with the committed change from `before` to `after`, and gives each new
    /// successor the other entries of its predecessor. That change has seen the version `seen`; later entries belong to
    /// later removals. Returns each predecessor that has passed restrictions on in this way, with its successor.
    pub fn drop_returns(
        &mut self,
        before: &Access<'_>,
        after: &Access<'_>,
        seen: u64,
    ) -> BTreeSet<(Iqn, Iqn)> {
        let mut inherited = BTreeSet::new();
        if self.entries.is_empty() {
            return inherited;
        }
        let mut known = self.clone();
        known.entries.retain(|_, removal| removal.version < seen);
        let routes = Routes::new(before, after, &known);
        let lu_of = |entry: &Entry| entry.disk().and_then(|disk| routes.disks.find(disk)).map(|lu| lu.id);
        for (old, new) in &routes.successions {
            for (entry, removal) in known.iter().filter(|(entry, _)| entry.target() == Some(old)) {
                let copy = entry.in_target(new);
                if !exists(after, &copy, lu_of(entry)) {
                    self.entries.entry(copy).or_insert_with(|| removal.clone());
                    inherited.extend((!removal.rules.is_empty()).then(|| ((*old).clone(), (*new).clone())));
                }
            }
            self.settle_rename(old, seen);
        }
        // Two targets that lose a disk in the same change do not supersede each other.
        for overlap in routes
            .overlaps
            .iter()
            .filter(|overlap| overlap.is_gain || matches!(overlap.route, Route::Removed(..)))
        {
            let Some(entry) = overlap.route.entry(before).filter(|entry| known.entries.contains_key(entry))
            else {
                continue;
            };
            if routes.successions.contains(&(overlap.from, overlap.to)) {
                self.entries.remove(&entry);
            } else if let Some(removal) = self.entries.get_mut(&entry) {
                removal.is_superseded = true;
            }
        }
        let made_writable = after.all_mappings().filter(|new| {
            !new.read_only
                && before.mapping((&new.target, new.host.as_ref()), new.lu).is_none_or(|old| old.read_only)
        });
        let made_writable = BTreeSet::from_iter(made_writable.map(|mapping| (&mapping.target, mapping.lu)));
        self.entries.retain(|entry, removal| {
            let lu = lu_of(entry);
            // A mapping for all hosts can return as one for each host. It is lifted once any of them may write.
            let is_lifted = matches!((entry, lu), (Entry::Mapping(target, None, _), Some(lu)) if made_writable.contains(&(target, lu)));
            let is_back = exists(after, entry, lu) && !exists(before, entry, lu);
            removal.version >= seen || !(is_back || is_lifted)
        });
        self.trim(after);
        inherited
    }

    /// Enforces the bounds. Entries without rules go first, except the reserved ones, and among equals the oldest.
    fn trim(&mut self, access: &Access<'_>) -> usize {
        let mut by_worth = Vec::from_iter(self.iter());
        by_worth.sort_by_key(|(_, it)| (!it.rules.is_empty(), it.order()));
        let links = by_worth.partition_point(|(_, it)| it.rules.is_empty());
        let reserved = links.min(LINKS_RESERVED);
        by_worth[links - reserved..].rotate_left(reserved);
        let (mut count, mut bytes) = (0, 0);
        let excess = by_worth.into_iter().rev().filter(|(entry, removal)| {
            let is_expired = self.version.saturating_sub(removal.version) >= UNMAPPED_WRITES;
            if is_expired
                && removal.rules.is_empty()
                && entry.target().is_some_and(|it| access.map.target(it).is_some())
            {
                return true;
            }
            (count, bytes) = (count + 1, bytes + wire::bytes_of(entry, removal));
            count > REMEMBERED_MAX || bytes > REMEMBERED_BYTES_MAX
        });
        let excess = Vec::from_iter(excess.map(|(entry, _)| entry.clone()));
        excess.iter().filter_map(|it| self.entries.remove(it)).filter(|it| !it.rules.is_empty()).count()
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
