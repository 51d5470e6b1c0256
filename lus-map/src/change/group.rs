//! Host groups, whose members share a set of LUNs: `lus host group add|rm`, `lus lun map|unmap --group`.
//!
//! Each member gets its own LUN mapping for each of the group's LUNs. A host's mappings therefore fully describe what
//! it sees, and the per-host rules apply unchanged: when a host leaves a group, its LUN numbers stay quarantined until
//! it has logged out.
//!
//! A host belongs to at most one group, and a group's LUN must not conflict with any other LUN that a member sees.
//! Otherwise it would be ambiguous which one applies.

use std::collections::{BTreeSet, HashMap};

use super::known::replace;
use super::lun::{LunRequest, choose, lun_known, lun_taken};
use super::{Change, Draft, Refusal};
use crate::increment::{CHANGES_MAX, Origin};
use crate::logins::Logins;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::model::lun_quarantine::LunQuarantine;
use crate::model::{
    BASE_WRITER, GROUP_WRITER, GroupLun, Host, HostGroup, LunMapping, READ_ONLY_WRITER, Target,
};
use crate::value::id::{GroupName, Iqn, LuId, LuName, Lun};
use crate::value::network::Network;

/// Maximum number of host groups across all targets.
pub const GROUPS_MAX: usize = 4096;
/// Maximum number of LUNs per host group. When a host joins, all its new mappings must fit into one map change,
/// together with the entries for the host and the group.
pub const GROUP_LUNS_MAX: usize = CHANGES_MAX - 8;

/// Inputs for deciding whether an unmapped LUN number can be reused, or must stay reserved (quarantined) because hosts
/// may have it cached.
#[derive(Debug, Clone, Copy)]
pub struct QuarantineContext<'a> {
    /// The hosts' logins, which determine which hosts may still have a LUN number cached.
    pub logins: &'a Logins,
    /// The administrator confirms that the hosts have deleted the old disks, so their LUN numbers may be reused at
    /// once.
    pub deleted: bool,
}

/// Arguments of `lus lun map --group`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapGroupLun {
    /// The target.
    pub target: Iqn,
    /// The group.
    pub group: GroupName,
    /// The logical unit.
    pub lu: LuName,
    /// The LUN to use. `None` picks the number under which members already see the LU, or else the lowest free number.
    pub lun: Option<Lun>,
    /// Map the LU read-only.
    pub read_only: bool,
}

fn find<'a>(map: &'a LusMap, target: &Iqn, name: &GroupName) -> Result<&'a HostGroup, Refusal> {
    map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    let no_such = || Refusal::NoSuchGroup { target: target.clone(), group: name.clone() };
    map.group(target, name).ok_or_else(no_such)
}

fn hosts_of<'a>(map: &'a LusMap, target: &Iqn, hosts: &[Iqn]) -> Result<Vec<&'a Host>, Refusal> {
    let hosts: BTreeSet<&Iqn> = hosts.iter().collect();
    let one = |initiator: &Iqn| {
        let no_such = || Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() };
        map.host(target, initiator).ok_or_else(no_such)
    };
    hosts.into_iter().map(one).collect()
}

/// Index, by host, of a target's mapped LUNs and of its unmapped LUNs whose numbers are still reserved.
struct LunIndex<'a> {
    map: &'a LusMap,
    /// All entries by host and number. The host `None` stands for all hosts.
    by_number: HashMap<(Option<&'a Iqn>, Lun), &'a LunMapping>,
    /// The mapped LUNs by host and LU.
    by_lu: HashMap<(Option<&'a Iqn>, LuId), &'a LunMapping>,
    knowledge: QuarantineContext<'a>,
}

impl<'a> LunIndex<'a> {
    fn new(map: &'a LusMap, target: &Iqn, quarantine: QuarantineContext<'a>) -> Self {
        let by_number = map.lun_entries(target).map(|it| ((it.host.as_ref(), it.lun), it)).collect();
        let by_lu = map.luns(target).map(|it| ((it.host.as_ref(), it.lu), it)).collect();
        Self { map, by_number, by_lu, knowledge: quarantine }
    }

    /// Maps one of the group's LUNs to `host`. If the host already has an identical mapping, that mapping becomes the
    /// group's.
    fn map_to_host(
        &self,
        draft: &mut Draft<'_>,
        group: &HostGroup,
        host: &Iqn,
        group_lun: GroupLun,
    ) -> Result<(), Refusal> {
        let scopes = [None, Some(host)];
        let numbered =
            || scopes.iter().filter_map(|scope| self.by_number.get(&(*scope, group_lun.lun))).copied();
        let refused = |why: Refusal| Refusal::GroupLunConflict {
            initiator: host.clone(),
            group: group.name.clone(),
            lun: group_lun.lun,
            why: Box::new(why),
        };
        let unit = self.map.lu(&group_lun.lu).ok_or(Refusal::NoSuchLuId(group_lun.lu))?;
        let (min_writer, name) = (GROUP_WRITER, Some(group.name.clone()));
        if let Some(&has) = scopes.iter().find_map(|scope| self.by_lu.get(&(*scope, group_lun.lu))) {
            let (lu, target, lun) = (unit.name(), group.target.clone(), has.lun);
            if has.host.is_none() || has.lun != group_lun.lun {
                let (host, group) = (has.host.clone(), has.group.clone());
                return Err(refused(Refusal::AlreadyMapped { lu, target, lun, host, group }));
            }
            if has.read_only != group_lun.read_only {
                let read_only = has.read_only;
                return Err(refused(Refusal::AccessDiffers { lu, target, lun, read_only }));
            }
            draft.put(&LunMapping { min_writer, group: name, ..has.clone() });
            return Ok(());
        }
        if let Some(taken) = numbered().find(|mapping| mapping.gone.is_none()) {
            return Err(refused(lun_taken(self.map, taken)));
        }
        let mut others = numbered().filter(|mapping| mapping.lu != group_lun.lu && !self.knowledge.deleted);
        if let Some((mapping, known)) = others.find_map(|mapping| {
            let known = self.map.quarantine_status_for(mapping, self.knowledge.logins, host);
            (known != LunQuarantine::Free).then_some((mapping, known))
        }) {
            return Err(refused(lun_known(mapping, &known)));
        }
        let mapping = LunMapping {
            min_writer,
            target: group.target.clone(),
            lun: group_lun.lun,
            host: Some(host.clone()),
            lu: group_lun.lu,
            created: draft.when(),
            read_only: group_lun.read_only,
            group: name,
            gone: None,
            scanned: None,
        };
        replace(draft, self.map, &mapping);
        Ok(())
    }
}

/// Adds hosts to a group, creating the group if necessary, and maps the group's LUNs to them.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`]; [`Refusal::OtherGroup`] if a host is in another group;
/// [`Refusal::GroupLunConflict`] if one of the group's LUNs conflicts with a mapped or quarantined LUN of a host;
/// [`Refusal::TooMany`].
pub fn add(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    name: &GroupName,
    hosts: &[Iqn],
    quarantine: QuarantineContext<'_>,
) -> Result<Change, Refusal> {
    let found = map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    let mut joining = hosts_of(map, target, hosts)?;
    let mut draft = Draft::new(map, origin);
    let group = match map.group(target, name) {
        Some(group) => group.clone(),
        None if map.groups.len() >= GROUPS_MAX => {
            return Err(Refusal::TooMany { what: "host groups", limit: GROUPS_MAX });
        }
        None => {
            let (min_writer, created) = (GROUP_WRITER, origin.when);
            let group = HostGroup {
                min_writer,
                target: target.clone(),
                name: name.clone(),
                created,
                luns: vec![],
                portals: vec![],
            };
            draft.put(&group);
            draft.put(&Target { min_writer: found.min_writer.max(GROUP_WRITER), ..found.clone() });
            group
        }
    };
    joining.retain(|host| host.group.as_ref() != Some(name));
    let numbers = LunIndex::new(map, target, quarantine);
    for host in &joining {
        if let Some(other) = &host.group {
            let (target, initiator) = (target.clone(), host.initiator.clone());
            return Err(Refusal::OtherGroup { target, initiator, group: other.clone() });
        }
        let mut joined = Host { group: Some(name.clone()), portals_of_group: false, ..(*host).clone() };
        if host.portals_of_group {
            joined.portals.clear();
        }
        joined.update_min_writer();
        draft.put(&joined);
        // Skip LUs that no longer exist. An older version of LUS can remove an LU that an empty group still lists.
        for group_lun in group.luns.iter().filter(|group_lun| map.lu(&group_lun.lu).is_some()) {
            numbers.map_to_host(&mut draft, &group, &host.initiator, *group_lun)?;
        }
    }
    let names = names(joining.iter().map(|host| &host.initiator));
    let message = match (draft.len(), joining.is_empty()) {
        (0, _) => format!("host group '{name}' of target '{target}' is already up to date"),
        (_, true) => format!("host group '{name}' created in target '{target}'"),
        (_, false) => format!("added to host group '{name}' of target '{target}': {names}"),
    };
    draft.finish(format!("host group add {target} {name} {names}").trim_end().to_owned(), message)
}

/// Whether a host that leaves a group keeps the group's LUNs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LunsOnLeave {
    /// The LUNs are unmapped, and their numbers stay reserved (quarantined) until the host has logged out.
    Unmap,
    /// The host keeps the LUNs as individual mappings.
    Keep,
}

/// Removes hosts from a group. A host without a portal restriction of its own inherits the group's, so that leaving
/// never widens its access.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchGroup`], [`Refusal::NoSuchHost`], [`Refusal::TooMany`].
pub fn leave(
    map: &LusMap,
    origin: &Origin,
    (target, name): (&Iqn, &GroupName),
    hosts: &[Iqn],
    luns: LunsOnLeave,
) -> Result<Change, Refusal> {
    find(map, target, name)?;
    let mut leaving = hosts_of(map, target, hosts)?;
    leaving.retain(|host| host.group.as_ref() == Some(name));
    let mut draft = Draft::new(map, origin);
    let bound = remove_members(&mut draft, map, &leaving, luns);
    let names = names(leaving.iter().map(|host| &host.initiator));
    let message = match leaving.is_empty() {
        true => format!("host group '{name}' of target '{target}' has no such host"),
        false => format!("removed from host group '{name}' of target '{target}': {names}{bound}"),
    };
    draft.finish(format!("host group rm {target} {name} {names}"), message)
}

/// Removes `hosts` from their group. Returns a suffix for the user's message, listing the hosts that remain restricted
/// to the group's portals.
fn remove_members(draft: &mut Draft<'_>, map: &LusMap, hosts: &[&Host], luns: LunsOnLeave) -> String {
    let Some(first) = hosts.first() else { return String::new() };
    let mut bound = Vec::new();
    for host in hosts {
        let portals = map.portals_of(host);
        let portals_of_group = host.portals.is_empty() && !portals.is_empty();
        if portals_of_group {
            bound.push((&host.initiator, portals));
        }
        let mut left = Host { group: None, portals: portals.to_vec(), portals_of_group, ..(*host).clone() };
        left.update_min_writer();
        draft.put(&left);
    }
    let leaving: BTreeSet<&Iqn> = hosts.iter().map(|host| &host.initiator).collect();
    let theirs = map.luns(&first.target).filter(|mapping| {
        mapping.group.is_some() && mapping.host.as_ref().is_some_and(|host| leaving.contains(host))
    });
    theirs.for_each(|mapping| match luns {
        LunsOnLeave::Unmap => draft.remove(Key::Lun(mapping.key())),
        LunsOnLeave::Keep => {
            let min_writer = if mapping.read_only { READ_ONLY_WRITER } else { BASE_WRITER };
            draft.put(&LunMapping { min_writer, group: None, ..mapping.clone() });
        }
    });
    let Some((_, portals)) = bound.first() else { return String::new() };
    let portals = portals.iter().map(Network::to_string).collect::<Vec<_>>().join(", ");
    let hosts = names(bound.iter().map(|(host, _)| *host));
    format!(
        "; still restricted to the portals in {portals} until they join a group or you run lus host portals --off: {hosts}"
    )
}

/// Returns the `min_writer` (lowest map format version that may modify the entry) for a map entry that no longer uses
/// host groups. A higher value, set by a newer version of LUS, is kept.
fn lowered(min_writer: u32) -> u32 {
    if min_writer == GROUP_WRITER { BASE_WRITER } else { min_writer }
}

/// Maximum number of hosts that one map change can remove from a group, leaving room to remove the group itself.
pub fn leave_batch_size(map: &LusMap, (target, name): (&Iqn, &GroupName)) -> usize {
    let luns = map.group(target, name).map_or(0, |group| group.luns.len());
    // A map change holds a limited number of entries. Leave room for the group, its target and the map's metadata.
    (CHANGES_MAX - 4) / (luns + 1)
}

/// Removes a group. `force` is required if the group still has hosts or LUNs. Its hosts are treated as in [`leave`].
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchGroup`]; without `force`, [`Refusal::GroupInUse`]; [`Refusal::TooMany`].
pub fn remove(
    map: &LusMap,
    origin: &Origin,
    (target, name): (&Iqn, &GroupName),
    luns: LunsOnLeave,
    force: bool,
) -> Result<Change, Refusal> {
    let group = find(map, target, name)?;
    let hosts: Vec<&Host> = map.members(target, name).collect();
    if !force && hosts.len() + group.luns.len() > 0 {
        let (target, group, luns) = (target.clone(), name.clone(), group.luns.len());
        return Err(Refusal::GroupInUse { target, group, hosts: hosts.len(), luns });
    }
    let mut draft = Draft::new(map, origin);
    let bound = remove_members(&mut draft, map, &hosts, luns);
    draft.remove(Key::Group(group.key()));
    if let Some(found) = map.target(target).filter(|_| map.groups(target).count() == 1) {
        draft.put(&Target { min_writer: lowered(found.min_writer), ..found.clone() });
    }
    draft.finish(
        format!("host group rm {target} {name}"),
        format!("host group '{name}' removed from target '{target}'{bound}"),
    )
}

/// Maps an LU to all current and future members of a group.
///
/// # Errors
/// As for [`lun::map`](super::lun::map); [`Refusal::NoSuchGroup`], [`Refusal::GroupLunConflict`].
pub fn map_lun(
    map: &LusMap,
    origin: &Origin,
    request: &MapGroupLun,
    quarantine: QuarantineContext<'_>,
) -> Result<Change, Refusal> {
    let group = find(map, &request.target, &request.group)?;
    let lu = map.lu_named(&request.lu).ok_or_else(|| Refusal::NoSuchLu(request.lu.clone()))?;
    if let Some(has) = group.luns.iter().find(|group_lun| group_lun.lu == lu.id) {
        let (lu, target, lun, read_only) =
            (request.lu.clone(), request.target.clone(), has.lun, has.read_only);
        return match request.lun.is_none_or(|lun| lun == has.lun) {
            true if read_only == request.read_only => {
                let message =
                    format!("host group '{}' already has logical unit '{lu}' as LUN {lun}", request.group);
                Ok(Change::Already { message })
            }
            true => Err(Refusal::AccessDiffers { lu, target, lun, read_only }),
            false => {
                let group = Some(request.group.clone());
                Err(Refusal::AlreadyMapped { lu, target, lun, host: None, group })
            }
        };
    }
    let hosts: BTreeSet<&Iqn> =
        map.members(&request.target, &request.group).map(|host| &host.initiator).collect();
    let meets = |mapping: &LunMapping| mapping.host.as_ref().is_none_or(|host| hosts.contains(host));
    // If members of the group already see the LU, default to the LUN number under which they see it.
    let has = map.luns(&request.target).find(|mapping| mapping.lu == lu.id && meets(mapping));
    let lun = request.lun.or(has.map(|mapping| mapping.lun));
    let wanted = LunRequest { target: &request.target, lu: lu.id, lun, deleted: quarantine.deleted };
    let lun = choose(map, wanted, meets, &[group], quarantine.logins)?;
    let group_lun = GroupLun { lun, lu: lu.id, read_only: request.read_only };
    // Drop any stale entry for this LUN: an older version of LUS may have removed its LU without updating the group.
    let mut luns: Vec<GroupLun> = group.luns.iter().filter(|other| other.lun != lun).copied().collect();
    if luns.len() >= GROUP_LUNS_MAX {
        return Err(Refusal::TooMany { what: "LUNs of a host group", limit: GROUP_LUNS_MAX });
    }
    if map.luns.len().saturating_add(hosts.len()) > super::lun::LUNS_MAX {
        return Err(Refusal::TooMany { what: "LUNs", limit: super::lun::LUNS_MAX });
    }
    luns.insert(luns.partition_point(|other| other.lun < lun), group_lun);
    let mut draft = Draft::new(map, origin);
    draft.put(&HostGroup { luns, ..group.clone() });
    let numbers = LunIndex::new(map, &request.target, quarantine);
    for host in hosts {
        numbers.map_to_host(&mut draft, group, host, group_lun)?;
    }
    let (option, word) = if request.read_only { (" --read-only", ", read-only") } else { ("", "") };
    let MapGroupLun { target, group, lu, .. } = request;
    draft.finish(
        format!("lun map {target} {lu} --lun {lun} --group {group}{option}"),
        format!(
            "logical unit '{lu}' mapped as LUN {lun} of target '{target}' for host group '{group}'{word}"
        ),
    )
}

/// Unmaps an LU from all members of a group.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchGroup`], [`Refusal::NoSuchLu`]; [`Refusal::NotInGroup`] if the LU is not
/// mapped to the group; [`Refusal::MappingDiffers`] if a member has it through another mapping or under another LUN.
pub fn unmap_lun(
    map: &LusMap,
    origin: &Origin,
    (target, name): (&Iqn, &GroupName),
    lu: &LuName,
    lun: Option<Lun>,
) -> Result<Change, Refusal> {
    let group = find(map, target, name)?;
    let id = map.lu_named(lu).ok_or_else(|| Refusal::NoSuchLu(lu.clone()))?.id;
    let has =
        group.luns.iter().find(|group_lun| group_lun.lu == id && lun.is_none_or(|lun| lun == group_lun.lun));
    let Some(has) = has else {
        let is_member =
            |host: &Iqn| map.host(target, host).is_some_and(|host| host.group.as_ref() == Some(name));
        let other =
            map.luns(target).find(|mapping| mapping.lu == id && mapping.host.as_ref().is_none_or(is_member));
        let (lu, target) = (lu.clone(), target.clone());
        return Err(match other {
            Some(other) => Refusal::MappingDiffers {
                lu,
                target,
                lun: other.lun,
                host: other.host.clone(),
                group: other.group.clone(),
            },
            None => Refusal::NotInGroup { lu, target, group: name.clone(), lun },
        });
    };
    let mut draft = Draft::new(map, origin);
    let luns = group.luns.iter().filter(|group_lun| group_lun.lu != id).copied().collect();
    draft.put(&HostGroup { luns, ..group.clone() });
    let theirs = map.luns(target).filter(|mapping| mapping.lu == id && mapping.group.as_ref() == Some(name));
    theirs.for_each(|mapping| draft.remove(Key::Lun(mapping.key())));
    let lun = has.lun;
    draft.finish(
        format!("lun unmap {target} {lu} --lun {lun} --group {name}"),
        format!("logical unit '{lu}' unmapped from LUN {lun} of target '{target}' for host group '{name}'"),
    )
}

/// Joins host names with spaces, for use in a message or a command line.
fn names<'a>(hosts: impl Iterator<Item = &'a Iqn>) -> String {
    hosts.map(Iqn::as_str).collect::<Vec<_>>().join(" ")
}
