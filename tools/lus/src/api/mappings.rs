//! Translates ceph-iscsi's two-step LUN mapping into changes of the LUS map.
//!
//! ceph-iscsi first assigns a LUN to a disk in a target, then grants the disk to hosts. In the LUS map, a LUN is mapped
//! either to all hosts or to one host. An LU that no host has yet is therefore mapped to a placeholder initiator (a
//! dummy host), which reserves the LUN. The daemons refuse logins under its name.
//!
//! ```text
//! add_to_target ─► reserved ─► map_to_host ─► mapped ─► unmap_from_host ─► reserved ─► remove_from_target ─► free
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lus_map::change::group::{self, LunsOnLeave, MapGroupLun, QuarantineContext};
use lus_map::change::lun::{MapLun, UnmapLun};
use lus_map::increment::CHANGES_MAX;
use lus_map::{
    Change, GroupName, Iqn, Logins, LuId, LuName, Lun, LunMapping, LusMap, Origin, PLACEHOLDER_IQN, Refusal,
    change,
};

/// A function that computes a change from the current LUS map. Several intents can be combined into one atomic change.
type Intent<'a> = Box<dyn Fn(&LusMap, &Origin) -> Result<Change, Refusal> + 'a>;

/// The IQN of the placeholder initiator, the dummy host that holds a target's reserved LUNs.
pub(super) fn placeholder() -> Iqn {
    PLACEHOLDER_IQN.parse().expect("the placeholder IQN is valid")
}

/// Whether `initiator` is the placeholder initiator, the dummy host that holds a target's reserved LUNs.
pub(super) fn is_placeholder(initiator: &Iqn) -> bool {
    initiator.as_str() == PLACEHOLDER_IQN
}

/// The LUs of a target, each with one LUN. ceph-iscsi clients expect one LUN per LU, but LUS can give each host a
/// different one. Picks the LUN that is reserved for the LU or mapped to all hosts, otherwise the lowest one.
pub(super) fn target_luns(map: &LusMap, target: &Iqn) -> BTreeMap<LuId, Lun> {
    let of_target = |mapping: &&LunMapping| mapping.host.as_ref().is_none_or(is_placeholder);
    let mut numbers: BTreeMap<LuId, Lun> =
        map.luns(target).filter(of_target).map(|mapping| (mapping.lu, mapping.lun)).collect();
    let of_hosts = map.luns(target).map(|mapping| (mapping.lu, mapping.lun));
    let of_groups = map.groups(target).flat_map(|group| &group.luns).map(|it| (it.lu, it.lun));
    for (lu, lun) in of_hosts.chain(of_groups.filter(|(lu, _)| map.lu(lu).is_some())) {
        numbers.entry(lu).or_insert(lun);
    }
    numbers
}

pub(super) fn target_lun(map: &LusMap, target: &Iqn, lu: LuId) -> Option<Lun> {
    target_luns(map, target).remove(&lu)
}

/// Builds a request to map an LU to one host of a target, or to all hosts.
pub(super) fn map_request(target: &Iqn, lu: &LuName, lun: Option<Lun>, host: Option<&Iqn>) -> MapLun {
    let (target, lu, host) = (target.clone(), lu.clone(), host.cloned());
    MapLun { target, lu, lun, host, deleted: false, read_only: false }
}

/// Picks a LUN that is usable by every host of the target: the requested LUN, or a free one.
fn allocate_lun(map: &LusMap, origin: &Origin, for_all: &MapLun, logins: &Logins) -> Result<Lun, Refusal> {
    let found = match change::lun::map(map, origin, for_all, logins)? {
        Change::Make { increment, .. } => map.apply(&increment).ok(),
        Change::Already { .. } => None,
    };
    let map = found.as_ref().unwrap_or(map);
    let lu = map.lu_named(&for_all.lu).ok_or_else(|| Refusal::NoSuchLu(for_all.lu.clone()))?;
    target_lun(map, &for_all.target, lu.id).ok_or_else(|| Refusal::NoFreeLun(for_all.target.clone()))
}

/// The LUN to use when mapping an LU to hosts: its existing LUN in the target, or a free one.
fn lun_for_hosts(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    lu: &LuName,
    logins: &Logins,
) -> Result<Lun, Refusal> {
    let id = map.lu_named(lu).ok_or_else(|| Refusal::NoSuchLu(lu.clone()))?.id;
    match target_lun(map, target, id) {
        Some(lun) => Ok(lun),
        None => allocate_lun(map, origin, &map_request(target, lu, None, None), logins),
    }
}

/// Adds an LU to a target. Reserves a LUN by mapping the LU to the placeholder initiator (a dummy host) or, if the
/// target is open to any initiator, maps the LU to all hosts.
///
/// # Errors
/// Same as `lus lun map`. In particular, fails if any host uses the LUN for another LU, or may still have a stale
/// device for it.
pub(super) fn add_to_target(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    lu: &LuName,
    lun: Option<Lun>,
    logins: &Logins,
) -> Result<Change, Refusal> {
    let open = map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?.open;
    let has = map.lu_named(lu).and_then(|lu| target_lun(map, target, lu.id));
    if let Some(has) = has.filter(|has| lun.is_none_or(|lun| lun == *has)) {
        return Ok(Change::Already {
            message: format!("logical unit '{lu}' is LUN {has} of target '{target}' already"),
        });
    }
    let for_all = map_request(target, lu, lun, None);
    if open {
        return change::lun::map(map, origin, &for_all, logins);
    }
    match allocate_lun(map, origin, &for_all, logins) {
        // No number is free for all hosts, so each host will get one of its own.
        Err(Refusal::NoFreeLun(_)) => reserve(map, origin, target, lu, None, logins),
        lun => reserve(map, origin, target, lu, Some(lun?), logins),
    }
}

/// Maps an LU to the placeholder initiator, under `lun` or else under a number that the placeholder does not have.
///
/// # Errors
/// Same as `lus lun map`.
pub(super) fn reserve(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    lu: &LuName,
    lun: Option<Lun>,
    logins: &Logins,
) -> Result<Change, Refusal> {
    let request = map_request(target, lu, lun, Some(&placeholder()));
    let intents: [Intent<'_>; 2] = [
        Box::new(|map, origin| change::host::add(map, origin, target, &placeholder())),
        Box::new(|map, origin| change::lun::map(map, origin, &request, logins)),
    ];
    let (option, role) = match lun {
        Some(lun) => (format!(" --lun {lun}"), format!("LUN {lun}")),
        None => (String::new(), "a disk".to_owned()),
    };
    let why = format!("lun map {target} {lu}{option} --host {PLACEHOLDER_IQN}");
    let message =
        format!("logical unit '{lu}' is {role} of target '{target}'; hosts see it once it is mapped to them");
    change::together(map, origin, &why, &message, intents)
}

/// Removes an LU from a target by deleting its mapping to all hosts, or to the dummy host that reserves its LUN.
/// Mappings to individual hosts remain.
///
/// # Errors
/// Same as `lus lun unmap`.
pub(super) fn remove_from_target(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    lu: &LuName,
) -> Result<Change, Refusal> {
    map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    let id = map.lu_named(lu).ok_or_else(|| Refusal::NoSuchLu(lu.clone()))?.id;
    let mappings = || map.luns(target).filter(|mapping| mapping.lu == id);
    let kept = mappings().find(|mapping| mapping.host.as_ref().is_none_or(is_placeholder));
    let hosts = mappings().filter_map(|mapping| mapping.host.as_ref()).filter(|host| !is_placeholder(host));
    let hosts: Vec<&str> = hosts.map(Iqn::as_str).collect();
    let has = if hosts.is_empty() {
        String::new()
    } else {
        format!("; it is still mapped to {}", hosts.join(", "))
    };
    let Some(kept) = kept else {
        return Ok(Change::Already {
            message: format!("logical unit '{lu}' has no reserved LUN in target '{target}'{has}"),
        });
    };
    let request =
        UnmapLun { target: target.clone(), lu: lu.clone(), lun: Some(kept.lun), host: kept.host.clone() };
    let last = |mapping: &LunMapping| {
        mapping.host.as_ref().is_none_or(|host| !is_placeholder(host)) || mapping.lu == id
    };
    let mut intents: Vec<Intent<'_>> =
        vec![Box::new(|map, origin| change::lun::unmap(map, origin, &request))];
    if kept.host.is_some() && map.luns(target).all(last) {
        intents
            .push(Box::new(|map, origin| change::host::remove(map, origin, target, &placeholder(), false)));
    }
    let message = format!("logical unit '{lu}' removed from target '{target}'{has}");
    change::together(map, origin, &format!("lun unmap {target} {lu} --lun {}", kept.lun), &message, intents)
}

/// Maps an LU to a host, under the LUN that the LU already has in the target, or else a free one. Once no
/// number is free for all hosts, any number that is free for this host will do.
///
/// # Errors
/// Same as `lus lun map`. In particular, fails if the host may still have a stale device for another LU at that LUN.
pub(super) fn map_to_host(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    host: &Iqn,
    lu: &LuName,
    logins: &Logins,
) -> Result<Change, Refusal> {
    let id = map.lu_named(lu).ok_or_else(|| Refusal::NoSuchLu(lu.clone()))?.id;
    if let Some((lun, _)) = map.view(target, host).find(|(_, seen)| seen.id == id) {
        return Ok(Change::Already {
            message: format!("host '{host}' has logical unit '{lu}' as LUN {lun} already"),
        });
    }
    let under = |lun| change::lun::map(map, origin, &map_request(target, lu, lun, Some(host)), logins);
    match lun_for_hosts(map, origin, target, lu, logins).and_then(|lun| under(Some(lun))) {
        Err(_) if map.next_lun(target).is_none() => under(None),
        mapped => mapped,
    }
}

/// Unmaps an LU from a host.
///
/// # Errors
/// Same as `lus lun unmap`.
pub(super) fn unmap_from_host(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    host: &Iqn,
    lu: &LuName,
) -> Result<Change, Refusal> {
    let request = UnmapLun { target: target.clone(), lu: lu.clone(), lun: None, host: Some(host.clone()) };
    change::lun::unmap(map, origin, &request)
}

/// Adds hosts and LUs to a host group in one atomic change, creating the group if needed. Existing members and LUs are
/// skipped.
///
/// # Errors
/// Same as `lus host group add` and `lus lun map`; nothing is changed on error. [`Refusal::OwnLun`] if a joining host
/// has its own mapping of an LU that is not in the group. Such a mapping may be left from the host's previous group,
/// and the Dashboard would never remove it. [`Refusal::TooMany`], checked first, if the request does not fit into one
/// map change.
pub(super) fn add_to_group(
    map: &LusMap,
    origin: &Origin,
    group: (&Iqn, &GroupName),
    hosts: &[Iqn],
    units: &[LuName],
    logins: &Logins,
) -> Result<Change, Refusal> {
    let (target, name) = group;
    let joining: BTreeSet<&Iqn> = hosts
        .iter()
        .filter(|host| map.host(target, host).is_none_or(|host| host.group.as_ref() != Some(name)))
        .collect();
    let has_already = map.group(target, name).map_or(0, |group| group.luns.len());
    let new = units.iter().filter(|lu| !group_has_lu(map, group, lu)).count();
    let members = map.members(target, name).count();
    let pairs = joining.len().saturating_mul(has_already + new).saturating_add(members.saturating_mul(new));
    if pairs > CHANGES_MAX {
        return Err(Refusal::TooMany { what: "host LUN mappings in one request", limit: CHANGES_MAX });
    }
    check_no_private_lus(map, group, &joining, units)?;
    let knowledge = QuarantineContext { logins, deleted: false };
    let join = |map: &LusMap, origin: &Origin| group::add(map, origin, target, name, hosts, knowledge);
    let mut intents: Vec<Intent<'_>> = vec![Box::new(join)];
    for lu in units {
        intents.push(Box::new(move |map, origin| {
            if group_has_lu(map, group, lu) {
                return Ok(Change::Already { message: String::new() });
            }
            let lun = Some(lun_for_hosts(map, origin, target, lu, logins)?);
            let (target, group, lu) = (target.clone(), name.clone(), lu.clone());
            let request = MapGroupLun { target, group, lu, lun, read_only: false };
            group::map_lun(map, origin, &request, knowledge)
        }));
    }
    let message = format!("hosts and disks added to host group '{name}' of target '{target}'");
    change::together(map, origin, &format!("host group add {target} {name}"), &message, intents)
}

/// Fails if a host that is joining the group has its own mapping of an LU that is neither in the group nor among the
/// LUs being added (`units`).
fn check_no_private_lus(
    map: &LusMap,
    group: (&Iqn, &GroupName),
    joining: &BTreeSet<&Iqn>,
    units: &[LuName],
) -> Result<(), Refusal> {
    let (target, name) = group;
    let own = map.luns(target).filter(|mapping| mapping.group.is_none());
    for mapping in own {
        let Some(host) = mapping.host.as_ref().filter(|host| joining.contains(host)) else { continue };
        let Some(lu) = map.lu(&mapping.lu).map(|lu| lu.name()) else { continue };
        if !units.contains(&lu) && !group_has_lu(map, group, &lu) {
            let (target, initiator, group) = (target.clone(), host.clone(), name.clone());
            return Err(Refusal::OwnLun { target, initiator, group, lu, lun: mapping.lun });
        }
    }
    Ok(())
}

/// Removes hosts and LUs from a host group in one atomic change. As in ceph-iscsi, removed hosts keep the group's LUNs;
/// API clients unmap those LUNs in later requests.
///
/// # Errors
/// Same as `lus host group rm` and `lus lun unmap`; nothing is changed on error.
pub(super) fn remove_from_group(
    map: &LusMap,
    origin: &Origin,
    group: (&Iqn, &GroupName),
    hosts: &[Iqn],
    units: &[LuName],
) -> Result<Change, Refusal> {
    let leave = |map: &LusMap, origin: &Origin| group::leave(map, origin, group, hosts, LunsOnLeave::Keep);
    let mut intents: Vec<Intent<'_>> = vec![Box::new(&leave)];
    for lu in units.iter().filter(|lu| group_has_lu(map, group, lu)) {
        intents.push(Box::new(move |map, origin| group::unmap_lun(map, origin, group, lu, None)));
    }
    let (target, name) = group;
    let mut message = format!("hosts and disks removed from host group '{name}' of target '{target}'");
    if !hosts.is_empty()
        && let Change::Make { message: left, .. } = leave(map, origin)?
    {
        message = format!("{left}; {message}");
    }
    change::together(map, origin, &format!("host group rm {target} {name}"), &message, intents)
}

/// Whether an LU is mapped to a host group.
fn group_has_lu(map: &LusMap, (target, name): (&Iqn, &GroupName), lu: &LuName) -> bool {
    let id = map.lu_named(lu).map(|lu| lu.id);
    map.group(target, name).is_some_and(|group| group.luns.iter().any(|it| Some(it.lu) == id))
}

/// Counts the hosts and the LUNs of a target. The placeholder initiator (the dummy host for reserved LUNs) is not
/// counted as a host, because it can be left behind when a `lus` command unmaps its last LU.
fn count_hosts_and_luns(map: &LusMap, target: &Iqn) -> (usize, usize) {
    let hosts = map.hosts(target).filter(|host| !is_placeholder(&host.initiator)).count();
    // A group without members has no mappings.
    let empty = map.groups(target).filter(|group| map.members(target, &group.name).next().is_none());
    (hosts, map.luns(target).count() + empty.map(|group| group.luns.len()).sum::<usize>())
}

/// Removes a target that has no hosts and no LUNs.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::TargetInUse`].
pub(super) fn remove(map: &LusMap, origin: &Origin, target: &Iqn) -> Result<Change, Refusal> {
    match count_hosts_and_luns(map, target) {
        (0, 0) => change::target::remove(map, origin, target, true),
        (hosts, luns) => Err(Refusal::TargetInUse { target: target.clone(), hosts, luns }),
    }
}

/// Opens a target to any initiator, or restricts it to its listed hosts. This setting is fixed when a target is
/// created, so the target, which must be empty, is removed and recreated.
///
/// # Errors
/// [`Refusal::TargetDiffers`] if the target has hosts, host groups or LUNs.
pub(super) fn set_access(map: &LusMap, origin: &Origin, target: &Iqn, open: bool) -> Result<Change, Refusal> {
    let found = map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    if found.open == open
        || count_hosts_and_luns(map, target) != (0, 0)
        || map.groups(target).next().is_some()
    {
        return change::target::create(map, origin, target, open);
    }
    let intents: [Intent<'_>; 3] = [
        Box::new(|map, origin| remove(map, origin, target)),
        Box::new(|map, origin| change::target::create(map, origin, target, open)),
        Box::new(|map, origin| change::allow::target(map, origin, target, &found.allow)),
    ];
    let (option, who) = if open { (" --open", "any initiator") } else { ("", "only its listed hosts") };
    let why = format!("target create {target}{option}");
    change::together(map, origin, &why, &format!("target '{target}' now accepts {who}"), intents)
}

/// Returns an error message if no daemon listens on one of the `wanted` addresses.
pub(super) fn unknown_address(known: &[IpAddr], wanted: &[IpAddr]) -> Option<String> {
    let unknown = wanted.iter().find(|address| !known.contains(address))?;
    let known: Vec<String> = known.iter().map(ToString::to_string).collect();
    Some(format!(
        "no daemon listens at {unknown}; the portal addresses of every target are {}",
        known.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use lus_map::{Epoch, Login};

    use super::*;
    use crate::testing::{empty, origin, then, with_daemon, with_lu};

    const WEB: &str = "iqn.1994-05.com.redhat:web1";
    const MAIL: &str = "iqn.1994-05.com.redhat:mail1";

    fn iqn(text: &str) -> Iqn {
        text.parse().unwrap()
    }

    fn store() -> Iqn {
        iqn("iqn.2026-11.com.example:store")
    }

    fn unit(n: u32) -> LuName {
        format!("rbd/{n}").parse().unwrap()
    }

    /// A map with a target, two hosts and three LUs.
    fn sample() -> LusMap {
        let map = (1..=3).fold(with_daemon(&empty(), "a", 1), |map, n| with_lu(&map, n));
        let map = then(&map, |map, origin| change::target::create(map, origin, &store(), false));
        [WEB, MAIL].iter().fold(map, |map, host| {
            then(&map, |map, origin| change::host::add(map, origin, &store(), &iqn(host)))
        })
    }

    fn none() -> Logins {
        Logins::default()
    }

    fn with_target_lun(map: &LusMap, n: u32, lun: Option<u16>) -> LusMap {
        then(map, |map, origin| {
            add_to_target(map, origin, &store(), &unit(n), lun.and_then(Lun::new), &none())
        })
    }

    fn with_host_lun(map: &LusMap, host: &str, n: u32) -> LusMap {
        then(map, |map, origin| map_to_host(map, origin, &store(), &iqn(host), &unit(n), &none()))
    }

    /// Formats each mapping as `HOST LUN LU`.
    fn luns(map: &LusMap) -> Vec<String> {
        let host = |mapping: &LunMapping| {
            mapping.host.as_ref().map_or("*", |host| host.as_str().rsplit(':').next().unwrap()).to_owned()
        };
        let mut luns: Vec<String> = map
            .luns(&store())
            .map(|mapping| {
                format!("{} {} {}", host(mapping), mapping.lun, map.lu(&mapping.lu).unwrap().name())
            })
            .collect();
        luns.sort();
        luns
    }

    #[test]
    fn host_gets_a_disk_at_the_lun_number_chosen_when_the_disk_was_added_to_the_target() {
        let map = with_target_lun(&with_target_lun(&sample(), 1, Some(3)), 2, None);
        assert_eq!(luns(&map), ["nobody 0 rbd/2", "nobody 3 rbd/1"]);
        assert_eq!(map.view(&store(), &iqn(WEB)).count(), 0, "no host sees it");
        let map = with_host_lun(&with_host_lun(&map, WEB, 1), MAIL, 1);
        assert_eq!(luns(&map), ["mail1 3 rbd/1", "nobody 0 rbd/2", "nobody 3 rbd/1", "web1 3 rbd/1"]);
        let map = then(&map, |map, origin| unmap_from_host(map, origin, &store(), &iqn(WEB), &unit(1)));
        let map = then(&map, |map, origin| remove_from_target(map, origin, &store(), &unit(1)));
        assert_eq!(luns(&map), ["mail1 3 rbd/1", "nobody 0 rbd/2"], "existing host mappings remain");
        assert!(map.host(&store(), &placeholder()).is_some());
        let map = then(&map, |map, origin| remove_from_target(map, origin, &store(), &unit(2)));
        assert!(map.host(&store(), &placeholder()).is_none(), "the placeholder is removed with its last LUN");
    }

    #[test]
    fn mapping_calls_are_idempotent() {
        let map = with_host_lun(&with_target_lun(&sample(), 1, None), WEB, 1);
        assert_eq!(luns(&with_target_lun(&map, 1, None)), luns(&map));
        assert_eq!(luns(&with_host_lun(&map, WEB, 1)), luns(&map));
        let again = remove_from_target(&sample(), &origin(), &store(), &unit(1)).unwrap();
        assert!(matches!(again, Change::Already { .. }), "{again:?}");
    }

    #[test]
    fn adding_a_disk_to_a_target_is_refused_if_its_lun_number_conflicts_with_a_hosts_mapping() {
        let map = with_host_lun(&with_target_lun(&sample(), 1, Some(0)), WEB, 1);
        let map = then(&map, |map, origin| remove_from_target(map, origin, &store(), &unit(1)));
        let taken = add_to_target(&map, &origin(), &store(), &unit(2), Lun::new(0), &none()).unwrap_err();
        assert!(matches!(taken, Refusal::LunTaken { .. }), "{taken}");
        assert_eq!(luns(&with_target_lun(&map, 2, None)), ["nobody 1 rbd/2", "web1 0 rbd/1"]);
        let moved = add_to_target(&map, &origin(), &store(), &unit(1), Lun::new(4), &none()).unwrap_err();
        assert!(matches!(moved, Refusal::AlreadyMapped { .. }), "{moved}");
    }

    #[test]
    fn unmapped_lun_number_is_not_reused_while_a_host_that_saw_it_is_logged_in() {
        let map = with_host_lun(&with_target_lun(&sample(), 1, Some(0)), WEB, 1);
        let mut logins = none();
        let daemon = "a".parse().unwrap();
        logins.insert(Login {
            target: store(),
            initiator: WEB.into(),
            daemon,
            since: Epoch(1),
            when: origin().when,
        });
        let map = then(&map, |map, origin| unmap_from_host(map, origin, &store(), &iqn(WEB), &unit(1)));
        let map = then(&map, |map, origin| remove_from_target(map, origin, &store(), &unit(1)));
        let known = add_to_target(&map, &origin(), &store(), &unit(2), Lun::new(0), &logins).unwrap_err();
        assert!(
            matches!(known, Refusal::LunQuarantined { .. }) && known.to_string().contains(WEB),
            "{known}"
        );
        let map = then(&map, |map, origin| add_to_target(map, origin, &store(), &unit(2), None, &logins));
        assert_eq!(luns(&map), ["nobody 1 rbd/2"]);
    }

    #[test]
    fn host_groups_disks_are_mapped_to_all_its_hosts_and_stay_mapped_to_a_host_that_leaves() {
        let (hosts, units) = ([iqn(WEB), iqn(MAIL)], [unit(1), unit(2)]);
        let (target, name) = (store(), "esx".parse().unwrap());
        let group = (&target, &name);
        let map = with_target_lun(&sample(), 1, Some(6));
        let map = then(&map, |map, origin| add_to_group(map, origin, group, &hosts[..1], &units, &none()));
        assert_eq!(luns(&map), ["nobody 6 rbd/1", "web1 0 rbd/2", "web1 6 rbd/1"]);
        // Update the group as the Ceph Dashboard does: send all of it again, then remove the dropped members and disks.
        let map = then(&map, |map, origin| add_to_group(map, origin, group, &hosts, &units, &none()));
        let all = ["mail1 0 rbd/2", "mail1 6 rbd/1", "nobody 6 rbd/1", "web1 0 rbd/2", "web1 6 rbd/1"];
        assert_eq!(luns(&map), all);
        let again = add_to_group(&map, &origin(), group, &hosts, &units[..1], &none()).unwrap();
        assert!(matches!(again, Change::Already { .. }), "{again:?}");
        let map = then(&map, |map, origin| remove_from_group(map, origin, group, &hosts[..1], &[]));
        assert_eq!(luns(&map), all, "the host keeps them until they are taken away");
        let map = then(&map, |map, origin| remove_from_group(map, origin, group, &[], &[unit(2), unit(3)]));
        assert_eq!(luns(&map), ["mail1 6 rbd/1", "nobody 6 rbd/1", "web1 0 rbd/2", "web1 6 rbd/1"]);
        let map = then(&map, |map, origin| unmap_from_host(map, origin, &store(), &iqn(WEB), &unit(2)));
        assert_eq!(luns(&map), ["mail1 6 rbd/1", "nobody 6 rbd/1", "web1 6 rbd/1"]);
        let unknown = [iqn(WEB), iqn("iqn.1994-05.com.redhat:nosuch")];
        assert!(add_to_group(&map, &origin(), group, &unknown, &units, &none()).is_err());
        assert!(add_to_group(&map, &origin(), group, &hosts, &[unit(9)], &none()).is_err());
    }

    #[test]
    fn host_cannot_join_a_group_while_it_has_a_disk_that_the_group_lacks() {
        let (hosts, target) = ([iqn(WEB)], store());
        let [a, b]: [GroupName; 2] = ["a", "b"].map(|name| name.parse().unwrap());
        let (a, b) = ((&target, &a), (&target, &b));
        let map =
            then(&sample(), |map, origin| add_to_group(map, origin, a, &hosts, &[unit(1), unit(2)], &none()));
        // Move the host as the Ceph Dashboard does: remove it from one group, then add it to the other.
        let map = then(&map, |map, origin| remove_from_group(map, origin, a, &hosts, &[]));
        let moved = |units: &[LuName]| add_to_group(&map, &origin(), b, &hosts, units, &none());
        let refused = moved(&[unit(1), unit(3)]).unwrap_err();
        assert!(matches!(&refused, Refusal::OwnLun { lu, .. } if *lu == unit(2)), "{refused}");
        assert!(
            refused.to_string().contains(&format!("lus lun unmap {target} rbd/2 --host {WEB}")),
            "{refused}"
        );
        assert!(moved(&[unit(1), unit(2), unit(3)]).is_ok(), "it has nothing that the group does not have");
        let map = then(&map, |map, origin| unmap_from_host(map, origin, &target, &iqn(WEB), &unit(2)));
        let map =
            then(&map, |map, origin| add_to_group(map, origin, b, &hosts, &[unit(1), unit(3)], &none()));
        // A host that is already in the group may get a disk that the group lacks, without blocking group updates.
        let map = with_host_lun(&map, WEB, 2);
        assert!(add_to_group(&map, &origin(), b, &hosts, &[unit(1), unit(3)], &none()).is_ok());
    }

    #[test]
    fn host_group_too_large_for_one_change_is_built_and_removed_in_steps() {
        let hosts: Vec<Iqn> = (0..65).map(|n| iqn(&format!("iqn.1994-05.com.redhat:h{n}"))).collect();
        let (target, name) = (store(), "esx".parse().unwrap());
        let group = (&target, &name);
        let map = (4..=65).fold(sample(), |map, n| with_lu(&map, n));
        let add = |map: &LusMap, host| then(map, |map, origin| change::host::add(map, origin, &target, host));
        let map = hosts.iter().fold(map, |map, host| add(&map, host));
        let units: Vec<LuName> = (1..=65).map(unit).collect();
        let join = |map: &LusMap, hosts: &[Iqn], units: &[LuName]| {
            then(map, |map, origin| add_to_group(map, origin, group, hosts, units, &none()))
        };
        let map = join(&join(&map, &hosts[..33], &units[..64]), &hosts[33..], &units[..64]);
        let map = join(&map, &hosts, &units);
        assert_eq!(map.luns(&target).count(), 65 * 65, "one disk more is a small change");
        for luns in [LunsOnLeave::Unmap, LunsOnLeave::Keep] {
            let remove = |map: &LusMap, origin: &Origin| group::remove(map, origin, group, luns, true);
            assert!(matches!(remove(&map, &origin()), Err(Refusal::TooMany { .. })));
            let at_once = group::leave_batch_size(&map, group);
            let (rest, first) = hosts.split_at(at_once);
            let left = then(&map, |map, origin| group::leave(map, origin, group, first, luns));
            assert_eq!(left.members(&target, &name).count(), rest.len());
            assert_eq!(then(&left, remove).groups(&target).count(), 0);
        }
    }

    #[test]
    fn group_request_with_over_4096_host_disk_pairs_is_refused_before_names_are_looked_up() {
        let hosts: Vec<Iqn> = (0..65).map(|n| iqn(&format!("iqn.1994-05.com.redhat:h{n}"))).collect();
        let units: Vec<LuName> = (0..64).map(unit).collect();
        let (target, name) = (store(), "esx".parse().unwrap());
        let of = |hosts: &[Iqn]| {
            add_to_group(&sample(), &origin(), (&target, &name), hosts, &units, &none()).unwrap_err()
        };
        assert!(matches!(of(&hosts), Refusal::TooMany { .. }), "{}", of(&hosts));
        assert!(!matches!(of(&hosts[..64]), Refusal::TooMany { .. }), "{}", of(&hosts[..64]));
    }

    #[test]
    fn only_a_target_without_hosts_can_be_made_open_and_it_then_maps_disks_to_all_hosts() {
        let empty =
            then(&with_lu(&empty(), 1), |map, origin| change::target::create(map, origin, &store(), false));
        let map = then(&empty, |map, origin| set_access(map, origin, &store(), true));
        assert!(map.target(&store()).unwrap().open);
        assert_eq!(luns(&with_target_lun(&map, 1, None)), ["* 0 rbd/1"]);
        let refused = set_access(&sample(), &origin(), &store(), true).unwrap_err();
        assert!(matches!(refused, Refusal::TargetDiffers { open: false, .. }), "{refused}");
        assert!(set_access(&sample(), &origin(), &store(), false).is_ok());
    }

    #[test]
    fn placeholder_host_that_reserves_luns_does_not_prevent_removing_a_target_or_making_it_open() {
        let map =
            then(&with_lu(&empty(), 1), |map, origin| change::target::create(map, origin, &store(), false));
        let with_target_lun = with_target_lun(&map, 1, None);
        let used = remove(&with_target_lun, &origin(), &store()).unwrap_err();
        assert!(matches!(used, Refusal::TargetInUse { hosts: 0, luns: 1, .. }), "{used}");
        // Remove the LU as `lus lu rm` does. The hidden host that the API uses to reserve LUN numbers stays in the
        // target.
        let left = then(&with_target_lun, |map, origin| change::lu::remove(map, origin, &unit(1), true));
        assert!(left.host(&store(), &placeholder()).is_some());
        let open = then(&left, |map, origin| set_access(map, origin, &store(), true));
        assert!(open.target(&store()).unwrap().open && open.all_hosts().next().is_none());
        let gone = then(&left, |map, origin| remove(map, origin, &store()));
        assert_eq!((gone.targets().count(), gone.all_hosts().count()), (0, 0));
        let web = then(&left, |map, origin| change::host::add(map, origin, &store(), &iqn(WEB)));
        let used = remove(&web, &origin(), &store()).unwrap_err();
        assert!(matches!(used, Refusal::TargetInUse { hosts: 1, luns: 0, .. }), "{used}");
        let none = remove(&gone, &origin(), &store()).unwrap_err();
        assert!(matches!(none, Refusal::NoSuchTarget(_)), "{none}");
    }

    #[test]
    fn error_names_the_requested_portal_address_on_which_no_daemon_listens() {
        let known: Vec<IpAddr> = vec!["192.0.2.1".parse().unwrap()];
        assert_eq!(unknown_address(&known, &known), None);
        assert!(unknown_address(&known, &["192.0.2.9".parse().unwrap()]).unwrap().contains("192.0.2.9"));
    }
}
