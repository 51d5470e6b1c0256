//! The single gateway that API clients see. Every daemon serves every target on all its portals, so clients never
//! choose a daemon and the whole cluster appears as one gateway.

use std::net::IpAddr;

use lus_map::{DaemonInstance, Epoch, Iqn, LusMap};

/// The gateway name under which the whole LUS cluster appears to API clients. The name must contain a dot: otherwise
/// the Ceph Dashboard assumes an older ceph-iscsi and keeps asking for the full host name.
pub(crate) const GATEWAY: &str = "lus.cluster";

/// The portal addresses of all daemons that are up, or of all daemons if none is up. Portals on the network that Ceph
/// itself uses are listed last.
pub(super) fn addresses(map: &LusMap) -> Vec<IpAddr> {
    let mut daemons: Vec<&DaemonInstance> = map.daemons().filter(|daemon| daemon.state.is_up()).collect();
    if daemons.is_empty() {
        daemons = map.daemons().collect();
    }
    let portals = |of_ceph: bool| {
        let daemons = daemons.iter();
        daemons.flat_map(move |daemon| {
            daemon.portals.iter().filter(move |portal| daemon.ceph_portals.contains(portal) == of_ceph)
        })
    };
    let mut addresses = Vec::new();
    for portal in portals(false).chain(portals(true)) {
        if !addresses.contains(&portal.ip()) {
            addresses.push(portal.ip());
        }
    }
    addresses
}

/// The only port that Cinder's driver supports.
const ISCSI_PORT: u16 = 3260;

/// The floating portals and the [`addresses`], best first. Cinder gives a compute node only the first one, so that has
/// to be usable, and should survive a daemon's failure.
pub(super) fn ip_list(map: &LusMap, target: &Iqn) -> Vec<IpAddr> {
    let own = addresses(map);
    // A portal that is moving keeps its place. One that was never active may belong to another machine.
    let mut floating: Vec<_> = map.floating_portals().filter(|portal| portal.activated != Epoch(0)).collect();
    floating.sort_by_key(|portal| {
        (!own.first().is_some_and(|ip| portal.address.subnet().contains(*ip)), portal.created)
    });
    let of_daemons = map.daemons().flat_map(|daemon| daemon.portals.iter().copied());
    let sockets: Vec<_> = floating.iter().map(|portal| portal.socket()).chain(of_daemons).collect();
    let mut list: Vec<IpAddr> = floating.iter().map(|portal| portal.ip()).chain(own).collect();
    list.sort_by_cached_key(|ip| {
        let restrictions = map.hosts(target).map(|host| map.portals_of(host)).filter(|it| !it.is_empty());
        let shut_out = restrictions.filter(|networks| !networks.iter().any(|it| it.contains(*ip))).count();
        (!sockets.contains(&(*ip, ISCSI_PORT).into()), shut_out)
    });
    list
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, then, with_daemon};
    use lus_map::change::floating::{self, AddPortal};

    #[test]
    fn floating_portal_comes_first_if_it_has_been_active_and_has_the_iscsi_port() {
        for (port, expected) in [(3260, "192.0.2.9"), (3261, "192.0.2.1")] {
            let first = |map: &LusMap| ip_list(map, &"iqn.2026-11.io.lus:t".parse().unwrap())[0].to_string();
            let new = AddPortal {
                address: "192.0.2.9/24".parse().unwrap(),
                port: port.try_into().unwrap(),
                prefer: None,
            };
            let map = then(&with_daemon(&empty(), "a", 1), |map, origin| floating::add(map, origin, &new));
            let (daemon, ip) = (map.daemons().next().unwrap().key(), new.address.ip());
            let map = then(&map, |map, origin| {
                floating::report_subnets(map, origin, &daemon, &[new.address.subnet()], &[])
            });
            let map = then(&map, |map, origin| floating::move_to(map, origin, ip, &daemon.id));
            assert_eq!(first(&map), "192.0.2.1");
            let placement = (ip, map.floating_portal(ip).unwrap().since);
            let map = then(&map, |map, origin| floating::report_activation(map, origin, placement, true));
            assert_eq!(first(&map), expected);
        }
    }

    #[test]
    fn ip_address_shared_by_two_daemons_is_listed_once_for_the_gateway() {
        let map = with_daemon(&with_daemon(&empty(), "a", 1), "b", 2);
        assert_eq!(addresses(&map), ["192.0.2.1".parse::<IpAddr>().unwrap()]);
        assert!(addresses(&empty()).is_empty());
    }
}
