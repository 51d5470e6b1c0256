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
use crate::value::id::Iqn;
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

/// The remembered rules. A mapping without rules says that a restricted host or target had the disk, and a host without
/// rules that it belonged to a restricted target.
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

    pub(super) fn rules(&self, entry: &Entry) -> Option<&Rules> {
        self.entries.get(entry).map(|it| &it.rules)
    }

    /// Keeps the entries for which `keep` returns true. It may change their rules.
    pub fn retain(&mut self, mut keep: impl FnMut(&Entry, &mut Rules) -> bool) {
        self.entries.retain(|entry, it| keep(entry, &mut it.rules));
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
        let mut saved = Vec::from_iter(saved.iter());
        saved.sort_by_key(|(_, it)| it.order());
        for (entry, removal) in saved {
            if let Some(disks) = &disks {
                self.insert(disks.for_other_site(entry), removal.rules.clone(), removal.when);
            } else if self.entries.get(entry).is_none_or(|own| own.when < removal.when) {
                self.insert(entry.clone(), removal.rules.clone(), removal.when);
            }
        }
        self.trim(restored)
    }

    fn insert(&mut self, entry: Entry, rules: Rules, when: Timestamp) {
        self.entries.insert(entry, Removal { rules, when, version: self.version });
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
        let mut restricted = BTreeMap::new();
        for (rules, entry) in &removed {
            let has_context = entry.target().is_some_and(|target| {
                let host = entry.host();
                *restricted.entry((target, host)).or_insert_with(|| self.is_restricted(before, target, host))
            });
            if !rules.is_empty() || (has_context && !matches!(entry, Entry::Target(_))) {
                self.insert(entry.clone(), rules.clone(), now);
            } else {
                self.entries.remove(entry);
            }
        }
        self.trim(after)
    }

    /// Whether `host`, or with `None` any present or former host, has a restriction in `target`.
    fn is_restricted(&self, access: &Access<'_>, target: &Iqn, host: Option<&Iqn>) -> bool {
        let has_any = |rules: Option<Rules>| rules.is_some_and(|it| !it.lasting().is_empty());
        has_any(access.target_rules(target))
            || match host {
                Some(host) => {
                    has_any(access.host_rules(target, host))
                        || access.view((target, None)).any(|it| it.read_only)
                }
                None => !self.restricted_hosts(access, target).is_empty(),
            }
    }

    /// The present and former hosts of `target` that have rules of their own.
    fn restricted_hosts(&self, access: &Access<'_>, target: &Iqn) -> BTreeMap<Iqn, Rules> {
        let former = self.iter().filter_map(|(entry, removal)| match entry {
            Entry::Host(of, host) if of == target => Some((host.clone(), removal.rules.clone())),
            _ => None,
        });
        let listed = access.map.hosts(target).map(|it| &it.initiator).filter(|it| super::is_real(Some(it)));
        let mut all = BTreeMap::from_iter(former);
        all.extend(listed.filter_map(|it| Some((it.clone(), access.host_rules(target, it)?))));
        all.retain(|_, rules| !rules.is_empty());
        all
    }

    /// Forgets the entries that have returned with the committed change from `before` to `after`. That change has seen
    /// the version `seen`; later entries belong to later removals.
    pub fn drop_returns(&mut self, before: &Access<'_>, after: &Access<'_>, seen: u64) {
        if self.entries.is_empty() {
            return;
        }
        let disks = DiskIndex::new(after.map);
        let mut mapped = BTreeMap::<_, Vec<&Iqn>>::new();
        after
            .all_mappings()
            .for_each(|it| mapped.entry((it.lu, it.host.as_ref())).or_default().push(&it.target));
        let (mut returned, mut moves) = (Vec::new(), BTreeMap::new());
        for (entry, removal) in self.iter().filter(|(_, it)| it.version < seen) {
            let lu = entry.disk().and_then(|it| disks.find(it)).map(|it| it.id);
            let is_back = match (entry, lu) {
                (Entry::Target(_) | Entry::Host(..), _) => {
                    before.rules(entry).is_none() && after.rules(entry).is_some()
                }
                (Entry::Disk(_), Some(lu)) => before.map.lu(&lu).is_none(),
                (Entry::Mapping(from, host, _), Some(lu)) => {
                    let host = host.as_ref();
                    let reaches = |access: &Access<'_>, to: &Iqn| {
                        (host.is_none() || access.admits((to, host)))
                            && access.mapping((to, host), lu).is_some()
                    };
                    let mut targets =
                        [host, None].into_iter().filter_map(|it| mapped.get(&(lu, it))).flatten();
                    let to = targets.find(|to| reaches(after, to) && !reaches(before, to));
                    let moves_all = host.is_none() || after.map.target(from).is_none();
                    if let Some(to) = to.filter(|to| moves_all && **to != from) {
                        moves.insert((from.clone(), Iqn::clone(to)), removal.when);
                    }
                    to.is_some()
                }
                (Entry::Disk(_) | Entry::Mapping(..), None) => false,
            };
            returned.extend(is_back.then(|| entry.clone()));
        }
        // A target has a new name, or its disk for all hosts has moved. The other hosts may follow later.
        for ((from, to), when) in moves.into_iter().filter(|((from, to), _)| from.is_nqn() == to.is_nqn()) {
            for (host, rules) in self.restricted_hosts(before, &from) {
                let entry = Entry::Host(to.clone(), host);
                if after.rules(&entry).is_none() && !self.entries.contains_key(&entry) {
                    self.insert(entry, rules, when);
                }
            }
        }
        returned.iter().for_each(|entry| drop(self.entries.remove(entry)));
        self.trim(after);
    }

    pub(super) fn order_of(&self, entry: &Entry) -> Option<(u64, Timestamp)> {
        self.entries.get(entry).map(Removal::order)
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
