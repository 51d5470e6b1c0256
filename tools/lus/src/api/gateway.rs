//! The single gateway that API clients see. Every daemon serves every target on all its portals, so clients never
//! choose a daemon and the whole cluster appears as one gateway.

use std::net::IpAddr;

use lus_map::{DaemonInstance, LusMap};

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, with_daemon};

    #[test]
    fn ip_address_shared_by_two_daemons_is_listed_once_for_the_gateway() {
        let map = with_daemon(&with_daemon(&empty(), "a", 1), "b", 2);
        assert_eq!(addresses(&map), ["192.0.2.1".parse::<IpAddr>().unwrap()]);
        assert!(addresses(&empty()).is_empty());
    }
}
