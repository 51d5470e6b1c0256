//! Gives returning hosts and disks their restrictions back.
//!
//! Invariant: no host loses access that it had before the change, and no host gets the restriction of another.
//! Limits only delay I/O, so a host gets them back even where they also cover its other disks.

use std::collections::{BTreeMap, BTreeSet};

use super::rules::{common, stricter};
use super::{Access, Ended, Entry, Restriction};
use crate::change::{Change, Draft, Refusal, together};
use crate::increment::{Increment, Origin};
use crate::limits::Limits;
use crate::map::LusMap;
use crate::model::{ALLOWED_MAX, Host, LunMapping, NETWORKS_MAX, READ_ONLY_WRITER};
use crate::secrets::Subject;
use crate::value::id::{Iqn, LuId};
use crate::value::network::Network;

/// A change with the restrictions that could be reinstated. Compare again to find the others.
#[derive(Debug)]
pub struct Reinstatement {
    /// Replaces the original change.
    pub change: Change,
    /// The subjects that must have a key before the change is committed.
    pub keys: BTreeSet<Subject>,
}

/// Extends `increment`, which turns `before` into `after` and has `ended` these restrictions.
///
/// # Errors
/// The map rejects a restriction, for example because a daemon is too old for it.
pub fn reinstate(
    (before, after): (&Access<'_>, &Access<'_>),
    increment: &Increment,
    ended: &[Ended],
) -> Result<Reinstatement, Refusal> {
    let places = Vec::from_iter(ended.iter().filter_map(|end| Some((place(before, end)?, &end.restriction))));
    let keys = ended.iter().filter_map(|end| returning_key(before, end));
    let read_only = BTreeSet::from_iter(
        places.iter().filter_map(|(place, _)| Some((place.target()?, place.host(), place.disk()?.id))),
    );
    let steps = [None].into_iter().chain(places.iter().map(Some)).map(|step| {
        let read_only = &read_only;
        move |map: &LusMap, origin: &Origin| {
            let Some((place, restriction)) = step else {
                return Ok(Change::Make { increment: increment.clone(), message: String::new() });
            };
            let mut draft = Draft::new(map, origin);
            match place {
                Entry::Mapping(target, host, disk) => after
                    .mapping((target, host.as_ref()), disk.id)
                    .and_then(|it| protect(&mut draft, map, it, read_only)),
                _ => restrict(&mut draft, map, place, restriction),
            };
            draft.finish(String::new(), String::new())
        }
    });
    Ok(Reinstatement {
        change: together(before.map, &increment.origin, &increment.why, "", steps)?,
        keys: keys.collect(),
    })
}

/// The subject that needs a key again, if `ended` is a need for a key that can return.
pub fn returning_key(before: &Access<'_>, ended: &Ended) -> Option<Subject> {
    match (ended.restriction == Restriction::Key).then(|| place(before, ended))?? {
        Entry::Target(target) => Some(Subject::Target(target)),
        Entry::Host(target, host) => Some(Subject::Host(target, host)),
        Entry::Mapping(..) | Entry::Disk(_) => None,
    }
}

/// Whether `ended` is a limit, or another setting that rejects no request, that [`with_limits`] can give back.
pub fn is_returning_limit(before: &Access<'_>, after: &Access<'_>, ended: &Ended) -> bool {
    !ended.restriction.denies() && place(before, ended).is_some_and(|entry| takes_limits(after.map, &entry))
}

/// Extends `change`, one of the steps of a file, by those of the returning `limits` whose host or disk exists after it.
///
/// # Errors
/// As [`reinstate`].
pub fn with_limits(map: &LusMap, change: Change, limits: &[Ended]) -> Result<Change, Refusal> {
    let (Change::Make { increment, message }, false) = (&change, limits.is_empty()) else {
        return Ok(change);
    };
    let mut wanted = BTreeMap::<&Entry, Limits>::new();
    for it in limits {
        if let Restriction::Limits(limits) = it.restriction {
            let all = wanted.entry(&it.successor).or_default();
            *all = stricter(*all, limits);
        }
    }
    let wanted =
        Vec::from_iter(wanted.into_iter().map(|(entry, limits)| (entry, Restriction::Limits(limits))));
    let by_name = limits.iter().filter(|it| it.restriction == Restriction::RegisterByName);
    let by_name = Vec::from_iter(by_name.map(|it| (&it.successor, Restriction::RegisterByName)));
    // A draft reads its entries from the map, so each kind needs its own step.
    let steps = [None, Some(&wanted), Some(&by_name)].into_iter().map(|step| {
        move |map: &LusMap, origin: &Origin| {
            let Some(wanted) = step else {
                return Ok(Change::Make { increment: increment.clone(), message: String::new() });
            };
            let mut draft = Draft::new(map, origin);
            for (entry, restriction) in wanted {
                restrict(&mut draft, map, entry, restriction);
            }
            draft.finish(String::new(), String::new())
        }
    });
    together(map, &increment.origin, &increment.why, message, steps)
}

/// Whether `entry` exists and can take returning limits. A disk that returns with its own keeps those.
fn takes_limits(map: &LusMap, entry: &Entry) -> bool {
    match entry {
        Entry::Host(target, host) => map.host(target, host).is_some(),
        Entry::Disk(disk) => map.lu(&disk.id).is_some_and(|it| it.limits.is_none()),
        Entry::Target(_) | Entry::Mapping(..) => false,
    }
}

/// The entry that can take the restriction, if there is one.
fn place(before: &Access<'_>, ended: &Ended) -> Option<Entry> {
    let Ended { entry, successor, restriction, is_return, .. } = ended;
    let takes_no_access = || match successor {
        Entry::Target(target) => before.is_unused(target),
        Entry::Host(target, host) => {
            !restriction.denies()
                || !before.map.admits(target, host)
                || before.view((target, Some(host))).next().is_none()
        }
        Entry::Mapping(target, None, _) => {
            entry.host().is_none() && (before.rules(successor).is_none() || before.is_unused(target))
        }
        Entry::Mapping(..) | Entry::Disk(_) => true,
    };
    (*is_return && takes_no_access()).then(|| successor.clone())
}

/// Returns `None` if `place` cannot express the restriction together with its own.
fn restrict(draft: &mut Draft<'_>, map: &LusMap, place: &Entry, restriction: &Restriction) -> Option<()> {
    let both =
        |own: &[Network], rule: &[Network], max| common(own, rule).filter(|it| (1..=max).contains(&it.len()));
    match (place, restriction) {
        (Entry::Target(target), Restriction::Sources(rule)) => {
            let mut target = map.target(target)?.clone();
            target.allow = both(&target.allow, rule, ALLOWED_MAX)?;
            draft.put(&target);
        }
        (Entry::Host(target, host), _) => {
            let mut host: Host = map.host(target, host)?.clone();
            match restriction {
                Restriction::Sources(rule) => host.allow = both(&host.allow, rule, ALLOWED_MAX)?,
                Restriction::Portals(rule) => {
                    (host.portals, host.portals_of_group) =
                        (both(map.portals_of(&host), rule, NETWORKS_MAX)?, false);
                }
                Restriction::Tls => host.tls = true,
                Restriction::RegisterByName => host.register_by_name = (!target.is_nqn()).then_some(true)?,
                Restriction::Limits(limits) => {
                    host.limits = Some(stricter(host.limits, *limits)).filter(|it| *it != host.limits)?
                }
                Restriction::Key | Restriction::HostList | Restriction::ReadOnly => return None,
            }
            host.update_min_writer();
            draft.put(&host);
        }
        (Entry::Disk(disk), Restriction::ReadOnly) => {
            draft.put(&map.lu(&disk.id)?.edited(|lu| lu.read_only = true))
        }
        (Entry::Disk(disk), Restriction::Limits(limits)) => {
            draft.put(&map.lu(&disk.id).filter(|lu| lu.limits.is_none())?.edited(|lu| lu.limits = *limits));
        }
        _ => return None,
    }
    Some(())
}

/// Makes `mapping` read-only. A group's LUN has one mode, so the mappings of all members must be `wanted`.
fn protect(
    draft: &mut Draft<'_>,
    map: &LusMap,
    mapping: &LunMapping,
    wanted: &BTreeSet<(&Iqn, Option<&Iqn>, LuId)>,
) -> Option<()> {
    let LunMapping { target, lu, .. } = mapping;
    if let Some(name) = &mapping.group {
        map.members(target, name)
            .all(|it| wanted.contains(&(target, Some(&it.initiator), *lu)))
            .then_some(())?;
        let mut group = map.group(target, name)?.clone();
        group.luns.iter_mut().find(|it| it.lu == *lu)?.read_only = true;
        draft.put(&group);
    }
    let min_writer = mapping.min_writer.max(READ_ONLY_WRITER);
    draft.put(&LunMapping { read_only: true, min_writer, ..mapping.clone() });
    Some(())
}
