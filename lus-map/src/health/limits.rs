//! Health check for limits that are nearly reached. `doc/sizing.md` lists the limits.

use std::collections::{BTreeMap, BTreeSet};

use super::{Detail, HealthCheck, Subject};
use crate::change::daemon::DAEMONS_MAX;
use crate::change::disk_group::DISK_GROUPS_MAX;
use crate::change::group::{GROUP_LUNS_MAX, GROUPS_MAX};
use crate::change::host::HOSTS_MAX;
use crate::change::lu::LUS_MAX;
use crate::change::lun::LUNS_MAX;
use crate::change::target::TARGETS_MAX;
use crate::health::code::Code;
use crate::logins::{Logins, TRACKED_HOSTS_MAX};
use crate::map::LusMap;
use crate::model::ADDRESSES_MAX;
use crate::model::nvme::{NAMESPACES_MAX, controller_ids};
use crate::model::portal::FLOATING_PORTALS_MAX;
use crate::value::id::LUN_MAX;

/// The share of a limit from which health warns.
const WARN_PERCENT: usize = 80;

/// Describes the use of a limit, such as `90 of at most 100 hosts`, if it deserves a warning.
pub fn describe_if_near(what: &str, used: usize, limit: usize) -> Option<String> {
    (used * 100 >= limit.saturating_mul(WARN_PERCENT)).then(|| format!("{used} of at most {limit} {what}"))
}

pub(super) fn near(map: &LusMap, logins: &Logins) -> Option<HealthCheck> {
    let mut detail = Vec::new();
    let mut check = |subject: &Subject, what: &str, used: usize, limit: usize| {
        let Some(usage) = describe_if_near(what, used, limit) else { return };
        let text = match subject {
            Subject::Target(name) => format!("target {name} has {usage}"),
            Subject::Daemon(id) => format!("lus.{id} has {usage}"),
            _ => format!("the map has {usage}"),
        };
        detail.push(Detail::new(subject.clone(), text).with_occurrence(limit));
    };
    for (what, used, limit) in [
        ("daemons", map.daemons().count(), DAEMONS_MAX),
        ("floating portals", map.portals.len(), FLOATING_PORTALS_MAX),
        ("targets", map.targets.len(), TARGETS_MAX),
        ("hosts", map.hosts.len(), HOSTS_MAX),
        ("host groups", map.groups.len(), GROUPS_MAX),
        ("logical units", map.lus.len(), LUS_MAX),
        ("disk groups", map.disk_groups.len(), DISK_GROUPS_MAX),
        ("mapped or reserved LUNs", map.luns.len(), LUNS_MAX),
    ] {
        check(&Subject::Cluster, what, used, limit);
    }
    let mut tracked = BTreeMap::new();
    for target in map.targets().map(|target| &target.iqn) {
        let subject = Subject::Target(target.to_string());
        let numbers: BTreeSet<_> = map.lun_entries(target).map(|it| it.lun).collect();
        let limit = usize::from(LUN_MAX) + usize::from(!target.is_nqn());
        check(&subject, "LUN numbers mapped, or reserved until hosts log out", numbers.len(), limit);
        if target.is_nqn() {
            let namespaces: BTreeSet<_> = map.numbered_lus(target).map(|(lun, _)| lun).collect();
            check(&subject, "namespaces", namespaces.len(), NAMESPACES_MAX as usize);
            let mut hosts_at = BTreeMap::new();
            for (_, paths) in logins.paths(map, target) {
                paths
                    .all_daemons(map)
                    .into_iter()
                    .for_each(|id| *hosts_at.entry(id.clone()).or_insert(0) += 1);
            }
            let busiest = hosts_at.into_values().max().unwrap_or(0);
            check(&subject, "controllers on one daemon", busiest, controller_ids(1).len());
        }
        for group in map.groups(target) {
            check(&subject, &format!("LUNs in host group {}", group.name), group.luns.len(), GROUP_LUNS_MAX);
        }
        for login in logins.for_target(target) {
            let holder = login.floating_portal().and_then(|ip| map.portal_holder(map.floating_portal(ip)?));
            *tracked.entry(holder.map_or(&login.daemon, |holder| &holder.id)).or_insert(0) += 1;
        }
    }
    for daemon in map.daemons() {
        let subject = Subject::Daemon(daemon.id.to_string());
        let hosts = tracked.get(&daemon.id).copied().unwrap_or(0);
        check(&subject, "hosts that have not logged out", hosts, TRACKED_HOSTS_MAX);
        check(&subject, "RADOS clients that are not fenced", daemon.unfenced().count(), ADDRESSES_MAX);
    }
    HealthCheck::from_details(Code::LimitNear, detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::lun::{self, MapLun};
    use crate::change::target;
    use crate::map::wire::Entity;
    use crate::model::LunMapping;
    use crate::testing::{map_of, then, with_units};
    use crate::value::id::{Iqn, Lun};

    #[test]
    fn reserved_lun_numbers_raise_a_warning_at_four_fifths_of_the_limit() {
        let (target, logins): (Iqn, _) = ("iqn.2026-11.io.lus:t".parse().unwrap(), Logins::default());
        let map = then(&with_units(&map_of(&["a"]), 1), 0, |map, origin| {
            target::create(map, origin, &target, true)
        });
        let lu = "null:u0".parse().unwrap();
        let request = MapLun { target, lu, lun: None, host: None, deleted: false, read_only: false };
        let mut map = then(&map, 0, |map, origin| lun::map(map, origin, &request, &logins));
        let reserved = map.all_luns().next().unwrap().to_quarantined(&map).unwrap();
        let reserve = |map: &mut LusMap, number| {
            let entry = LunMapping { lun: Lun::new(number).unwrap(), ..reserved.clone() };
            map.set(&entry.omap_key(), Some(&entry.to_bytes())).unwrap();
        };
        (1..13_107).for_each(|number| reserve(&mut map, number));
        assert_eq!(near(&map, &logins), None);
        reserve(&mut map, 13_107);
        assert!(near(&map, &logins).unwrap().lines()[0].contains("has 13108 of at most 16384 LUN numbers"));
    }
}
