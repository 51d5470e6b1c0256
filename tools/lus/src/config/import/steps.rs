//! Turns an import plan into the steps of `lus apply`.
//!
//! The import does not use the planner of a spec. That one changes an existing object to match the file, whereas these
//! steps leave it as it is, or are refused.

use lus_map::change::lu::AddLu;
use lus_map::{ImageSpec, Iqn, LuName, Lun};
use lus_spec::plan::Unit;
use lus_spec::{Audience, Op, Step};

use super::plan::Plan;

/// Lists the steps in dependency order. A target or host forms one unit with its restriction, so that no batch publishes
/// it unrestricted.
pub(super) fn steps(plan: &Plan, disks: Vec<AddLu>) -> lus_spec::plan::Plan {
    let mut changes = Vec::new();
    for (iqn, open) in &plan.targets {
        let rule = plan.allow.get(iqn).map(|allow| Op::AllowTargetIfUnset(iqn.clone(), allow.clone()));
        changes.push(unit([Op::CreateTarget { iqn: iqn.clone(), open: *open }].into_iter().chain(rule)));
    }
    for (nqn, identity) in &plan.identities {
        changes.push(unit([Op::IdentifySubsystem(nqn.clone(), identity.clone())]));
    }
    for key @ (target, host) in &plan.hosts {
        let tls = plan.tls.contains_key(key).then(|| Op::HostTls(target.clone(), host.clone(), true));
        changes.push(unit([Op::AddHost(target.clone(), host.clone())].into_iter().chain(tls)));
    }
    changes.extend(disks.into_iter().map(|request| unit([Op::AddDisk(Box::new(request))])));
    for (key @ (target, host, lun), image) in &plan.luns {
        let to = host.clone().map_or(Audience::All, Audience::Host);
        changes.push(mapping(target, to, *lun, image, plan.read_only_luns.contains(key)));
    }
    // Host groups come last, so that the per-host LUN mappings added earlier become the mappings of the hosts' group.
    for ((target, name), group) in &plan.groups {
        changes.push(unit([Op::CreateGroup(target.clone(), name.clone())]));
        for host in &group.hosts {
            changes.push(unit([Op::Join(target.clone(), name.clone(), host.clone())]));
        }
        for (lun, image) in &group.luns {
            changes.push(mapping(target, Audience::Group(name.clone()), *lun, image, false));
        }
    }
    lus_spec::plan::Plan { changes, ..Default::default() }
}

fn unit(ops: impl IntoIterator<Item = Op>) -> Unit {
    ops.into_iter().map(|op| Step { line: 0, op, difference: None }).collect()
}

fn mapping(target: &Iqn, to: Audience, lun: Lun, image: &ImageSpec, read_only: bool) -> Unit {
    unit([Op::Map { target: target.clone(), to, lu: LuName::Rbd(image.clone()), lun, read_only }])
}
