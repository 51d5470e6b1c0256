//! LUNs: `lus lun map|unmap`.
//!
//! A host sees both the target-wide LUNs and the LUNs mapped only to it. A per-host mapping therefore must not reuse
//! the number or the LU of a target-wide mapping.

use std::collections::BTreeSet;

use super::known::replace;
use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::logins::Logins;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::lun_quarantine::lowest_free;
use crate::model::lun_quarantine::LunQuarantine;
use crate::model::{BASE_WRITER, GroupLun, HostGroup, Lu, LunMapping, READ_ONLY_WRITER};
use crate::value::id::{Iqn, LuId, LuName, Lun};

/// Maximum number of LUN mappings across all targets.
pub const LUNS_MAX: usize = 262_144;

/// Arguments of `lus lun map`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapLun {
    /// The target.
    pub target: Iqn,
    /// The logical unit.
    pub lu: LuName,
    /// The LUN, or `None` to choose one automatically.
    pub lun: Option<Lun>,
    /// The host to map the LU to, or `None` for all hosts that may log in.
    pub host: Option<Iqn>,
    /// The administrator confirms that the hosts have deleted the disk that previously had this LUN, so the number may
    /// be reused at once.
    pub deleted: bool,
    /// Map the LU read-only.
    pub read_only: bool,
}

/// Checks that the target and the host exist, and looks up the LU.
fn find<'a>(map: &'a LusMap, target: &Iqn, host: Option<&Iqn>, lu: &LuName) -> Result<&'a Lu, Refusal> {
    if map.target(target).is_none() {
        return Err(Refusal::NoSuchTarget(target.clone()));
    }
    if let Some(initiator) = host
        && map.host(target, initiator).is_none()
    {
        return Err(Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() });
    }
    map.lu_named(lu).ok_or_else(|| Refusal::NoSuchLu(lu.clone()))
}

/// Maps an LU to a LUN of a target. `logins` determines which unmapped numbers hosts may still have cached, and so
/// cannot be reused yet.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`], [`Refusal::NoSuchLu`], [`Refusal::AlreadyMapped`] if the LU is
/// mapped under another number or to other hosts, [`Refusal::AccessDiffers`], [`Refusal::LunTaken`],
/// [`Refusal::LunQuarantined`], [`Refusal::NoFreeLun`], [`Refusal::TooMany`].
pub fn map(map: &LusMap, origin: &Origin, request: &MapLun, logins: &Logins) -> Result<Change, Refusal> {
    let lu = find(map, &request.target, request.host.as_ref(), &request.lu)?;
    let seen = || map.luns(&request.target).filter(|mapping| mapping.overlaps(request.host.as_ref()));
    if let Some(mapping) = seen().find(|mapping| mapping.lu == lu.id) {
        if mapping.host == request.host && request.lun.is_none_or(|lun| lun == mapping.lun) {
            if mapping.read_only != request.read_only {
                let (lu, target, lun) = (request.lu.clone(), request.target.clone(), mapping.lun);
                return Err(Refusal::AccessDiffers { lu, target, lun, read_only: mapping.read_only });
            }
            let whom = for_host(request.host.as_ref());
            let message =
                format!("logical unit '{}' already mapped as LUN {}{whom}", request.lu, mapping.lun);
            return Ok(Change::Already { message });
        }
        return Err(Refusal::AlreadyMapped {
            lu: request.lu.clone(),
            target: request.target.clone(),
            lun: mapping.lun,
            host: mapping.host.clone(),
            group: mapping.group.clone(),
        });
    }
    // A host group without members has no per-host mappings, so check the groups' own LUN lists for conflicts too.
    let groups: Vec<&HostGroup> = match &request.host {
        Some(_) => Vec::new(),
        None => map.groups(&request.target).collect(),
    };
    if let Some((group, has)) = group_luns(&groups).find(|(_, group_lun)| group_lun.lu == lu.id) {
        let (lu, target, group) = (request.lu.clone(), request.target.clone(), Some(group.name.clone()));
        return Err(Refusal::AlreadyMapped { lu, target, lun: has.lun, host: None, group });
    }
    let wanted =
        LunRequest { target: &request.target, lu: lu.id, lun: request.lun, deleted: request.deleted };
    let lun = choose(map, wanted, |mapping| mapping.overlaps(request.host.as_ref()), &groups, logins)?;
    if map.luns.len() >= LUNS_MAX {
        return Err(Refusal::TooMany { what: "LUNs", limit: LUNS_MAX });
    }
    let mut draft = Draft::new(map, origin);
    let mapping = LunMapping {
        min_writer: if request.read_only { READ_ONLY_WRITER } else { BASE_WRITER },
        target: request.target.clone(),
        lun,
        host: request.host.clone(),
        lu: lu.id,
        created: origin.when,
        read_only: request.read_only,
        group: None,
        gone: None,
        scanned: None,
    };
    replace(&mut draft, map, &mapping);
    let host = request.host.as_ref().map(|host| format!(" --host {host}")).unwrap_or_default();
    let (option, word) = if request.read_only { (" --read-only", ", read-only") } else { ("", "") };
    let whom = for_host(request.host.as_ref());
    draft.finish(
        format!("lun map {} {} --lun {lun}{host}{option}", request.target, request.lu),
        format!(
            "logical unit '{}' mapped as LUN {lun} of target '{}'{word}{whom}",
            request.lu, request.target
        ),
    )
}

/// The LUN under which all of `hosts` can share `lu`: the one that any of them has for it, or else one that is free for all.
pub fn common_lun(map: &LusMap, target: &Iqn, lu: &LuName, hosts: &[Iqn], logins: &Logins) -> Option<Lun> {
    let lu = map.lu_named(lu).filter(|_| !hosts.is_empty())?.id;
    let meets = |mapping: &LunMapping| hosts.iter().any(|host| mapping.overlaps(Some(host)));
    let present = map.luns(target).find(|mapping| mapping.lu == lu && meets(mapping));
    let any = LunRequest { target, lu, lun: None, deleted: false };
    present.map(|mapping| mapping.lun).or_else(|| choose(map, any, meets, &[], logins).ok())
}

/// The end of a message about the mapping of one host.
fn for_host(host: Option<&Iqn>) -> String {
    host.map(|host| format!(" for host '{host}'")).unwrap_or_default()
}

/// A request for a LUN number.
#[derive(Clone, Copy)]
pub(super) struct LunRequest<'a> {
    pub(super) target: &'a Iqn,
    pub(super) lu: LuId,
    /// The requested number, or `None` for any.
    pub(super) lun: Option<Lun>,
    /// The hosts have deleted the disk that previously had this LUN number, so the number may be reused at once.
    pub(super) deleted: bool,
}

/// Iterates over the LUNs of `groups`, including groups without hosts.
fn group_luns<'a>(groups: &'a [&'a HostGroup]) -> impl Iterator<Item = (&'a HostGroup, &'a GroupLun)> {
    groups.iter().flat_map(|group| group.luns.iter().map(move |group_lun| (*group, group_lun)))
}

/// Validates the requested LUN number, or picks a free one. The number must not conflict with the existing mappings for
/// which `meets` returns true, or with the LUNs of the host groups in `groups`.
pub(super) fn choose(
    map: &LusMap,
    wanted: LunRequest<'_>,
    meets: impl Fn(&LunMapping) -> bool,
    groups: &[&HostGroup],
    logins: &Logins,
) -> Result<Lun, Refusal> {
    let LunRequest { target, lu, lun, deleted } = wanted;
    // A namespace ID is the same for all hosts: an LU keeps the one that it has, and a new one must be free for all.
    let namespace_id =
        target.is_nqn().then(|| map.numbered_lus(target).find(|(_, it)| it.id == lu)).flatten();
    let lun = lun.or(namespace_id.map(|(lun, _)| lun));
    let is_new_namespace = target.is_nqn() && namespace_id.is_none();
    let meets = |mapping: &LunMapping| is_new_namespace || meets(mapping);
    let groups: &[&HostGroup] =
        if is_new_namespace { &map.groups(target).collect::<Vec<_>>() } else { groups };
    let seen = || map.luns(target).filter(|mapping| meets(mapping));
    let known: Vec<(&LunMapping, LunQuarantine)> = map
        .quarantined_luns(target)
        .filter(|mapping| meets(mapping))
        .map(|mapping| (mapping, map.quarantine_status(mapping, logins)))
        .filter(|(mapping, known)| mapping.is_held() || *known != LunQuarantine::Free)
        .collect();
    let Some(lun) = lun else {
        let of_groups = group_luns(groups).map(|(_, group_lun)| group_lun.lun);
        let used: BTreeSet<Lun> = seen().map(|mapping| mapping.lun).chain(of_groups).collect();
        let free = || {
            let known = known.iter().map(|(mapping, _)| mapping.lun);
            let taken: BTreeSet<Lun> = known.chain(used.iter().copied()).collect();
            lowest_free(target, taken.into_iter())
        };
        let lun = previous_lun(lu, &known, &used).or_else(free);
        return lun.ok_or_else(|| Refusal::NoFreeLun(target.clone()));
    };
    if let Some(taken) = seen().find(|mapping| mapping.lun == lun && mapping.lu != lu) {
        return Err(lun_taken(map, taken));
    }
    for (group, group_lun) in
        group_luns(groups).filter(|(_, group_lun)| group_lun.lun == lun && group_lun.lu != lu)
    {
        // An older version of LUS may have removed the LU without updating the group.
        let Some(holder) = map.lu(&group_lun.lu) else { continue };
        let (target, holder, group) = (target.clone(), holder.name(), Some(group.name.clone()));
        return Err(Refusal::LunTaken { target, lun, holder, host: None, group });
    }
    let other = known
        .iter()
        .find(|(mapping, known)| mapping.lun == lun && mapping.lu != lu && *known != LunQuarantine::Free);
    match other.filter(|_| !deleted) {
        Some((mapping, known)) => Err(lun_known(mapping, known)),
        None => Ok(lun),
    }
}

/// Returns a LUN number that `lu` had before and that is still reserved (quarantined) for it alone. If there are
/// several, returns the most recently unmapped one. Hosts may know another disk under a held number.
fn previous_lun(lu: LuId, known: &[(&LunMapping, LunQuarantine)], used: &BTreeSet<Lun>) -> Option<Lun> {
    let own = known.iter().map(|(mapping, _)| mapping).filter(|mapping| mapping.lu == lu);
    let others = |lun: Lun| {
        known.iter().any(|(mapping, _)| mapping.lun == lun && (mapping.lu != lu || mapping.is_held()))
    };
    own.filter(|mapping| !used.contains(&mapping.lun) && !others(mapping.lun))
        .max_by_key(|mapping| mapping.gone.as_ref().map(|gone| gone.since))
        .map(|mapping| mapping.lun)
}

pub(super) fn lun_known(mapping: &LunMapping, known: &LunQuarantine) -> Refusal {
    Refusal::LunQuarantined {
        target: mapping.target.clone(),
        lun: mapping.lun,
        was: mapping.gone.as_ref().map(|gone| gone.was.clone()).unwrap_or_default(),
        known: known.clone(),
    }
}

pub(super) fn lun_taken(map: &LusMap, mapping: &LunMapping) -> Refusal {
    match map.lu(&mapping.lu) {
        Some(holder) => Refusal::LunTaken {
            target: mapping.target.clone(),
            lun: mapping.lun,
            holder: holder.name(),
            host: mapping.host.clone(),
            group: mapping.group.clone(),
        },
        None => Refusal::NoSuchLuId(mapping.lu),
    }
}

/// Arguments of `lus lun unmap`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnmapLun {
    /// The target.
    pub target: Iqn,
    /// The logical unit.
    pub lu: LuName,
    /// The LUN that the mapping must have, or `None` for any.
    pub lun: Option<Lun>,
    /// The host whose individual mapping is removed, or `None` for the target-wide mapping.
    pub host: Option<Iqn>,
}

/// Unmaps an LU from a target. The number is quarantined: no other LU gets it while hosts may have it cached.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`], [`Refusal::NoSuchLu`], [`Refusal::NotMapped`], and
/// [`Refusal::MappingDiffers`] if the hosts have the LU through another mapping.
pub fn unmap(map: &LusMap, origin: &Origin, request: &UnmapLun) -> Result<Change, Refusal> {
    let lu = find(map, &request.target, request.host.as_ref(), &request.lu)?;
    let of_unit = || map.luns(&request.target).filter(|mapping| mapping.lu == lu.id);
    let is_own = |m: &&LunMapping| m.host == request.host && m.group.is_none();
    let wanted = of_unit().find(|m| is_own(m) && request.lun.is_none_or(|lun| lun == m.lun));
    let Some(mapping) = wanted else {
        // The mappings of other hosts do not concern a request for one host.
        let seen = || of_unit().find(|m| m.overlaps(request.host.as_ref()));
        return Err(match of_unit().find(|m| m.host == request.host).or_else(seen) {
            Some(other) => Refusal::MappingDiffers {
                lu: request.lu.clone(),
                target: request.target.clone(),
                lun: other.lun,
                host: other.host.clone(),
                group: other.group.clone(),
            },
            None => Refusal::NotMapped {
                lu: request.lu.clone(),
                target: request.target.clone(),
                host: request.host.clone(),
            },
        });
    };
    let mut draft = Draft::new(map, origin);
    draft.remove(Key::Lun(mapping.key()));
    let host = request.host.as_ref().map(|host| format!(" --host {host}")).unwrap_or_default();
    draft.finish(
        format!("lun unmap {} {} --lun {}{host}", request.target, request.lu, mapping.lun),
        format!(
            "logical unit '{}' unmapped from LUN {} of target '{}'{}",
            request.lu,
            mapping.lun,
            request.target,
            for_host(request.host.as_ref())
        ),
    )
}
