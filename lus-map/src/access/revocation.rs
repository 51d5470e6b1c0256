//! The access that a change takes away.

use std::collections::BTreeSet;

use super::{Access, Audience, Rules};
use crate::map::LusMap;
use crate::map::diff::MapDiff;
use crate::model::LunMapping;
use crate::value::id::{Iqn, LuId};

/// Returns the LUs to which a host may have less access in `after` than in `before`, or `None` if no access ends. The set
/// is empty if, for example, a host without LUNs was removed.
///
/// `lus` uses this to decide whether the daemons must confirm a change, and a daemon to decide which commands in flight it
/// must wait for. Reporting too much only costs that wait. Daemons call this for each epoch, so it starts from `diff`.
pub fn revoked_lus(before: &LusMap, after: &LusMap, diff: &MapDiff) -> Option<BTreeSet<LuId>> {
    let narrowed = narrowed_lus(before, after, diff);
    let is_narrowed = narrowed.is_some() || !diff.portals.removed.is_empty();
    let mut lus = narrowed.unwrap_or_default();
    if !diff.portals.removed.is_empty() {
        lus.extend(before.all_luns().map(|it| it.lu));
    }
    for key in diff.luns.keys() {
        let live = |map: &LusMap| map.luns.get(key).filter(|it| it.gone.is_none()).map(|it| it.lu);
        lus.extend(live(before).filter(|lu| live(after) != Some(*lu)));
    }
    let released = diff.lus.changed.iter().filter(|(_, old, new)| new.released && !old.released);
    lus.extend(released.map(|(id, ..)| id));
    lus.extend(diff.lus.keys().filter(|id| after.lu(id).is_none()));
    (is_narrowed || !lus.is_empty()).then_some(lus)
}

/// The part of [`revoked_lus`] that stays mapped and served: a host, group or target is removed, or a rule denies more.
pub fn narrowed_lus(before: &LusMap, after: &LusMap, diff: &MapDiff) -> Option<BTreeSet<LuId>> {
    let maps = [before, after];
    let targets =
        diff.targets.keys().filter(|it| narrows(maps.map(|map| map.target(it).map(Rules::of_target))));
    let groups = diff
        .groups
        .changed
        .iter()
        .filter(|(_, old, new)| narrows([old, new].map(|it| Some(Rules::of_group(it)))));
    let hosts = diff
        .hosts
        .keys()
        .filter(|it| narrows(maps.map(|map| Rules::of_host(map, &it.target, &it.initiator))));
    let mut sessions: BTreeSet<Audience<'_>> = hosts.map(|it| (&it.target, Some(&it.initiator))).collect();
    sessions.extend(targets.chain(groups.map(|(key, ..)| &key.target)).map(|target| (target, None)));

    let mut lus = BTreeSet::new();
    for target in BTreeSet::from_iter(sessions.iter().map(|(target, _)| *target)) {
        let is_seen = |it: &&LunMapping| {
            it.host.is_none()
                || [None, it.host.as_ref()].iter().any(|host| sessions.contains(&(target, *host)))
        };
        lus.extend(before.luns(target).filter(is_seen).map(|it| it.lu));
    }
    for key in diff.luns.keys() {
        let Some(lu) = before.luns.get(key).map(|it| it.lu) else { continue };
        let mappings = maps.map(|map| map.luns.get(key).filter(|it| it.gone.is_none() && it.lu == lu));
        let rules = mappings.map(|it| it.map(|it| Rules::of_mapping(it)));
        lus.extend((rules[1].is_some() && narrows(rules)).then_some(lu));
    }
    let disks = diff
        .lus
        .changed
        .iter()
        .filter(|(_, old, new)| narrows([old, new].map(|it| Some(Rules::of_disk(it)))));
    lus.extend(disks.map(|(id, ..)| id));
    (!lus.is_empty() || !sessions.is_empty()).then_some(lus)
}

/// Whether an entry goes away, or rejects a request that it has passed.
fn narrows([old, new]: [Option<Rules>; 2]) -> bool {
    old.is_some_and(|old| new.is_none_or(|new| new.missing_in(&old).any(|it| it.denies())))
}

/// The access to one LUN that a host loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskLoss {
    /// The host no longer has the disk under that number.
    All,
    /// The LUN becomes read-only.
    Writes,
}

impl<'a> Access<'a> {
    /// The mappings through which `host` has less access in `after`. The host `None` stands for an unlisted one.
    pub fn lost_disks(
        &self,
        after: &Access<'_>,
        target: &Iqn,
        host: Option<&Iqn>,
    ) -> Vec<(&'a LunMapping, DiskLoss)> {
        let audience = (target, host);
        let (was_admitted, is_admitted) = (self.admits(audience), after.admits(audience));
        let writes =
            |map: &LusMap, it: &LunMapping| !it.read_only && map.lu(&it.lu).is_some_and(|lu| !lu.read_only);
        let loss = |old: &'a LunMapping| match after.mapping(audience, old.lu) {
            Some(new) if is_admitted && new.lun == old.lun => {
                (writes(self.map, old) && !writes(after.map, new)).then_some((old, DiskLoss::Writes))
            }
            _ => Some((old, DiskLoss::All)),
        };
        self.view(audience).filter(|_| was_admitted).filter_map(loss).collect()
    }
}
