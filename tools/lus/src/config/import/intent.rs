//! Turns an import plan into changes of the LUS map.

use lus_map::change::group::{self, MapGroupLun, QuarantineContext};
use lus_map::change::lu::AddLu;
use lus_map::change::lun::MapLun;
use lus_map::change::staged::{Scope, Staged};
use lus_map::increment::CHANGES_MAX;
use lus_map::{
    Change, GroupName, Iqn, Logins, LuName, LusMap, Network, Origin, Refusal, SubsystemIdentity, change,
};

use super::plan::Plan;

/// One object that the import adds to the map.
pub(super) enum Intent {
    /// A target, whether it is open, and its address rule.
    Target(Iqn, bool, Vec<Network>),
    Identity(Iqn, SubsystemIdentity),
    /// A host, and whether it must use TLS.
    Host(Iqn, Iqn, bool),
    Lu(Box<AddLu>),
    Lun(MapLun),
    /// A host group, or one of its members.
    Group(Iqn, GroupName, Option<Iqn>),
    /// A LUN of a host group, and the number of hosts in the group.
    GroupLun(MapGroupLun, usize),
}

/// A function that builds one map change.
type Step<'a> = dyn Fn(&LusMap, &Origin) -> Result<Change, Refusal> + 'a;

impl Intent {
    fn to_change(&self, map: &LusMap, origin: &Origin, logins: &Logins) -> Result<Change, Refusal> {
        match self {
            Self::Target(iqn, open, allow)
                if allow.is_empty() || map.target(iqn).is_some_and(|it| !it.allow.is_empty()) =>
            {
                change::target::create(map, origin, iqn, *open)
            }
            // Both steps form one intent, so that no batch publishes the target without its address rule.
            Self::Target(iqn, open, allow) => {
                let steps: [&Step<'_>; 2] =
                    [&|map, origin| change::target::create(map, origin, iqn, *open), &|map, origin| {
                        change::allow::target(map, origin, iqn, allow)
                    }];
                change::together(map, origin, "import", "imported", steps)
            }
            Self::Host(target, host, false) => change::host::add(map, origin, target, host),
            Self::Host(target, host, true) => {
                let steps: [&Step<'_>; 2] =
                    [&|map, origin| change::host::add(map, origin, target, host), &|map, origin| {
                        change::host::require_tls(map, origin, target, host, true)
                    }];
                change::together(map, origin, "import", "imported", steps)
            }
            Self::Lu(request) => change::lu::add(map, origin, request),
            Self::Identity(nqn, identity) => change::nvme::set_identity(map, origin, nqn, identity),
            Self::Lun(request) => change::lun::map(map, origin, request, logins),
            Self::Group(target, name, host) => group::add(
                map,
                origin,
                target,
                name,
                host.as_slice(),
                QuarantineContext { logins, deleted: false },
            ),
            Self::GroupLun(request, _) => {
                group::map_lun(map, origin, request, QuarantineContext { logins, deleted: false })
            }
        }
    }

    /// The part of the map that [`to_change`](Self::to_change) searches.
    fn scope(&self) -> Scope<'_> {
        match self {
            Self::Lu(request) => Scope::NewLu(request),
            Self::Lun(MapLun { target, host, lu, lun: Some(lun), .. }) => {
                Scope::Lun(target, host.as_ref(), lu, *lun)
            }
            Self::Group(_, _, None) => Scope::Lus(&[]),
            Self::Group(target, group, Some(host)) => Scope::Member(target, group, host),
            Self::GroupLun(MapGroupLun { target, group, lu, lun: Some(lun), .. }, _) => {
                Scope::GroupLun(target, group, lu, *lun)
            }
            _ => Scope::All,
        }
    }

    /// The maximum number of entries in the LUS map that adding this object changes.
    fn changes(&self) -> usize {
        match self {
            Self::Target(..) | Self::Host(..) | Self::Lun(_) | Self::Group(_, _, Some(_)) => 1,
            Self::Identity(..) => 1,
            Self::Lu(_) | Self::Group(_, _, None) => 2,
            Self::GroupLun(_, hosts) => 1 + hosts,
        }
    }
}

/// Converts the import plan into a list of objects to add to the map, in dependency order.
pub(super) fn intents(plan: &Plan, units: Vec<AddLu>) -> Vec<Intent> {
    let targets =
        plan.targets.iter().map(|(iqn, open)| Intent::Target(iqn.clone(), *open, plan.allowed(iqn).to_vec()));
    let hosts = plan
        .hosts
        .iter()
        .map(|key @ (target, host)| Intent::Host(target.clone(), host.clone(), plan.tls.contains_key(key)));
    let units = units.into_iter().map(|request| Intent::Lu(Box::new(request)));
    let luns = plan.luns.iter().map(|(key, image)| {
        let (read_only, (target, host, lun)) = (plan.read_only_luns.contains(key), key.clone());
        let lu = LuName::Rbd(image.clone());
        Intent::Lun(MapLun { target, lu, lun: Some(lun), host, deleted: false, read_only })
    });
    // Host groups come last, so that the per-host LUN mappings added earlier become the mappings of the hosts' group.
    let groups = plan.groups.iter().flat_map(|((target, name), group)| {
        let hosts = std::iter::once(None).chain(group.hosts.iter().cloned().map(Some));
        let luns = group.luns.iter().map(|(lun, image)| {
            let (target, group_name, lu) = (target.clone(), name.clone(), LuName::Rbd(image.clone()));
            let request = MapGroupLun { target, group: group_name, lu, lun: Some(*lun), read_only: false };
            Intent::GroupLun(request, group.hosts.len())
        });
        hosts.map(|host| Intent::Group(target.clone(), name.clone(), host)).chain(luns)
    });
    let identities =
        plan.identities.iter().map(|(nqn, identity)| Intent::Identity(nqn.clone(), identity.clone()));
    targets.chain(identities).chain(hosts).chain(units).chain(luns).chain(groups).collect()
}

/// Splits the objects to import into batches that each fit into one map change.
pub(super) fn batches(intents: &[Intent]) -> Vec<&[Intent]> {
    let mut steps = Vec::new();
    let mut rest = intents;
    while !rest.is_empty() {
        // Count one extra change per batch, in case the batch must also add to the map's list of required features.
        let mut changes = 1;
        let fits = |intent: &&Intent| {
            changes += intent.changes();
            changes <= CHANGES_MAX
        };
        let (step, later) = rest.split_at(rest.iter().take_while(fits).count().max(1));
        steps.push(step);
        rest = later;
    }
    steps
}

pub(super) fn batch_change(
    map: &LusMap,
    origin: &Origin,
    why: &str,
    step: &[Intent],
    logins: &Logins,
) -> Result<Change, Refusal> {
    let mut staged = Staged::new(map, origin);
    for intent in step {
        staged.stage(intent.scope(), |map, origin| intent.to_change(map, origin, logins))?;
    }
    staged.finish(why)
}
