//! Finds the removals of a plan that take a disk away from a host that is logged in.
//!
//! `lus target rm`, `host rm`, `host group rm` and `lu rm` need confirmation for an object that has LUNs. A plan unmaps
//! the LUNs first, so the map's own rules never see that case.

use std::collections::{BTreeSet, HashMap};

use lus_map::{GroupName, Iqn, Logins, LuName, LusMap};

use crate::model::Spec;
use crate::plan::Plan;
use crate::{Difference, Op};

#[derive(PartialEq, Eq, Hash)]
enum Object<'a> {
    Target(&'a Iqn),
    Group(&'a Iqn, &'a GroupName),
    Disk(LuName),
}

/// Returns each such removal with one of its hosts. `after` is the map that `plan` makes of `before`, and `logins` must
/// cover all targets of `before`. A host that has lost its connections without a logout still counts.
pub fn removals_in_use<'a>(
    plan: &'a Plan,
    before: &LusMap,
    after: &LusMap,
    logins: &Logins,
) -> Vec<(&'a Difference, String)> {
    let mut users: HashMap<Object<'_>, &str> = HashMap::new();
    let mut cut_off: BTreeSet<(&Iqn, &Iqn)> = BTreeSet::new();
    for target in before.targets().map(|target| &target.iqn) {
        let hosts: BTreeSet<&str> = logins.for_target(target).map(|login| &*login.initiator).collect();
        // The login of a host that was removed earlier stays listed, although that host has no access.
        let is_admitted = |host: &&str| host.parse().ok().is_none_or(|host| before.admits(target, &host));
        let Some(anyone) = hosts.iter().copied().find(is_admitted) else { continue };
        // An empty name stands for the hosts that did not fit into the list of logins.
        let is_logged_in = |host: &Iqn| hosts.contains(host.as_str()) || hosts.contains("");
        let kept: BTreeSet<_> = after.luns(target).map(|it| (it.host.as_ref(), it.lun, it.lu)).collect();
        if before.luns(target).any(|mapping| mapping.host.is_none()) {
            let listed = before.hosts(target).map(|host| &host.initiator);
            let locked_out = listed.filter(|host| is_logged_in(host) && !after.admits(target, host));
            cut_off.extend(locked_out.map(|host| (target, host)));
        }
        for mapping in before.luns(target).filter(|it| it.host.as_ref().is_none_or(is_logged_in)) {
            let host = mapping.host.as_ref();
            let is_mapped = [host, None].iter().any(|host| kept.contains(&(*host, mapping.lun, mapping.lu)));
            if is_mapped && host.is_none_or(|host| after.admits(target, host)) {
                continue;
            }
            cut_off.extend(host.map(|host| (target, host)));
            let objects = [
                Some(Object::Target(target)),
                mapping.group.as_ref().map(|group| Object::Group(target, group)),
                before.lu(&mapping.lu).map(|lu| Object::Disk(lu.name())),
            ];
            users.extend(objects.into_iter().flatten().map(|it| (it, host.map_or(anyone, Iqn::as_str))));
        }
    }
    let mut found = Vec::new();
    for step in plan.steps() {
        let user = match &step.op {
            Op::RemoveTarget(target) => users.get(&Object::Target(target)).copied(),
            Op::RemoveGroup(target, group) => users.get(&Object::Group(target, group)).copied(),
            Op::RemoveDisk(name) => users.get(&Object::Disk(name.clone())).copied(),
            Op::RemoveHost(target, host) => cut_off.contains(&(target, host)).then(|| host.as_str()),
            _ => None,
        };
        let user = user.map(|name| if name.is_empty() { "a host" } else { name }.to_owned());
        found.extend(step.difference.as_ref().zip(user));
    }
    found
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
    let hosts: BTreeSet<&str> = logins.for_target(&target.name).map(|login| &*login.initiator).collect();
    let is_logged_in = |host: &Iqn| hosts.contains(host.as_str()) || hosts.contains("");
    let kept: BTreeSet<_> = after.luns(&target.name).map(|it| (it.host.as_ref(), it.lu)).collect();
    let lost = before
        .luns(&target.name)
        .filter(|it| it.group.as_ref() == group && (group.is_some() || it.host.as_ref() == host))
        .filter(|it| Some(it.lun) > highest && !hosts.is_empty() && it.host.as_ref().is_none_or(is_logged_in))
        .find(|it| !kept.contains(&(it.host.as_ref(), it.lu)) && !kept.contains(&(None, it.lu)))?;
    Some(before.lu(&lost.lu)?.name())
}
