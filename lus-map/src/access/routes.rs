//! The mappings through which hosts have or had their disks, and the successors of removed targets.
//!
//! A restriction returns only in the target that had it. Clients rename a target by removing it and creating another, so
//! a *successor* counts as the same target. That is a new target that gives a host of the removed target one of its
//! former disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::entry::DiskIndex;
use super::{Access, Audience, Disk, Entry, Remembered, Removal, is_real};
use crate::model::LunMapping;
use crate::value::id::{Iqn, LuId};

/// An unused target also counts as new if it seems this much older than the removal. The two times may come from the
/// clocks of different machines.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(3600);

/// A mapping from before a change.
#[derive(Clone, Copy)]
pub(super) enum Route<'a> {
    Present(&'a LunMapping),
    Removed(&'a Entry, &'a Removal),
}

/// A change gives a host a disk in the target `to`, or takes it away, and the host also has or had it in `from`.
pub(super) struct Overlap<'a> {
    pub(super) route: Route<'a>,
    pub(super) from: &'a Iqn,
    pub(super) to: &'a Iqn,
    pub(super) host: Option<&'a Iqn>,
    pub(super) lu: LuId,
    pub(super) is_gain: bool,
    /// Whether only the openness of `from` suggests that the host used the route.
    pub(super) is_presumed: bool,
}

/// The routes to the disks of the targets that a change touches.
pub(super) struct Routes<'a> {
    before: &'a Access<'a>,
    after: &'a Access<'a>,
    pub(super) disks: DiskIndex<'a>,
    /// By LU and target, and then by host.
    routes: BTreeMap<(LuId, &'a Iqn), BTreeMap<Option<&'a Iqn>, Route<'a>>>,
    pub(super) overlaps: Vec<Overlap<'a>>,
    /// Each removed target with the successor that it gets by this change.
    pub(super) successions: BTreeSet<(&'a Iqn, &'a Iqn)>,
}

impl Route<'_> {
    pub(super) fn entry(self, before: &Access<'_>) -> Option<Entry> {
        match self {
            Self::Present(mapping) => Entry::of_mapping(before.map, mapping),
            Self::Removed(entry, _) => Some(entry.clone()),
        }
    }

    pub(super) fn is_superseded(self) -> bool {
        matches!(self, Self::Removed(_, removal) if removal.is_superseded)
    }
}

impl<'a> Routes<'a> {
    pub(super) fn new(before: &'a Access<'a>, after: &'a Access<'a>, remembered: &'a Remembered) -> Self {
        let changed = changed_targets(before, after);
        let disks = DiskIndex::new(after.map);
        let find = |disk: &Disk| disks.find(disk).map_or(disk.id, |lu| lu.id);
        let mut routes = BTreeMap::<_, BTreeMap<_, _>>::new();
        let mut hosts = BTreeMap::<_, BTreeSet<_>>::new();
        // A target can have entries under several names of a disk. The latest one counts, unless the mapping exists.
        for (entry, removal) in remembered.oldest_first() {
            match entry {
                Entry::Host(target, host) => hosts.entry(target).or_default().extend([host]),
                Entry::Mapping(target, host, disk) if changed.contains_key(&find(disk)) => {
                    let route = Route::Removed(entry, removal);
                    routes.entry((find(disk), target)).or_default().insert(host.as_ref(), route);
                }
                _ => {}
            }
        }
        for mapping in before.all_mappings() {
            let lu = after.map.lu(&mapping.lu).map(|lu| lu.id);
            let lu = lu.or_else(|| Some(find(&Disk::of(before.map.lu(&mapping.lu)?))));
            if let Some(lu) = lu.filter(|lu| changed.contains_key(lu)) {
                let route = Route::Present(mapping);
                routes.entry((lu, &mapping.target)).or_default().insert(mapping.host.as_ref(), route);
            }
        }
        for host in before.map.all_hosts().filter(|host| is_real(Some(&host.initiator))) {
            hosts.entry(&host.target).or_default().insert(&host.initiator);
        }
        let mut all =
            Self { before, after, disks, routes, overlaps: Vec::new(), successions: BTreeSet::new() };
        all.overlaps = all.find_overlaps(&changed, &hosts);
        all.successions = all.find_successions();
        all
    }

    /// The mapping of `lu` for the audience's host itself, or else that for all hosts of its target.
    pub(super) fn route(&self, (target, host): Audience<'a>, lu: LuId) -> Option<Route<'a>> {
        let routes = self.routes.get(&(lu, target))?;
        routes.get(&host).or_else(|| routes.get(&None)).copied()
    }

    /// Takes the present and former `hosts` of each target.
    fn find_overlaps(
        &self,
        changed: &TargetsByLu<'a>,
        hosts: &BTreeMap<&'a Iqn, BTreeSet<&'a Iqn>>,
    ) -> Vec<Overlap<'a>> {
        let mut found = Vec::new();
        for (&(lu, from), routes) in &self.routes {
            let known = hosts.get(from);
            // A removed target without any known host was open.
            let is_open = self.before.map.target(from).map_or(known.is_none(), |target| target.open);
            for &to in changed[&lu].iter().filter(|to| **to != from) {
                let mut candidates =
                    BTreeSet::from_iter(routes.keys().copied().filter(|host| is_open || host.is_some()));
                if routes.contains_key(&None) {
                    let others = self.after.map.hosts(to).map(|host| &host.initiator).filter(|_| is_open);
                    candidates.extend(known.into_iter().flatten().copied().chain(others).map(Some));
                }
                for host in candidates.into_iter().filter(|host| is_real(*host)) {
                    let is_gain = self.after.reaches((to, host), lu);
                    let route = self.route((from, host), lu).filter(|route| !route.is_superseded());
                    if let Some(route) = route.filter(|_| is_gain != self.before.reaches((to, host), lu)) {
                        let is_known = host.is_some_and(|host| known.is_some_and(|all| all.contains(host)));
                        let is_presumed = !is_known && !routes.contains_key(&host);
                        found.push(Overlap { route, from, to, host, lu, is_gain, is_presumed });
                    }
                }
            }
        }
        found
    }

    fn find_successions(&self) -> BTreeSet<(&'a Iqn, &'a Iqn)> {
        let mut unused = BTreeMap::new();
        let is_succession = |&&Overlap { route, from, to, host, lu, is_gain, .. }: &&Overlap<'a>| {
            let (is_new, is_recent) = match (self.before.map.target(to), route) {
                (Some(target), Route::Removed(_, removal)) => {
                    (target.created >= removal.when, target.created.distance(removal.when) <= CLOCK_TOLERANCE)
                }
                (target, _) => (target.is_none(), true),
            };
            is_gain
                && self.after.map.target(from).is_none()
                && from.is_nqn() == to.is_nqn()
                // A host that had the disk in this very target only returns to it.
                && !matches!(self.route((to, host), lu), Some(Route::Removed(..)))
                && (is_new || (is_recent && *unused.entry(to).or_insert_with(|| self.before.is_unused(to))))
        };
        self.overlaps.iter().filter(is_succession).map(|overlap| (overlap.from, overlap.to)).collect()
    }
}

type TargetsByLu<'a> = BTreeMap<LuId, BTreeSet<&'a Iqn>>;

/// The targets in which the change may give or take away each LU.
fn changed_targets<'a>(before: &'a Access<'a>, after: &'a Access<'a>) -> TargetsByLu<'a> {
    let diff = before.map.diff(after.map);
    let mut targets = BTreeSet::from_iter(diff.targets.keys());
    targets.extend(diff.hosts.keys().map(|key| &key.target).chain(diff.luns.keys().map(|key| &key.target)));
    let mut changed = TargetsByLu::new();
    for mapping in before.all_mappings().chain(after.all_mappings()) {
        if targets.contains(&mapping.target) {
            changed.entry(mapping.lu).or_default().insert(&mapping.target);
        }
    }
    changed
}
