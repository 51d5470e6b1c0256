//! The access that a change adds. Each caller decides which of it the user has asked for.
//!
//! Invariants:
//! - If a login, a read or a write is possible only after the change, a widening names its host, target or disk.
//! - A rule that goes away together with the access that it restricted is no widening, until that access returns.
//! - A host is compared only with the earlier access of the same name to the same target.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::entry::DiskIndex;
use super::routes::{Route, Routes};
use super::{Access, Audience, Disk, Entry, Remembered, Restriction, Rules, is_real};
use crate::model::LunMapping;
use crate::model::key::HostKey;
use crate::tls::TlsKey;
use crate::value::id::Iqn;

/// A restriction that no longer applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    /// The entry that had the restriction.
    pub entry: Entry,
    /// The entry that lacks it. It differs from `entry` if, for example, a host's own mapping replaces one for all hosts.
    pub successor: Entry,
    /// The restriction.
    pub restriction: Restriction,
    /// Whether the host or disk is being added, so that the restriction can be [reinstated](super::reinstate()).
    pub is_return: bool,
    /// Whether other rules have the same effect, so that no access widens.
    pub is_covered: bool,
}

impl Ended {
    /// Whether a request passes that the restriction has rejected. Only that may need a confirmation.
    pub fn widens(&self) -> bool {
        !self.is_covered && self.restriction.denies()
    }
}

/// One way in which a change gives more access. The host `None` stands for any unlisted host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Widening {
    /// A restriction ends.
    Ends(Box<Ended>),
    /// A target admits a host, or gives it these further disks.
    Admits(Iqn, Option<Iqn>, Vec<Disk>),
    /// A key that was not valid for a target's host becomes valid.
    Key(Iqn, Option<Iqn>),
}

/// Lists the ways in which `after` gives more access than `before`.
pub fn widenings(before: &Access<'_>, after: &Access<'_>, remembered: &Remembered) -> Vec<Widening> {
    let ends = ended(before, after, remembered).into_iter().filter(Ended::widens);
    let mut found = Vec::from_iter(ends.map(|it| Widening::Ends(Box::new(it))));
    for &audience in before.audiences().union(&after.audiences()).filter(|it| after.admits(**it)) {
        let ((target, host), old) = (audience, before.login_rules(audience.0, audience.1));
        let new =
            after.view(audience).filter(|it| old.is_none() || before.mapping(audience, it.lu).is_none());
        let disks = Vec::from_iter(new.filter_map(|it| after.map.lu(&it.lu)).map(Disk::of));
        if old.is_none() || !disks.is_empty() {
            found.push(Widening::Admits(target.clone(), host.cloned(), disks));
        }
        let [old_key, new_key] = [before.secrets, after.secrets].map(|it| it?.at_login(Some(target), host));
        let has_new_key = new_key
            .is_some_and(|new| !new.is_lock() && old_key.is_none_or(|old| old.initiator != new.initiator));
        let has_new_tls_key =
            tls_keys(after, audience).iter().any(|it| !tls_keys(before, audience).contains(it));
        // A first key only restricts a host that needed none.
        let needed = |it: Restriction| old.as_ref().is_none_or(|old| it.is_enforced_by(old.each_ref()));
        if (has_new_key && needed(Restriction::Key)) || (has_new_tls_key && needed(Restriction::Tls)) {
            found.push(Widening::Key(target.clone(), host.cloned()));
        }
    }
    found
}

fn tls_keys<'a>(access: &Access<'a>, (target, host): Audience<'_>) -> &'a [TlsKey] {
    let key = host.map(|host| HostKey { target: target.clone(), initiator: host.clone() });
    access.secrets.zip(key).map_or(&[], |(secrets, key)| secrets.tls_keys(&key))
}

/// Lists the restrictions that `before` has, or that are `remembered`, and that `after` lacks.
pub fn ended(before: &Access<'_>, after: &Access<'_>, remembered: &Remembered) -> Vec<Ended> {
    let disks = DiskIndex::new(after.map);
    let comparison =
        Comparison { before, after, remembered, routes: Routes::new(before, remembered, &disks), disks };
    let mut audiences: BTreeSet<Audience<'_>> = before.audiences();
    audiences.extend(after.audiences());
    // An open target also admits its former hosts.
    let former = remembered.iter().filter_map(|(entry, _)| Some((entry.target()?, Some(entry.host()?))));
    audiences.extend(former.filter(|(target, _)| after.admits((target, None))));
    let (mut found, mut shared) = (comparison.of_disks(), Vec::new());
    for audience @ (target, host) in audiences {
        let entry = login_entry(audience);
        if after.rules(&entry).is_none() {
            continue;
        }
        found.extend(comparison.compare(&entry, &entry));
        let is_new = host.is_some() && !before.admits(audience);
        let changed = match host {
            _ if is_new => after.view(audience).collect(),
            // A target sorts before its hosts.
            None => {
                shared = comparison.changed_mappings((target, None));
                shared.clone()
            }
            Some(_) => [comparison.changed_mappings(audience), shared.clone()].concat(),
        };
        found.extend(changed.into_iter().flat_map(|new| comparison.of_mapping(audience, is_new, new)));
    }
    let mut seen = BTreeSet::new();
    found.retain(|it| seen.insert((it.entry.clone(), it.successor.clone(), it.restriction.to_string())));
    found
}

fn login_entry((target, host): Audience<'_>) -> Entry {
    host.map_or_else(|| Entry::Target(target.clone()), |host| Entry::Host(target.clone(), host.clone()))
}

struct Comparison<'a> {
    before: &'a Access<'a>,
    after: &'a Access<'a>,
    remembered: &'a Remembered,
    routes: Routes<'a>,
    disks: DiskIndex<'a>,
}

impl<'a> Comparison<'a> {
    /// The restrictions of `entry` that `successor` lacks.
    fn compare(&self, entry: &Entry, successor: &Entry) -> Vec<Ended> {
        let present = self.before.rules(entry).filter(|_| self.before.has(entry));
        let is_return = present.is_none();
        let mut old = present.unwrap_or_else(|| {
            let mut old = self.remembered.rules(entry).cloned().unwrap_or_default();
            // Removing a host removes its keys. If they are still stored, the entry was lost instead.
            if let Entry::Host(target, host) = entry {
                old.tls |= !tls_keys(self.before, (target, Some(host))).is_empty();
            }
            old
        });
        if is_return {
            old = old.lasting();
            // On an open target, a key for one name keeps nobody out.
            old.key &= !matches!(successor, Entry::Host(target, host) if self.after.map.host(target, host).is_none());
        }
        let Some(new) = self.after.rules(successor).filter(|new| *new != old) else { return Vec::new() };
        let ends = old.missing_in(&new).filter(|it| is_return || it.denies()).map(|restriction| Ended {
            is_covered: self.is_covered(&restriction, successor, &new),
            entry: entry.clone(),
            successor: successor.clone(),
            restriction,
            is_return,
        });
        // One key can replace another, and a mapping for one host can replace that for all. But the target's key would let
        // every host that knows it use the name of a returning one.
        let is_returning_host = is_return && matches!(entry, Entry::Host(..));
        let is_replaced = |it: &Ended| {
            (it.restriction == Restriction::Key && !is_returning_host) || entry.host() != successor.host()
        };
        ends.filter(|it| !(it.is_covered && is_replaced(it))).collect()
    }

    /// Whether every request that passes `entry` with its rules `own` is still subject to `restriction`.
    fn is_covered(&self, restriction: &Restriction, entry: &Entry, own: &Rules) -> bool {
        let after = self.after;
        let with =
            |other: Option<Rules>| other.is_some_and(|other| restriction.is_enforced_by([own, &other]));
        match entry {
            Entry::Target(target) => {
                let hosts = after.map.hosts(target).map(|it| &it.initiator);
                let mut hosts = hosts.filter(|it| is_real(Some(it))).peekable();
                own.host_list && hosts.peek().is_some() && hosts.all(|it| with(after.host_rules(target, it)))
            }
            Entry::Host(target, _) => with(after.target_rules(target)),
            Entry::Mapping(.., disk) => with(after.map.lu(&disk.id).map(Rules::of_disk)),
            Entry::Disk(_) => false,
        }
    }

    fn of_disks(&self) -> Vec<Ended> {
        let changed = self.before.map.lus().filter(|old| {
            self.after.map.lu(&old.id).is_none_or(|new| Rules::of_disk(new) != Rules::of_disk(old))
        });
        let present = changed.map(Disk::of).filter_map(|old| Some((self.disks.find(&old)?, old)));
        let returning = self.remembered.iter().filter_map(|(entry, _)| match entry {
            Entry::Disk(old) => {
                Some((self.disks.find(old).filter(|it| self.before.map.lu(&it.id).is_none())?, old.clone()))
            }
            _ => None,
        });
        let pairs = present.chain(returning);
        pairs.flat_map(|(new, old)| self.compare(&Entry::Disk(old), &Entry::Disk(Disk::of(new)))).collect()
    }

    /// The mappings for exactly `audience` that are new, or have other rules.
    fn changed_mappings(&self, audience: Audience<'a>) -> Vec<&'a LunMapping> {
        let all = self.after.mappings.get(&audience).into_iter().flat_map(BTreeMap::values).copied();
        let rules_before = |lu| self.before.mapping(audience, lu).map(Rules::of_mapping);
        all.filter(|new| rules_before(new.lu) != Some(Rules::of_mapping(new))).collect()
    }

    /// Compares the mapping `new` with the one through which `audience` had the disk.
    fn of_mapping(&self, audience: Audience<'a>, is_new: bool, new: &LunMapping) -> Vec<Ended> {
        let present = self.before.mapping(audience, new.lu).filter(|_| !is_new).map(Route::Present);
        let old =
            present.or_else(|| self.routes.route(audience, new.lu)).and_then(|it| it.entry(self.before));
        let entries = old.zip(Entry::of_mapping(self.after.map, new));
        entries.map(|(old, new)| self.compare(&old, &new)).unwrap_or_default()
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.restriction, &self.entry) {
            (Restriction::HostList, entry) => write!(f, "the restriction of {entry} to its listed hosts")?,
            (Restriction::ReadOnly, entry @ Entry::Mapping(..)) => {
                write!(f, "the read-only mapping of {entry}")?
            }
            (restriction, entry) => write!(f, "the {restriction} of {entry}")?,
        }
        match self.is_return {
            true => f.write_str(" (from before its removal)"),
            false => Ok(()),
        }
    }
}

impl fmt::Display for Widening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (target, host, rest) = match self {
            Self::Ends(ended) => return write!(f, "ends {ended}"),
            Self::Admits(target, host, disks) if disks.is_empty() => (target, host, String::new()),
            Self::Admits(target, host, disks) => {
                (target, host, format!(" to {}", Vec::from_iter(disks.iter().map(|it| &*it.name)).join(", ")))
            }
            Self::Key(target, host) => (target, host, " with a key that is not valid for it now".to_owned()),
        };
        let host = host.as_ref().map_or_else(|| "any host".to_owned(), |host| format!("host '{host}'"));
        write!(f, "admits {host} of target '{target}'{rest}")
    }
}
