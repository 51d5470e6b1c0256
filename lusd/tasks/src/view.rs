//! The view: the targets, access lists and LUN mappings that initiators see through this daemon. The reconciler builds
//! the view from the map and replaces it as a whole. Connections only read it.

use crate::registry::PortEpoch;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use lus_map::{Epoch, Network};
use lusd_block::lu::Unit;
use lusd_block::qos::Throttle;
use lusd_scsi::{HostsByName, Lun};

use crate::forward::ForwardingPeer;

/// Maps LUNs to LUs.
pub type LunTable = BTreeMap<Lun, Arc<Unit>>;

/// Access list and LUN mappings of one target.
#[derive(Debug, Default, Clone)]
pub struct TargetView {
    /// True if any initiator may log in, even one that is not in `hosts`.
    pub open: bool,
    /// Names of the initiators that are allowed to log in.
    pub hosts: BTreeSet<String>,
    /// The initiators whose secrets this daemon may not have read yet. The empty name covers those that are not in `hosts`.
    pub withheld: BTreeSet<String>,
    /// LUNs mapped to every host of the target.
    pub luns: LunTable,
    /// Additional LUNs per host. They override entries in `luns` with the same number.
    pub host_luns: HashMap<String, LunTable>,
    /// Read-only LUNs by host name. The empty name covers the LUNs that are mapped to every host.
    pub read_only: HashMap<String, BTreeSet<Lun>>,
    /// The mapped LUNs whose image this daemon has not been able to read yet, keyed like `read_only`.
    pub unready: HashMap<String, BTreeSet<Lun>>,
    /// Reused LUNs by host name. The host sees each only at the portals through which it has scanned the LUN.
    pub reused: HashMap<String, BTreeMap<Lun, ReusedLun>>,
    /// Allowed portal networks by host name. A host without an entry may use every portal.
    pub portals: HashMap<String, Vec<Network>>,
    /// The source networks that logins must come from. Empty means unrestricted.
    pub allow: Vec<Network>,
    /// Allowed source networks by host name. They apply in addition to `allow`.
    pub host_allow: HashMap<String, Vec<Network>>,
    /// Names of the hosts that must connect with TLS.
    pub tls_hosts: BTreeSet<String>,
    /// Names of the hosts whose new registrations cover all their ISIDs.
    pub register_by_name: Arc<HostsByName>,
    /// QoS throttle by host name, shared by all of the host's sessions with this daemon.
    pub throttles: HashMap<String, Arc<Throttle>>,
    /// Present if the target is an NVMe subsystem.
    pub subsystem: Option<SubsystemView>,
}

/// A LUN under which its host may still have an earlier disk.
#[derive(Debug, Clone)]
pub struct ReusedLun {
    /// The LU that has the LUN now.
    pub lu: lus_map::LuId,
    /// The portal addresses through which the host has scanned the LUN.
    pub scanned: Vec<IpAddr>,
}

/// The properties that an NVMe subsystem has in addition to those of an iSCSI target.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct SubsystemView {
    /// The serial number.
    pub serial: String,
    /// The model number.
    pub model: String,
    /// True if the subsystem offers the Copy command.
    pub has_copy: bool,
    /// The namespaces of all hosts, by namespace ID.
    pub namespaces: BTreeMap<Lun, NamespaceView>,
}

/// The properties that an LU has as a namespace.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct NamespaceView {
    /// The UUID, which is also the NGUID.
    pub uuid: [u8; 16],
    /// The ANA group: the portal group tag of the daemon on which the LU is placed.
    pub ana_group: u16,
}

/// The address rule that refuses a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AddressRefused {
    /// The target's rule.
    #[error("the target does not allow this address: lus target allow")]
    ByTarget,
    /// The host's own rule.
    #[error("the host may not use this address: lus host allow")]
    ByHost,
}

impl TargetView {
    /// Checks the address rules for a connection of `initiator` from `source`.
    ///
    /// # Errors
    /// The first rule that does not contain `source`.
    pub fn check_source(&self, initiator: &str, source: IpAddr) -> Result<(), AddressRefused> {
        let allows =
            |rule: &[Network]| rule.is_empty() || rule.iter().any(|network| network.contains(source));
        match self.host_allow.get(initiator) {
            _ if !allows(&self.allow) => Err(AddressRefused::ByTarget),
            Some(rule) if !allows(rule) => Err(AddressRefused::ByHost),
            _ => Ok(()),
        }
    }

    /// True when `initiator` may log in. The REST API's placeholder only reserves LUNs, and never may.
    pub fn admits(&self, initiator: &str) -> bool {
        (self.open || self.hosts.contains(initiator)) && initiator != lus_map::PLACEHOLDER_IQN
    }

    /// True while `initiator` must repeat its login later. The sessions that it has are not affected.
    pub fn withholds(&self, initiator: &str) -> bool {
        self.withheld.contains(if self.hosts.contains(initiator) { initiator } else { "" })
    }

    /// Whether `initiator` may use the portal at this address.
    pub fn admits_at(&self, initiator: &str, portal: IpAddr) -> bool {
        let networks = self.portals.get(initiator);
        networks.is_none_or(|networks| networks.iter().any(|network| network.contains(portal)))
    }

    /// Returns true if `lun` is mapped read-only for `initiator`.
    pub fn is_read_only(&self, initiator: &str, lun: Lun) -> bool {
        let has_own = self.host_luns.get(initiator).is_some_and(|own| own.contains_key(&lun));
        let protected = self.read_only.get(if has_own { initiator } else { "" });
        protected.is_some_and(|luns| luns.contains(&lun))
    }

    /// Returns the LUNs that are mapped to `initiator`, but are not in [`luns_of`](Self::luns_of) yet.
    pub fn unready_of(&self, initiator: &str) -> impl Iterator<Item = Lun> {
        ["", initiator].map(|host| self.unready.get(host)).into_iter().flatten().flatten().copied()
    }

    /// Returns the reused LUNs that `initiator` has not scanned through `portal`, with their LUs.
    pub fn unscanned(
        &self,
        initiator: &str,
        portal: Option<IpAddr>,
    ) -> impl Iterator<Item = (Lun, lus_map::LuId)> {
        let reused = self.reused.get(initiator).into_iter().flatten();
        reused
            .filter(move |(_, it)| portal.is_none_or(|portal| !it.scanned.contains(&portal.to_canonical())))
            .map(|(lun, it)| (*lun, it.lu))
    }

    /// Returns all LUNs that `initiator` can see.
    pub fn luns_of(&self, initiator: &str) -> LunTable {
        let mut luns = self.luns.clone();
        if let Some(own) = self.host_luns.get(initiator) {
            luns.extend(own.iter().map(|(lun, unit)| (*lun, unit.clone())));
        }
        luns
    }
}

/// A portal as reported by SendTargets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Portal {
    /// Address and port. An unspecified address stands for the local address that the initiator connected to.
    pub address: SocketAddr,
    /// Target portal group tag of the daemon that listens on this portal.
    pub group_tag: u16,
}

/// A floating portal, as one daemon sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FloatingPortal {
    /// The portal's address, port and tag.
    pub portal: Portal,
    /// The map epoch in which the portal was placed on this daemon. `None` if this daemon does not hold it.
    pub held_since: Option<Epoch>,
}

/// Snapshot of all targets and portals that this daemon presents to initiators.
#[derive(Debug, Default)]
pub struct View {
    /// This daemon's target portal group tag.
    pub group_tag: u16,
    /// The map epoch in which this daemon instance registered.
    pub up_from: Epoch,
    /// All floating portals: first this daemon's, and last those without a holder.
    pub floating: Vec<FloatingPortal>,
    /// Targets by iSCSI name or NQN.
    pub targets: BTreeMap<String, TargetView>,
    /// The daemons' own portals: first this daemon's, and last those of daemons that are not up.
    pub portals: Vec<Portal>,
    /// The daemons' NVMe portals, in the same order.
    pub nvme_portals: Vec<Portal>,
    /// Portals that SendTargets reports only to initiators that connect through Ceph's public network.
    pub ceph_portals: HashSet<SocketAddr>,
    /// Local address that this daemon uses to connect to Ceph.
    pub ceph: Option<IpAddr>,
    /// Addresses that this daemon announces but that are not local to its node, because hosts reach it through NAT.
    pub translated: Vec<IpAddr>,
}

impl View {
    /// Whether any target is an NVMe subsystem.
    pub fn has_subsystems(&self) -> bool {
        self.targets.values().any(|target| target.subsystem.is_some())
    }

    /// Returns the floating portal that has the address `ip`.
    pub fn floating_at(&self, ip: IpAddr) -> Option<&FloatingPortal> {
        self.floating.iter().find(|floating| floating.portal.address.ip() == ip.to_canonical())
    }

    /// Returns the target port of a host's connection with the local address `local`. Returns `None` for the address of
    /// a floating portal if this daemon does not hold the portal, or the TCP port is not the portal's.
    pub fn port_at(&self, local: SocketAddr) -> Option<PortEpoch> {
        let Some(FloatingPortal { portal, held_since }) = self.floating_at(local.ip()) else {
            return Some(PortEpoch { tag: self.group_tag, epoch: self.up_from, is_floating: false });
        };
        let epoch = held_since.filter(|_| portal.address.port() == local.port())?;
        Some(PortEpoch { tag: portal.group_tag, epoch, is_floating: true })
    }

    /// Returns the floating portals to report to an initiator that connected to `local`: those of the same address
    /// family, starting with the one at `local`. A host without multipath may use only the first.
    pub fn floating_portals_for(&self, local: IpAddr) -> Vec<Portal> {
        let portals = self.floating.iter().map(|floating| floating.portal.clone());
        let mut portals: Vec<_> =
            portals.filter(|it| it.address.is_ipv4() == local.to_canonical().is_ipv4()).collect();
        portals.sort_by_key(|portal| portal.address.ip() != local.to_canonical());
        portals
    }

    /// Returns true if `initiator` may use this daemon's portal at `local`. Behind NAT the daemon cannot see which of
    /// its announced addresses a host connected to, so permission for any of them is enough.
    pub fn admits_at(&self, target: &TargetView, initiator: &str, local: IpAddr) -> bool {
        let translated = if self.floating_at(local).is_some() { &[][..] } else { &self.translated };
        std::iter::once(&local).chain(translated).any(|address| target.admits_at(initiator, *address))
    }

    /// Returns the portals to report to an initiator that connected to `local`: those of the same address family, with
    /// wildcards resolved and duplicates removed.
    pub fn portals_for(&self, local: IpAddr) -> impl Iterator<Item = Portal> + '_ {
        self.reachable(&self.portals, local)
    }

    /// Like [`portals_for`](Self::portals_for), for the NVMe discovery log.
    pub fn nvme_portals_for(&self, local: IpAddr) -> impl Iterator<Item = Portal> + '_ {
        self.reachable(&self.nvme_portals, local)
    }

    fn reachable<'a>(&'a self, portals: &'a [Portal], local: IpAddr) -> impl Iterator<Item = Portal> + 'a {
        let local = local.to_canonical();
        let by_ceph = self.ceph == Some(local);
        let mut named = HashSet::new();
        portals.iter().filter_map(move |portal| {
            if !by_ceph && self.ceph_portals.contains(&portal.address) {
                return None;
            }
            let mut portal = portal.clone();
            if portal.address.is_ipv4() != local.is_ipv4() {
                return None;
            }
            if portal.address.ip().is_unspecified() {
                portal.address.set_ip(local);
            }
            named.insert(portal.address).then_some(portal)
        })
    }
}

/// Returns true if `initiator` may access `target` through `portal`. Forwarded sessions always pass, because the
/// forwarding daemon has checked its own portal.
pub fn may_use(
    view: &View,
    target: &TargetView,
    initiator: &str,
    via: Option<&ForwardingPeer>,
    portal: Option<IpAddr>,
) -> bool {
    via.is_some() || portal.is_none_or(|portal| view.admits_at(target, initiator, portal))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_lists_only_portals_of_the_ip_family_that_the_initiator_connected_with() {
        let portal = |address: &str| Portal { address: address.parse().unwrap(), group_tag: 1 };
        let portals = ["0.0.0.0:3260", "[::]:3260", "192.0.2.7:3261", "[2001:db8::7]:3260"].map(portal);
        let view = View { portals: portals.into(), ..Default::default() };
        let shown = |local: &str| {
            let portals = view.portals_for(local.parse().unwrap());
            portals.map(|portal| portal.address.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(shown("192.0.2.1"), ["192.0.2.1:3260", "192.0.2.7:3261"]);
        assert_eq!(shown("::ffff:192.0.2.1"), ["192.0.2.1:3260", "192.0.2.7:3261"], "IPv4 on an IPv6 socket");
        assert_eq!(shown("2001:db8::1"), ["[2001:db8::1]:3260", "[2001:db8::7]:3260"]);
    }

    #[test]
    fn target_admits_only_listed_hosts_unless_it_is_open_to_all() {
        let mut target = TargetView { hosts: ["iqn.a:x".to_owned()].into(), ..Default::default() };
        assert!(target.admits("iqn.a:x") && !target.admits("iqn.a:y"));
        target.open = true;
        assert!(target.admits("iqn.a:y"));
        target.hosts.insert(lus_map::PLACEHOLDER_IQN.to_owned());
        assert!(!target.admits(lus_map::PLACEHOLDER_IQN));
    }

    #[test]
    fn host_restricted_to_portals_cannot_use_others() {
        let at = |address: &str| address.parse::<IpAddr>().unwrap();
        let networks = ["192.0.2.0/24", "2001:db8::7"].map(|network| network.parse().unwrap());
        let target =
            TargetView { portals: [("iqn.a:x".to_owned(), networks.into())].into(), ..Default::default() };
        for address in ["192.0.2.7", "::ffff:192.0.2.7", "2001:db8::7"] {
            assert!(target.admits_at("iqn.a:x", at(address)), "{address}");
        }
        assert!(
            !target.admits_at("iqn.a:x", at("198.51.100.7"))
                && target.admits_at("iqn.a:y", at("198.51.100.7"))
        );
        // The owner skips the portal check for a forwarded session. The forwarder has already made it, possibly for an
        // address that the owner does not know.
        let daemon = lus_map::InstanceKey { id: "b".parse().unwrap(), up_from: lus_map::Epoch(1) };
        let via = ForwardingPeer { daemon, group_tag: 2, session: None, copies_for: None };
        let comes = |via: Option<&ForwardingPeer>| {
            may_use(&View::default(), &target, "iqn.a:x", via, Some(at("198.51.100.7")))
        };
        assert!(comes(Some(&via)) && !comes(None));
    }

    #[test]
    fn host_restricted_to_a_portal_network_is_admitted_if_the_daemon_has_a_nat_address_in_it() {
        let at = |address: &str| address.parse::<IpAddr>().unwrap();
        let network = "203.0.113.0/24".parse().unwrap();
        let target =
            TargetView { portals: [("iqn.a:x".to_owned(), vec![network])].into(), ..Default::default() };
        let admits = |translated: &[&str]| {
            let view =
                View { translated: translated.iter().map(|ip| at(ip)).collect(), ..Default::default() };
            may_use(&view, &target, "iqn.a:x", None, Some(at("10.0.0.1")))
        };
        assert!(admits(&["198.51.100.7", "203.0.113.7"]));
        assert!(!admits(&["198.51.100.7"]) && !admits(&[]));
    }
}
