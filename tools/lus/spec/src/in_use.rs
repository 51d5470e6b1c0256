//! Finds the removals of a plan that take a disk away from a host that is logged in.
//!
//! `lus target rm`, `host rm`, `host group rm` and `lu rm` need confirmation for an object that has LUNs. A plan unmaps
//! the LUNs first, so the map's own rules never see that case.

use std::collections::{BTreeSet, HashMap};

use lus_map::access::{Access, DiskLoss};
use lus_map::{GroupName, Iqn, Logins, LuName, LunMapping, LusMap};

use crate::model::Spec;
use crate::plan::Plan;
use crate::{Difference, Op};

#[derive(PartialEq, Eq, Hash)]
enum Object<'a> {
    Target(&'a Iqn),
    Host(&'a Iqn, Iqn),
    Group(&'a Iqn, &'a GroupName),
    Disk(LuName),
}

/// The mappings that the logged-in hosts of `target` lose, each after its host. `None` is a host whose name is unknown.
fn lost_in_use<'a>(
    map: &LusMap,
    [before, after]: &[Access<'a>; 2],
    target: &Iqn,
    logins: &Logins,
) -> Vec<(Option<Iqn>, &'a LunMapping)> {
    let mut hosts = BTreeSet::from_iter(logins.for_target(target).map(|it| it.initiator.parse::<Iqn>().ok()));
    // An empty name stands for the hosts that did not fit into the list of logins.
    if logins.for_target(target).any(|it| it.initiator.is_empty()) {
        hosts.extend(map.hosts(target).map(|it| Some(it.initiator.clone())));
    }
    let lost = |host: Option<Iqn>| {
        let all = before.lost_disks(after, target, host.as_ref()).into_iter();
        all.filter(|(_, loss)| *loss == DiskLoss::All).map(move |(it, _)| (host.clone(), it))
    };
    hosts.into_iter().flat_map(lost).collect()
}

/// Returns each such removal with one of its hosts. `after` is the map that `plan` makes of `before`, and `logins` must
/// cover all targets of `before`. A host that has lost its connections without a logout still counts.
pub fn removals_in_use<'a>(
    plan: &'a Plan,
    before: &LusMap,
    after: &LusMap,
    logins: &Logins,
) -> Vec<(&'a Difference, String)> {
    let access = [before, after].map(|map| Access::new(map, None));
    let mut users: HashMap<Object<'_>, Option<Iqn>> = HashMap::new();
    for target in before.targets().map(|target| &target.iqn) {
        for (host, mapping) in lost_in_use(before, &access, target, logins) {
            let objects = [
                Some(Object::Target(target)),
                host.clone().map(|host| Object::Host(target, host)),
                mapping.group.as_ref().map(|group| Object::Group(target, group)),
                before.lu(&mapping.lu).map(|lu| Object::Disk(lu.name())),
            ];
            users.extend(objects.into_iter().flatten().map(|it| (it, host.clone())));
        }
    }
    let in_use = plan.steps().filter_map(|step| {
        let user = users.get(&match &step.op {
            Op::RemoveTarget(target) => Object::Target(target),
            Op::RemoveHost(target, host) => Object::Host(target, host.clone()),
            Op::RemoveGroup(target, group) => Object::Group(target, group),
            Op::RemoveDisk(name) => Object::Disk(name.clone()),
            _ => return None,
        })?;
        Some((step.difference.as_ref()?, user.as_ref().map_or("a host", Iqn::as_str).to_owned()))
    });
    in_use.collect()
}

/// Returns a disk that a logged-in host loses because an export of version 0.3 ends just before its LUN.
///
/// Only the file's last list of LUNs is examined. Any later list belongs to a host, a group or a target that the file
/// lacks too, which [`removals_in_use`] finds.
pub fn lost_at_end(spec: &Spec, before: &LusMap, after: &LusMap, logins: &Logins) -> Option<LuName> {
    let target = spec.targets.last().filter(|_| spec.is_unframed_export)?;
    let (group, host, listed) = match (target.groups.last(), target.hosts.last()) {
        (Some(group), _) => (Some(&group.name), None, &group.luns),
        (None, Some(host)) => (None, Some(&host.name), &host.luns),
        (None, None) => (None, None, &target.luns),
    };
    let highest = listed.iter().filter_map(|it| it.lun).max();
    let access = [before, after].map(|map| Access::new(map, None));
    let kept: BTreeSet<_> = after.luns(&target.name).map(|it| (it.host.as_ref(), it.lu)).collect();
    let lost = lost_in_use(before, &access, &target.name, logins)
        .into_iter()
        .map(|(_, it)| it)
        .filter(|it| it.group.as_ref() == group && (group.is_some() || it.host.as_ref() == host))
        .filter(|it| Some(it.lun) > highest)
        .find(|it| !kept.contains(&(it.host.as_ref(), it.lu)) && !kept.contains(&(None, it.lu)))?;
    Some(before.lu(&lost.lu)?.name())
}
