//! Health checks for hosts that have no redundant path, or no usable portal, and for floating portals.

use crate::model::portal::FloatingPortal;
use std::net::SocketAddr;
use std::time::Duration;

use super::{Detail, HealthCheck, Subject};
use crate::health::code::Code;
use crate::logins::Logins;
use crate::map::LusMap;
use crate::value::id::{DaemonId, Iqn};
use crate::value::time::Timestamp;

/// Grace period for a host to log in to all portals, which it does one at a time.
const LOGIN_GRACE: Duration = Duration::from_secs(60);
/// How long a floating portal may be inactive after it was added or moved.
const ACTIVATION_GRACE: Duration = Duration::from_secs(10);

/// Reports hosts that would lose their last path with one daemon, although they could use several daemons.
pub(super) fn one_path(map: &LusMap, logins: &Logins, now: Timestamp) -> Option<HealthCheck> {
    let mut detail = Vec::new();
    for target in map.targets() {
        for (host, paths) in logins.paths(map, &target.iqn) {
            if let [only] = Vec::from_iter(paths.all_daemons(map))[..]
                && paths.newest.distance(now) >= LOGIN_GRACE
                && !paths.survives(map, |daemon| daemon.id != *only)
                && may_use_another(map, &target.iqn, host, only, now)
            {
                let text = format!("{host} has logged in to target {} at lus.{only} only", target.iqn);
                let line = Detail::new(Subject::Host(host.to_owned()), text);
                detail.push(line.with_occurrence(&target.iqn).with_occurrence(only));
            }
        }
    }
    HealthCheck::from_details(Code::HostPaths, detail)
}

/// Whether a daemon other than `only` is eligible for LUs, has a portal that `host` may use, and has been up long enough
/// for the host to log in.
fn may_use_another(map: &LusMap, target: &Iqn, host: &str, only: &DaemonId, now: Timestamp) -> bool {
    let host = host.parse().ok().and_then(|host| map.host(target, &host));
    let networks = host.map_or(&[][..], |host| map.portals_of(host));
    let allowed = |portal: &SocketAddr| networks.iter().any(|network| network.contains(portal.ip()));
    let mut others = map.daemons().filter(|daemon| daemon.id != *only && daemon.is_eligible());
    others.any(|daemon| {
        daemon.registered.distance(now) >= LOGIN_GRACE
            && (networks.is_empty() || daemon.portals_for(target).iter().any(allowed))
    })
}

/// Reports floating portals that no daemon serves.
pub(super) fn no_holder(map: &LusMap, now: Timestamp) -> Option<HealthCheck> {
    let describe = |portal: &FloatingPortal| {
        let is_new = portal.moved.distance(now) < ACTIVATION_GRACE;
        let (socket, subnet) = (portal.socket(), portal.address.subnet());
        let text = match (map.portal_holder(portal), &portal.holder) {
            _ if map.is_portal_active(portal) => return None,
            (None, Some(holder)) => {
                format!("portal {socket} is placed on lus.{}, which is not up", holder.id)
            }
            _ if is_new => return None,
            (Some(holder), _) => {
                format!("portal {socket} is placed on lus.{}, which has not activated it", holder.id)
            }
            (None, None) => format!(
                "portal {socket} has no holder: start a daemon that has an Ethernet interface in {subnet}, or run: {}",
                crate::command!("lus portal rm {}", portal.ip())
            ),
        };
        Some(Detail::new(Subject::Portal(portal.ip()), text).with_occurrence(portal.since))
    };
    let portals = map.floating_portals().filter(|_| map.meta().is_enabled());
    HealthCheck::from_details(Code::PortalNoHolder, portals.filter_map(describe).collect())
}

/// Reports active floating portals that no other daemon could take over.
pub(super) fn no_standby(map: &LusMap, now: Timestamp) -> Option<HealthCheck> {
    let is_new = |time: Timestamp| time.distance(now) < ACTIVATION_GRACE;
    let describe = |portal: &FloatingPortal| {
        let holder = map.portal_holder(portal).filter(|_| map.is_portal_active(portal))?;
        let mut others = map.daemons().filter(|it| it.state.is_up() && it.id != holder.id);
        // A daemon needs a moment to report its subnets. One that is out still takes a portal that nobody serves.
        if is_new(portal.created) || others.any(|it| portal.is_reachable_from(it) || is_new(it.registered)) {
            return None;
        }
        let (socket, id, subnet) = (portal.socket(), &holder.id, portal.address.subnet());
        let text = format!(
            "portal {socket} cannot fail over: only lus.{id} is up with a portal helper and a working interface in {subnet}"
        );
        Some(Detail::new(Subject::Portal(portal.ip()), text))
    };
    HealthCheck::from_details(Code::PortalNoStandby, map.floating_portals().filter_map(describe).collect())
}

/// Reports daemons that failed to activate a floating portal, which has since moved on. They are not given it again.
pub(super) fn refused_portals(map: &LusMap) -> Option<HealthCheck> {
    let mut detail = Vec::new();
    for portal in map.floating_portals() {
        // A daemon that still holds the portal reports the cause itself.
        let others = portal.refused.iter().filter(|daemon| portal.holder.as_ref() != Some(*daemon));
        for daemon in
            others.filter_map(|key| map.instance(&key.id, key.up_from)).filter(|it| it.state.is_up())
        {
            let text = format!(
                "lus.{} could not activate portal {}; its log says why. To try again: {}",
                daemon.id,
                portal.socket(),
                crate::command!("lus portal move {} {}", portal.ip(), daemon.id)
            );
            detail.push(Detail::new(Subject::Portal(portal.ip()), text).with_occurrence(daemon.key()));
        }
    }
    HealthCheck::from_details(Code::PortalDaemon, detail)
}

/// Reports hosts that are restricted to networks in which no daemon that is up has a portal.
pub(super) fn no_portal(map: &LusMap) -> Option<HealthCheck> {
    if !map.binds_portals() || map.daemons().all(|daemon| !daemon.state.is_up()) {
        return None;
    }
    let shut_out = map.all_hosts().filter_map(|host| {
        let portals = map.portals_of(host);
        (!portals.is_empty() && !map.has_portal(&host.target, portals)).then(|| {
            let networks = portals.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            let text = format!("{} may use target {} in {networks} only", host.initiator, host.target);
            let detail = Detail::new(Subject::Host(host.initiator.to_string()), text);
            detail.with_occurrence(&host.target).with_occurrence(networks)
        })
    });
    HealthCheck::from_details(Code::HostPortals, shut_out.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::portals::{RestrictionScope, bind};
    use crate::change::{daemon, target};
    use crate::logins::Login;
    use crate::testing::{START, led_by, map_of, start, then, without};
    use crate::value::id::Epoch;

    #[test]
    fn health_reports_a_host_that_is_restricted_to_the_portal_of_a_down_daemon() {
        let [iqn, host]: [crate::value::id::Iqn; 2] =
            ["t", "h"].map(|name| format!("iqn.2026-11.io.lus:{name}").parse().unwrap());
        let map = ["a", "b"].iter().zip(1..).fold(map_of(&["a", "b"]), |map, (name, n)| {
            let (start, portal) = (start(&map, name), [SocketAddr::from(([192, 0, 2, n], 3260))]);
            then(&map, 0, |map, origin| {
                daemon::announce(map, origin, (&start.id, start.up_from), &portal, &[])
            })
        });
        let map = then(&map, 0, |map, origin| target::create(map, origin, &iqn, true));
        let map = then(&map, 0, |map, origin| crate::change::host::add(map, origin, &iqn, &host));
        let own = ["192.0.2.1".parse().unwrap()];
        let who = RestrictionScope::Host(host.clone());
        let mut logins = Logins::default();
        let (target, initiator, daemon) = (iqn.clone(), host.to_string(), "a".parse().unwrap());
        logins.insert(Login { target, initiator, daemon, since: Epoch(1), when: START });
        let later = Timestamp(START.0 + 60_000_000);
        assert!(one_path(&map, &logins, later).is_some());
        let both =
            then(&map, 0, |map, origin| bind(map, origin, &iqn, &who, &["192.0.2.0/24".parse().unwrap()]));
        assert!(one_path(&both, &logins, later).is_some());
        let map = then(&map, 0, |map, origin| bind(map, origin, &iqn, &who, &own));
        assert_eq!(one_path(&map, &logins, later), None, "it may use no other daemon");
        assert_eq!(no_portal(&map), None);
        let found = no_portal(&without(&led_by(&map, "b"), "a")).unwrap();
        assert_eq!(found.lines(), [format!("{host} may use target {iqn} in {} only", own[0])]);
    }

    #[test]
    fn health_reports_a_host_logged_in_to_only_one_of_two_running_daemons_after_a_minute() {
        let map = led_by(&map_of(&["a", "b"]), "a");
        let iqn: crate::value::id::Iqn = "iqn.2026-11.io.lus:t".parse().unwrap();
        let map = then(&map, 0, |map, origin| target::create(map, origin, &iqn, true));
        let mut logins = Logins::default();
        for (initiator, daemon) in [("one", "a"), ("two", "a"), ("two", "b"), ("", "b")] {
            logins.insert(Login {
                target: iqn.clone(),
                initiator: initiator.to_owned(),
                daemon: daemon.parse().unwrap(),
                since: Epoch(1),
                when: START,
            });
        }
        let later = Timestamp(START.0 + 60_000_000);
        let found = one_path(&map, &logins, later).unwrap();
        assert_eq!(found.lines(), ["one has logged in to target iqn.2026-11.io.lus:t at lus.a only"]);
        assert_eq!(one_path(&map, &logins, Timestamp(later.0 - 1)), None, "the host may still be logging in");
        assert_eq!(one_path(&without(&map, "b"), &logins, later), None, "there is one daemon only");
    }
}
