//! Finds the daemon's own portals that hosts cannot reach.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::{Address, Announced, PortalFinder};

const ONLY_LOOPBACK: &str = "announcing only a loopback address, because no other address of this node matches \
                             lus_portal. Set lus_portal to an address that hosts can reach, and restart the daemon";

/// Remembers the interface of each portal. Network managers remove an address when its carrier is lost, so a single scan
/// cannot tell an outage from a node that never had the address.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<SocketAddr, String>);

impl Outages {
    /// Describes why hosts cannot reach some portals. `finder` has chosen `announced` from `addresses`.
    pub(super) fn check(
        &mut self,
        finder: &PortalFinder,
        announced: &Announced,
        addresses: &[Address],
    ) -> Option<String> {
        if addresses.is_empty() {
            // The scan has failed.
            return None;
        }
        let locate = |portal: &SocketAddr| {
            addresses.iter().filter(|at| at.ip == portal.ip()).max_by_key(|at| at.has_carrier)
        };
        let portals = || announced.portals.iter().filter(|portal| !portal.ip().is_loopback());
        // A detected portal may be replaced by another address of its interface.
        self.0.retain(|lost, interface| {
            let mut present = portals().filter_map(locate);
            let is_replaced =
                present.any(|at| at.interface == *interface && at.ip.is_ipv4() == lost.is_ipv4());
            locate(lost).is_none() && (announced.portals.contains(lost) || !is_replaced)
        });
        let describe = |(portal, interface): (&SocketAddr, &String)| {
            let advice = if announced.portals.contains(portal) {
                ""
            } else {
                " (if that is intended, restart the daemon)"
            };
            format!("{portal}: {interface} is down or has lost the address{advice}")
        };
        let mut problems: Vec<String> = self.0.iter().map(describe).collect();
        for portal in portals() {
            let Some(at) = locate(portal) else {
                // An address that is only announced may be translated.
                if finder.listens.contains(portal) && !self.0.contains_key(portal) {
                    problems.push(format!("{portal}: no interface that is up has this address"));
                }
                continue;
            };
            if !at.has_carrier {
                problems.push(format!("{portal}: {} has no carrier", at.interface));
            }
            // While the daemon guesses among several networks, the removal of one may be the remedy.
            if announced.warning.is_none() && self.0.len() < lus_map::PORTALS_MAX {
                self.0.insert(*portal, at.interface.clone());
            }
        }
        if !problems.is_empty() {
            return Some(format!("hosts cannot reach portal {}", problems.join("; ")));
        }
        let is_detected =
            finder.configured.is_empty() && finder.listens.iter().any(|at| at.ip().is_unspecified());
        let is_networked =
            addresses.iter().any(Address::is_external) || finder.ceph.is_some_and(|ip| !ip.is_loopback());
        (is_detected && is_networked && portals().next().is_none()).then(|| ONLY_LOOPBACK.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::portals::tests::{addresses, finder};

    /// Checks each list of interface addresses in `scans` in turn. Returns the last check's warning, or "" if none.
    fn warning(finder: &PortalFinder, scans: &[&[Address]]) -> String {
        let mut outages = Outages::default();
        scans
            .iter()
            .fold(None, |_, scan| outages.check(finder, &finder.choose(scan), scan))
            .unwrap_or_default()
    }

    #[test]
    fn wildcard_portal_that_expands_only_to_loopback_warns_if_the_node_has_another_address() {
        let all = addresses(&[("lo", "127.0.0.1"), ("eth0", "fd00::1")]);
        assert_eq!(warning(&finder(&["0.0.0.0:3260"]), &[&all]), ONLY_LOOPBACK);
        assert_eq!(warning(&finder(&["0.0.0.0:3260"]), &[&all[..1]]), "");
        assert_eq!(warning(&finder(&["127.0.0.2:3260"]), &[&all]), "");
    }

    #[test]
    fn a_portal_without_its_address_or_carrier_is_reported() {
        let mut all = addresses(&[("eth0", "10.0.0.1"), ("eth1", "fd00::1")]);
        all[1].has_carrier = false;
        let warning = |portal| warning(&finder(&[portal]), &[&all]);
        assert_eq!(warning("0.0.0.0:3260"), "");
        assert_eq!(warning("[::]:3260"), "hosts cannot reach portal [fd00::1]:3260: eth1 has no carrier");
        assert!(warning("10.0.0.2:3260").contains("no interface that is up"));
    }

    #[test]
    fn vanished_portal_address_is_reported_until_it_returns_or_its_interface_is_renumbered() {
        let all = addresses(&[("ceph", "10.1.0.1"), ("san", "10.0.0.1")]);
        let renumbered = addresses(&[("ceph", "10.1.0.1"), ("san", "10.0.0.2")]);
        let (lost, mut finder) = (&all[..1], finder(&["0.0.0.0:3260"]));
        assert_eq!(warning(&finder, &[&all, lost]), "", "the portal was a guess");
        finder.ceph = Some(all[0].ip);
        assert!(warning(&finder, &[&all, lost, lost]).contains("10.0.0.1:3260: san is down"));
        assert_eq!(warning(&finder, &[&all, lost, &all]), "");
        assert_eq!(warning(&finder, &[&all, lost, &renumbered]), "");
        finder.configured = vec!["10.0.0.1:3260".parse().unwrap()];
        assert!(warning(&finder, &[&all, &renumbered]).ends_with("has lost the address"));
        assert_eq!(warning(&finder, &[lost]), "", "the address may be translated");
    }
}
