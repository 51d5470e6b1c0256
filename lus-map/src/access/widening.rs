//! The access that a change adds. Each caller decides which of it the user has asked for.
//!
//! Invariants:
//! - If a login, a read or a write is possible only after the change, a widening names its host, target or disk.
//! - A rule that goes away together with the access that it restricted is no widening, until that access returns.
//! - A host is compared with its earlier access to the same target, or to the one that this target succeeds. If its disk
//!   moves from any other target, the rules there may or may not be wanted, so their end needs a confirmation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::routes::{Overlap, Route, Routes};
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
    /// The entry that lacks it. It differs from `entry` if, for example, the target has another name now.
    pub successor: Entry,
    /// The restriction.
    pub restriction: Restriction,
    /// Whether the host or disk is being added, so that the restriction can be [reinstated](super::reinstate()).
    pub is_return: bool,
    /// Whether other rules have the same effect, so that no access widens.
    pub is_covered: bool,
    /// Whether the restriction was made for another target, so that it does not return.
    pub is_foreign: bool,
    /// Whether the restriction is foreign, and so unlikely to be wanted that its end is only reported.
    pub is_waived: bool,
    /// Whether only the circumstances of a removal and a creation suggest that the two entries are one.
    pub is_guessed: bool,
}

impl Ended {
    /// Whether a request passes that the restriction has rejected. Only that may need a confirmation.
    pub fn widens(&self) -> bool {
        !self.is_covered && !self.is_waived && self.restriction.denies()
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
    let comparison = Comparison { before, after, remembered, routes: Routes::new(before, after, remembered) };
    let mut audiences: BTreeSet<Audience<'_>> = before.audiences();
    // An open target also admits the restricted hosts of other targets.
    let named = audiences.iter().filter_map(|it| it.1).chain(remembered.iter().filter_map(|it| it.0.host()));
    let named = BTreeSet::from_iter(named);
    audiences.extend(after.audiences());
    for target in after.map.targets().filter(|it| it.open).map(|it| &it.iqn) {
        if !before.admits((target, None)) || !comparison.changed_mappings((target, None)).is_empty() {
            audiences.extend(
                named.iter().filter(|it| it.is_nqn() == target.is_nqn()).map(|it| (target, Some(*it))),
            );
        }
    }
    let (mut found, mut shared) = (comparison.of_disks(), Vec::new());
    for audience @ (target, host) in audiences {
        let entry = login_entry(audience);
        if after.rules(&entry).is_none() {
            continue;
        }
        found.extend(comparison.compare(&entry, &entry));
        found.extend(comparison.of_predecessors(audience));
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
    found.extend(
        remembered.possible_renames(after).into_iter().flat_map(|it| comparison.of_possible_rename(it)),
    );
    found.extend(comparison.routes.overlaps.iter().flat_map(|overlap| comparison.of_other_target(overlap)));
    found.extend(comparison.routes.overlaps.iter().flat_map(|overlap| comparison.of_closed_route(overlap)));
    let mut seen = BTreeSet::new();
    found.retain(|it| seen.insert((it.entry.clone(), it.successor.clone(), it.restriction.to_string())));
    found
}

pub(super) fn login_entry((target, host): Audience<'_>) -> Entry {
    host.map_or_else(|| Entry::Target(target.clone()), |host| Entry::Host(target.clone(), host.clone()))
}

/// Whether `rules` have networks of their own in the place of `restriction`.
pub(super) fn replaces(rules: &Rules, restriction: &Restriction) -> bool {
    match restriction {
        Restriction::Sources(_) => !rules.sources.is_empty(),
        Restriction::Portals(_) => !rules.portals.is_empty(),
        _ => false,
    }
}

struct Comparison<'a> {
    before: &'a Access<'a>,
    after: &'a Access<'a>,
    remembered: &'a Remembered,
    routes: Routes<'a>,
}

impl<'a> Comparison<'a> {
    /// The restrictions of `entry` that `successor` lacks.
    fn compare(&self, entry: &Entry, successor: &Entry) -> Vec<Ended> {
        let present = self.before.rules(entry).filter(|_| {
            entry.target().zip(entry.host()).is_none_or(|(target, host)| self.before.map.admits(target, host))
        });
        let is_return = present.is_none() || entry.target() != successor.target();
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
            is_foreign: false,
            is_waived: false,
            is_guessed: false,
        });
        // One key can replace another, and the rule of one target can replace that of another.
        let is_replaced = |it: &Ended| it.restriction == Restriction::Key || entry.host() != successor.host();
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
        let present = changed.map(Disk::of).filter_map(|old| Some((self.routes.disks.find(&old)?, old)));
        let returning = self.remembered.iter().filter_map(|(entry, _)| match entry {
            Entry::Disk(old) => Some((
                self.routes.disks.find(old).filter(|it| self.before.map.lu(&it.id).is_none())?,
                old.clone(),
            )),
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

    /// The removed targets whose successor `target` becomes.
    fn predecessors(&self, target: &Iqn) -> impl Iterator<Item = &'a Iqn> {
        self.routes.successions.iter().filter(move |(_, new)| *new == target).map(|(old, _)| *old)
    }

    /// Compares the rules for the logins of `audience` with those in the predecessors of its target.
    fn of_predecessors(&self, audience @ (target, host): Audience<'a>) -> Vec<Ended> {
        let successor = login_entry(audience);
        let mut ends = Vec::from_iter(
            self.predecessors(target).flat_map(|old| self.compare(&login_entry((old, host)), &successor)),
        );
        for end in &mut ends {
            // The administrator has already chosen the networks of the new entry.
            end.is_foreign =
                self.before.rules(&successor).is_some_and(|own| replaces(&own, &end.restriction));
            end.is_waived = end.is_foreign;
        }
        ends
    }

    /// Compares the mapping `new` with the one through which `audience` had the disk.
    fn of_mapping(
        &self,
        audience @ (target, host): Audience<'a>,
        is_new: bool,
        new: &LunMapping,
    ) -> Vec<Ended> {
        if let Some(old) = self.before.mapping(audience, new.lu).filter(|_| !is_new) {
            return self.compare_mappings(Route::Present(old), new);
        }
        let targets = [target].into_iter().chain(self.predecessors(target));
        let routes = targets.filter_map(|target| self.routes.route((target, host), new.lu));
        routes.flat_map(|old| self.compare_mappings(old, new)).collect()
    }

    fn compare_mappings(&self, old: Route<'_>, new: &LunMapping) -> Vec<Ended> {
        let entries = old.entry(self.before).zip(Entry::of_mapping(self.after.map, new));
        entries.map(|(old, new)| self.compare(&old, &new)).unwrap_or_default()
    }

    /// Lists the restrictions under which a host has or had a disk in a target that is no predecessor of its new one.
    fn of_other_target(&self, overlap: &Overlap<'a>) -> Vec<Ended> {
        let &Overlap { route, from, to, host, lu, is_gain, is_presumed } = overlap;
        let returns = matches!(self.routes.route((to, host), lu), Some(own @ Route::Removed(..)) if !own.is_superseded());
        let is_compared = returns || self.routes.successions.contains(&(from, to));
        let Some(new) = self.after.mapping((to, host), lu).filter(|_| is_gain && !is_compared) else {
            return Vec::new();
        };
        let stays = self.after.reaches((from, host), lu);
        let moves_at_once =
            !stays && matches!(route, Route::Present(old) if self.before.reaches((from, host), old.lu));
        let logins = BTreeSet::from([None, host]).into_iter();
        let logins = logins.flat_map(|old| self.compare(&login_entry((from, old)), &login_entry((to, host))));
        // Limits do not extend to a second way to the disk.
        let ends =
            logins.chain(self.compare_mappings(route, new)).filter(|end| end.restriction.denies() || !stays);
        let own = self.after.login_rules(to, host).unwrap_or_default();
        let judge = |end: Ended| {
            let is_wanted = !stays && !is_presumed && !own.iter().any(|own| replaces(own, &end.restriction));
            // The Dashboard sets a secret only after it has mapped the disks, so a random one must bridge that time.
            let returns = moves_at_once || (is_wanted && end.restriction == Restriction::Key);
            let is_waived = !(returns || (is_wanted && end.restriction.denies()));
            Ended { is_foreign: !returns, is_waived, ..end }
        };
        ends.map(judge).collect()
    }

    /// Lists the restrictions under which a host had a disk that it loses in one target, and keeps in another.
    fn of_closed_route(&self, overlap: &Overlap<'a>) -> Vec<Ended> {
        let &Overlap { from: kept, to: closed, host, lu, is_gain, .. } = overlap;
        if is_gain || !self.before.reaches((kept, host), lu) || !self.after.reaches((kept, host), lu) {
            return Vec::new();
        }
        let logins = BTreeSet::from([None, host]).into_iter();
        let logins =
            logins.flat_map(|old| self.compare(&login_entry((closed, old)), &login_entry((kept, host))));
        let mappings = self.before.mapping((closed, host), lu).zip(self.after.mapping((kept, host), lu));
        let mappings =
            mappings.into_iter().flat_map(|(old, new)| self.compare_mappings(Route::Present(old), new));
        let own = self.after.login_rules(kept, host).unwrap_or_default();
        let is_lacking = |end: &Ended| end.widens() && !own.iter().any(|own| replaces(own, &end.restriction));
        logins
            .chain(mappings)
            .filter(is_lacking)
            .map(|end| Ended { is_foreign: true, is_waived: true, ..end })
            .collect()
    }

    /// Lists the restrictions of the removed target `old` that the first disks of `new`, or of one of its hosts, would lack.
    fn of_possible_rename(&self, (old, new): (&'a Iqn, &'a Iqn)) -> Vec<Ended> {
        if self.routes.successions.iter().any(|(from, to)| *from == old || *to == new) {
            return Vec::new();
        }
        let has_disk = |access: &Access<'_>, host| {
            access.admits((new, host)) && access.view((new, host)).next().is_some()
        };
        let hosts = self.remembered.iter().filter_map(|(entry, _)| match entry {
            Entry::Host(target, host) if target == old => Some(Some(host)),
            _ => None,
        });
        let hosts = Vec::from_iter(hosts);
        let is_guessed = hosts.iter().flatten().all(|host| self.after.map.host(new, host).is_none());
        let hosts =
            hosts.into_iter().filter(|host| has_disk(self.after, *host) && !has_disk(self.before, *host));
        let target = (self.before.is_unused(new) && !self.after.is_unused(new)).then_some(None);
        let ends = target.into_iter().chain(hosts);
        let ends = ends.flat_map(|host| self.compare(&login_entry((old, host)), &login_entry((new, host))));
        let is_lacking = |end: &Ended| {
            end.restriction.is_lost_in_rename()
                && !self.after.rules(&end.successor).is_some_and(|own| replaces(&own, &end.restriction))
        };
        ends.filter(is_lacking)
            .map(|end| Ended { is_foreign: true, is_waived: is_guessed, is_guessed, ..end })
            .collect()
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
            true if self.entry.target() != self.successor.target() => write!(f, " (for {})", self.successor),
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
