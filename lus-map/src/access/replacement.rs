//! The restrictions that an API client drops when it replaces a host by another, or a host's target by another.
//!
//! No client can rename anything. It adds the new name and removes the old one, in either order:
//!
//! ```text
//!   the old host loses a disk ─► a new host gets it                         ─► report
//!   a new host gets a disk ─► remember the pair ─► the old host loses it    ─► report
//! ```
//!
//! Hosts that share no disk are paired by the times of the removal and the addition. All of this is a guess, so it only
//! leads to a warning, and never changes or refuses a request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::entry::DiskIndex;
use super::remembered::{Pair, RENAME_WINDOW};
use super::widening::{login_entry, replaces};
use super::{Access, Audience, Disk, Ended, Entry, Remembered, Restriction, Rules};
use crate::model::LunMapping;
use crate::value::id::{Iqn, LuId};
use crate::value::time::Timestamp;

/// For how long a host is new after it has got its first disk, and a lost disk is recent. With gwcli, an administrator
/// takes each step by hand.
pub(super) const REPLACEMENT_WINDOW: Duration = Duration::from_secs(24 * 3600);

impl Remembered {
    /// Lists the restrictions of the hosts that the change from `before` to `after` may replace, as far as their
    /// replacements lack them. Remembers each replacement that has only begun. Call it before
    /// [`add_removals`](Self::add_removals).
    pub fn note_replacements(
        &mut self,
        before: &Access<'_>,
        after: &Access<'_>,
        now: Timestamp,
    ) -> Vec<Ended> {
        let diff = before.map.diff(after.map);
        let mut targets = BTreeSet::from_iter(diff.targets.keys());
        targets
            .extend(diff.hosts.keys().map(|key| &key.target).chain(diff.luns.keys().map(|key| &key.target)));
        let search = Search::new(before, after, self, now);
        let (mut dropped, begun) = search.of_gains(&differences(after, before, &targets));
        dropped.extend(search.of_losses(&differences(before, after, &targets)));
        dropped.extend(search.of_removed_hosts());
        let mut seen = BTreeSet::new();
        dropped
            .retain(|it| seen.insert((it.entry.clone(), it.successor.clone(), it.restriction.to_string())));
        self.add_pairs(begun, now);
        dropped
    }
}

/// The disks that the hosts of `targets` reach in `one`, but not in `other`.
fn differences<'a>(
    one: &Access<'a>,
    other: &Access<'_>,
    targets: &BTreeSet<&Iqn>,
) -> Vec<(Audience<'a>, LuId)> {
    let mut found = Vec::new();
    for audience in one.audiences().into_iter().filter(|it| targets.contains(it.0) && one.admits(*it)) {
        let disks = one.view(audience).map(|mapping| mapping.lu);
        found.extend(disks.filter(|lu| !other.reaches(audience, *lu)).map(|lu| (audience, lu)));
    }
    found
}

fn has_disk(access: &Access<'_>, audience: Audience<'_>) -> bool {
    access.admits(audience) && access.view(audience).next().is_some()
}

struct Search<'a> {
    before: &'a Access<'a>,
    after: &'a Access<'a>,
    remembered: &'a Remembered,
    now: Timestamp,
    /// The recently removed mappings by the present ID of their disk, each with its time and whether it was read-only.
    unmapped: BTreeMap<LuId, BTreeMap<Audience<'a>, (Timestamp, bool)>>,
    /// The time at which each host has last lost a mapping of its own.
    last_unmapped: BTreeMap<Audience<'a>, Timestamp>,
    /// The recently removed hosts.
    removed: BTreeMap<Audience<'a>, Timestamp>,
}

impl<'a> Search<'a> {
    fn new(
        before: &'a Access<'a>,
        after: &'a Access<'a>,
        remembered: &'a Remembered,
        now: Timestamp,
    ) -> Self {
        let disks = DiskIndex::new(after.map);
        let (unmapped, last_unmapped, removed) = Default::default();
        let mut all = Self { before, after, remembered, now, unmapped, last_unmapped, removed };
        for (entry, removal) in remembered.oldest_first() {
            match entry {
                _ if !all.is_recent(removal.when) => {}
                Entry::Host(target, host) if !before.admits((target, Some(host))) => {
                    all.removed.insert((target, Some(host)), removal.when);
                }
                Entry::Mapping(target, host, disk) => {
                    let audience = (target, host.as_ref());
                    all.last_unmapped.insert(audience, removal.when);
                    if let Some(lu) = disks.find(disk).filter(|_| !removal.is_superseded) {
                        let mapping = (removal.when, removal.rules.read_only);
                        all.unmapped.entry(lu.id).or_default().insert(audience, mapping);
                    }
                }
                _ => {}
            }
        }
        all
    }

    fn is_recent(&self, when: Timestamp) -> bool {
        when.distance(self.now) <= REPLACEMENT_WINDOW
    }

    /// Returns the restrictions that the hosts in `gains` lack, and the pairs in which the old host has lost nothing yet.
    fn of_gains(&self, gains: &[(Audience<'a>, LuId)]) -> (Vec<Ended>, Vec<Pair>) {
        let (mut dropped, mut begun) = (Vec::new(), Vec::new());
        if gains.is_empty() {
            return (dropped, begun);
        }
        let present =
            Vec::from_iter(self.before.audiences().into_iter().filter(|it| self.before.admits(*it)));
        let unused = Vec::from_iter(present.iter().copied().filter(|it| !has_disk(self.after, *it)));
        let mut users = BTreeMap::new();
        for &(new, lu) in gains {
            let (former, current): &(Vec<_>, Vec<_>) = users.entry(lu).or_insert_with(|| {
                let current = present.iter().copied().filter(|it| self.before.reaches(*it, lu));
                (self.former_users(lu, &present), current.filter(|it| self.is_restricted(*it, lu)).collect())
            });
            let is_first = !has_disk(self.before, new);
            let by_time =
                if is_first && former.is_empty() { self.removed_just_before(new) } else { Vec::new() };
            for &(old, when) in former.iter().chain(&by_time) {
                if self.may_replace(old, new, lu, when) {
                    dropped.extend(self.lacking(old, new, lu));
                }
            }
            for &old in current.iter().chain(unused.iter().filter(|old| is_first && old.0 == new.0)) {
                if old.1 != new.1
                    && !self.lacking(old, new, lu).is_empty()
                    && self.may_replace(old, new, lu, self.now)
                {
                    begun.push([old, new].map(login_entry));
                }
            }
        }
        (dropped, begun)
    }

    /// Returns the restrictions that the replacements of the hosts in `losses` lack.
    fn of_losses(&self, losses: &[(Audience<'a>, LuId)]) -> Vec<Ended> {
        let mut dropped = Vec::new();
        for &(old, lu) in losses.iter().filter(|(old, lu)| self.is_restricted(*old, *lu)) {
            let elsewhere = self.after.map.targets().map(|target| (&target.iqn, old.1));
            for new in self.paired_with(old).chain(elsewhere).filter(|new| self.after.reaches(*new, lu)) {
                dropped.extend(self.lacking(old, new, lu));
            }
        }
        dropped
    }

    /// Returns the restrictions that the replacements lack of those hosts that are removed without having had a disk.
    fn of_removed_hosts(&self) -> Vec<Ended> {
        let mut dropped = Vec::new();
        for (old, new, when) in self.remembered.pairs() {
            let is_removed = self.before.admits(old) && !self.after.admits(old);
            let was_unused = !has_disk(self.before, old) && !self.last_unmapped.contains_key(&old);
            if is_removed && was_unused && when.distance(self.now) <= RENAME_WINDOW {
                let first = self.after.view(new).next().filter(|_| self.after.admits(new));
                dropped.extend(first.into_iter().flat_map(|mapping| self.lacking(old, new, mapping.lu)));
            }
        }
        dropped
    }

    fn paired_with(&self, old: Audience<'a>) -> impl Iterator<Item = Audience<'a>> {
        let pairs = self.remembered.pairs().filter(move |it| it.0 == old && self.is_recent(it.2));
        pairs.map(|(_, new, _)| new)
    }

    /// The hosts that have recently lost `lu`, each with the time of that. `present` has the hosts that still exist.
    fn former_users(&self, lu: LuId, present: &[Audience<'a>]) -> Vec<(Audience<'a>, Timestamp)> {
        let mut found = BTreeMap::new();
        for (&audience, &(when, _)) in self.unmapped.get(&lu).into_iter().flatten() {
            let known = present.iter().chain(self.removed.keys());
            let covered = Vec::from_iter(known.filter(|it| audience.1.is_none() && it.0 == audience.0));
            found.extend(covered.iter().map(|it| (**it, when)));
            // A mapping for all hosts of a target without any known host was one of an open target.
            if covered.is_empty() {
                found.insert(audience, when);
            }
        }
        let shared =
            self.removed.iter().filter(|(host, _)| self.before.mapping((host.0, None), lu).is_some());
        found.extend(shared.map(|(host, when)| (*host, *when)));
        found.into_iter().filter(|(host, _)| !self.before.reaches(*host, lu)).collect()
    }

    /// The hosts that were removed at about the time at which `new` was added, from its target or a former name of that.
    fn removed_just_before(&self, new: Audience<'a>) -> Vec<(Audience<'a>, Timestamp)> {
        let Some(added) = self.added(new) else { return Vec::new() };
        let renames = self.remembered.possible_renames(self.after);
        let fits = |(old, when): &(Audience<'a>, Timestamp)| {
            let is_in_order = match self.last_unmapped.get(old) {
                // A cloud takes the last disk from a node, and then removes the node.
                Some(last) => added >= *when && (last == when || last.distance(*when) > RENAME_WINDOW),
                None => true,
            };
            (old.0 == new.0 || renames.contains(&(old.0, new.0)))
                && added.distance(*when) <= RENAME_WINDOW
                && is_in_order
                && !self.is_replaced(*old)
        };
        self.removed.iter().map(|(old, when)| (*old, *when)).filter(fits).collect()
    }

    /// Whether a disk of the removed host `old` already shows its replacement.
    fn is_replaced(&self, old: Audience<'a>) -> bool {
        let has_taken_over = |mapping: &LunMapping| {
            let lost = self.unmapped.get(&mapping.lu).and_then(|all| all.get(&old));
            lost.is_some_and(|(when, _)| mapping.created >= *when || mapping.host.as_ref() == old.1)
        };
        let has_had_disk = self.last_unmapped.contains_key(&old);
        has_had_disk
            && (self.paired_with(old).next().is_some() || self.before.all_mappings().any(has_taken_over))
    }

    fn added(&self, (target, host): Audience<'_>) -> Option<Timestamp> {
        let host = host.and_then(|host| self.after.map.host(target, host));
        host.map(|host| host.created).or(self.after.map.target(target).map(|target| target.created))
    }

    /// Whether `new`, which gets `lu`, may be another name of `old`, which has lost the disk at `when` or still has it.
    fn may_replace(&self, old: Audience<'a>, new: Audience<'a>, lu: LuId, when: Timestamp) -> bool {
        let unmapped = |host| self.unmapped.get(&lu)?.get(&host).map(|(when, _)| *when);
        if old.1 == new.1 {
            // A host that returns to its own mapping gets the rules that it had there.
            return old.0 != new.0 && unmapped(new).is_none();
        }
        let first_disk = self.after.view(new).map(|mapping| mapping.created).min();
        let is_new = first_disk.max(self.added(new)).is_some_and(|since| self.is_recent(since));
        // A client that recreates a target removes all its hosts, and adds them again one by one.
        let is_there =
            |target: &Iqn| target == new.0 || target == old.0 || self.after.map.target(target).is_none();
        let removals = self.removed.iter().filter(|(host, _)| host.1 == new.1 && is_there(host.0));
        let returns = removals
            .map(|(_, when)| *when)
            .chain(unmapped(new))
            .any(|own| own.distance(when) <= RENAME_WINDOW);
        let is_listed =
            |target, host: Option<&Iqn>| host.is_some_and(|it| self.after.map.host(target, it).is_some());
        let may_be_same_target = old.0 == new.0
            || (!is_listed(old.0, new.1)
                && !is_listed(new.0, old.1)
                && (self.after.map.target(old.0).is_none() || self.is_new_target(new.0)));
        is_new && !returns && may_be_same_target
    }

    fn is_new_target(&self, target: &Iqn) -> bool {
        self.added((target, None)).is_some_and(|when| self.is_recent(when))
    }

    /// The present or remembered rules of `old` for `lu`: those of its target, its own, and those of its mapping.
    fn rules(&self, old @ (target, host): Audience<'a>, lu: LuId) -> [Rules; 3] {
        let of = |entry: Entry| self.before.rules(&entry).or_else(|| self.remembered.rules(&entry).cloned());
        let read_only = match self.before.mapping(old, lu) {
            Some(mapping) => mapping.read_only,
            None => {
                let unmapped =
                    self.unmapped.get(&lu).and_then(|all| all.get(&old).or(all.get(&(target, None))));
                unmapped.is_some_and(|(_, read_only)| *read_only)
            }
        };
        [
            of(login_entry((target, None))).unwrap_or_default().lasting(),
            host.and_then(|_| of(login_entry(old))).unwrap_or_default(),
            Rules { read_only, ..Rules::default() },
        ]
    }

    fn is_restricted(&self, old: Audience<'a>, lu: LuId) -> bool {
        self.rules(old, lu).iter().flat_map(Rules::restrictions).any(|it| it.is_hidden_from_clients())
    }

    /// The restrictions under which `old` has or had `lu`, and that `new` lacks.
    fn lacking(&self, old: Audience<'a>, new: Audience<'a>, lu: LuId) -> Vec<Ended> {
        let after = self.after;
        let (Some([of_target, own]), Some(mapping), Some(lu)) =
            (after.login_rules(new.0, new.1), after.mapping(new, lu), after.map.lu(&lu))
        else {
            return Vec::new();
        };
        let has_own = |rules: &Rules, it: &Restriction| {
            replaces(rules, it) || (matches!(it, Restriction::Limits(_)) && !rules.limits.is_none())
        };
        let mut found = Vec::new();
        for (level, rules) in self.rules(old, lu.id).iter().enumerate() {
            for restriction in rules.restrictions().filter(Restriction::is_hidden_from_clients) {
                let is_kept = restriction.is_enforced_by([&of_target, &own])
                    || restriction.is_enforced_by([&Rules::of_mapping(mapping), &Rules::of_disk(lu)])
                    || has_own(&own, &restriction)
                    || ((level == 0 || old.0 != new.0) && has_own(&of_target, &restriction));
                let (entry, successor) = match level {
                    _ if is_kept => continue,
                    // The rule of an established target would also lock its other hosts out.
                    0 if self.is_new_target(new.0) => {
                        (login_entry((old.0, None)), login_entry((new.0, None)))
                    }
                    0 => (login_entry((old.0, None)), login_entry(new)),
                    1 => (login_entry(old), login_entry(new)),
                    _ => {
                        let of = |(target, host): Audience<'_>| {
                            Entry::Mapping(target.clone(), host.cloned(), Disk::of(lu))
                        };
                        (of(old), of(new))
                    }
                };
                found.push(Ended {
                    entry,
                    successor,
                    restriction,
                    is_return: true,
                    is_covered: false,
                    is_foreign: true,
                    is_waived: true,
                    is_guessed: true,
                });
            }
        }
        found
    }
}
