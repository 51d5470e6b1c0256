//! The one gateway that programs see. Every daemon serves every target at each of its portals, and no program has to say which: so all of
//! them together are one gateway.

use std::net::IpAddr;

use lus_map::{DaemonInstance, LusMap};

/// Its name. The Dashboard takes a name without a dot for one of an older ceph-iscsi, and asks for another one again and again.
pub(crate) const GATEWAY: &str = "lus.cluster";

/// Where hosts reach it: the addresses of all daemons that are up, or of the others where none is. Those on Ceph's own network come last.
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
    fn each_address_once() {
        let map = with_daemon(&with_daemon(&empty(), "a", 1), "b", 2);
        assert_eq!(addresses(&map), ["192.0.2.1".parse::<IpAddr>().unwrap()]);
        assert!(addresses(&empty()).is_empty());
    }
}
