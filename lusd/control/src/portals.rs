//! Chooses the portal addresses that SendTargets announces for this daemon: the configured ones, or else the local
//! addresses that hosts can probably reach.
//!
//! - Addresses in `lus_portal_announce`, or named explicitly in `lus_portal`, are always announced.
//! - Loopback, link-local, container or VM bridge, and `cluster_network` addresses are skipped. If no other address
//!   exists, the fallback is `cluster_network`, then loopback.
//! - If other addresses exist, those on the interface to Ceph are announced only to hosts that connect through that
//!   network.
//! - All other addresses are announced. If they span several interfaces, a warning is raised, because only the
//!   administrator knows which of them hosts can reach.

mod nvme;
mod outages;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

use lus_map::change::daemon;
use lus_map::{ClientAddr, Code, HealthSubject, InstanceKey, LusMap, Network};
use lus_map_store::MapStore;
use lusd_common::health::HealthChecks;
use nix::net::if_::InterfaceFlags;
use tracing::{info, warn};

pub use self::nvme::follow_nvme;
use self::outages::Outages;

/// Interval between scans of the node's addresses.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Name prefixes of interfaces on node-local virtual networks.
const VIRTUAL: &[&str] = &[
    "docker",
    "br-",
    "podman",
    "cni",
    "cali",
    "cilium",
    "flannel",
    "kube",
    "nodelocaldns",
    "weave",
    "antrea",
    "ovn-k8s",
    "virbr",
    "lxcbr",
    "lxdbr",
    "incusbr",
    "veth",
    "vnet",
    "tap",
];

/// An IP address of this node, with its interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Address {
    interface: String,
    ip: IpAddr,
    has_carrier: bool,
}

impl Address {
    /// Whether hosts on other machines may be able to connect to this address.
    fn is_external(&self) -> bool {
        let is_link_local = match self.ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        let is_virtual = VIRTUAL.iter().any(|name| self.interface.starts_with(name));
        !(is_link_local || is_virtual || self.ip.is_loopback() || self.ip.is_unspecified())
    }
}

/// The portal addresses that this daemon announces to hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announced {
    /// All announced portals.
    pub portals: Vec<SocketAddr>,
    /// The portals that are announced only to hosts that connect through Ceph's public network.
    pub ceph_only: Vec<SocketAddr>,
    /// A warning for the administrator, if hosts may not be able to reach some of the portals.
    pub warning: Option<String>,
}

/// Determines which portal addresses to announce.
#[derive(Clone, Debug)]
pub struct PortalFinder {
    /// Addresses on which the daemon listens.
    pub listens: Vec<SocketAddr>,
    /// Addresses configured in `lus_portal_announce`. If empty, they are detected automatically.
    pub configured: Vec<SocketAddr>,
    /// Local address that the daemon uses to connect to Ceph.
    pub ceph: Option<IpAddr>,
    /// Ceph's `cluster_network`, which carries traffic between OSDs.
    pub cluster_networks: Vec<Network>,
}

/// Extracts the IP address from a RADOS client address.
pub fn ip_of(client: &ClientAddr) -> Option<IpAddr> {
    let (socket, _) = client.as_str().rsplit_once('/')?;
    socket.parse::<SocketAddr>().ok().map(|socket| socket.ip())
}

/// Returns the addresses of this node's interfaces that are up.
fn addresses() -> Vec<Address> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let up = all.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
    let address = |interface: nix::ifaddrs::InterfaceAddress| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        let ip = v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))?;
        Some(Address {
            interface: interface.interface_name,
            ip,
            has_carrier: interface.flags.contains(InterfaceFlags::IFF_RUNNING),
        })
    };
    up.filter_map(address).collect()
}

/// Like [`addresses`], but without the floating portals of `maps`.
fn own_addresses(maps: &[&LusMap]) -> Vec<Address> {
    let mut addresses = addresses();
    addresses.retain(|address| maps.iter().all(|map| map.floating_portal(address.ip).is_none()));
    addresses
}

/// Returns this node's addresses without floating portals. Those that other machines can reach come first.
pub fn own_ips(map: &LusMap) -> Vec<IpAddr> {
    let mut addresses = own_addresses(&[map]);
    addresses.sort_by_key(|address| !address.is_external());
    addresses.into_iter().map(|address| address.ip).collect()
}

/// Adds the IPv6 wildcard to the default value of `lus_portal` if hosts can reach this node only by IPv6.
pub fn complete_default(listens: &mut Vec<SocketAddr>) {
    if is_ipv6_only(&addresses()) {
        listens.extend(listens.first().map(|first| SocketAddr::from((Ipv6Addr::UNSPECIFIED, first.port()))));
    }
}

fn is_ipv6_only(addresses: &[Address]) -> bool {
    let mut external = addresses.iter().filter(|at| at.is_external()).peekable();
    external.peek().is_some() && external.all(|at| at.ip.is_ipv6())
}

/// Returns the announced addresses that are not local to this node. They are assumed to be translated (NAT) to local
/// ones.
pub fn translated(advertised: &[SocketAddr]) -> Vec<IpAddr> {
    let mut left: Vec<IpAddr> = advertised
        .iter()
        .map(|advertised| advertised.ip().to_canonical())
        .filter(|ip| !ip.is_unspecified())
        .collect();
    if !left.is_empty() {
        let own = addresses();
        left.retain(|ip| !ip.is_loopback() && own.iter().all(|own| own.ip != *ip));
    }
    left
}

impl PortalFinder {
    /// Scans the node's addresses and returns the portals to announce. The floating portals of `maps` are skipped.
    pub fn scan(&self, maps: &[&LusMap]) -> Announced {
        self.choose(&own_addresses(maps))
    }

    fn choose(&self, addresses: &[Address]) -> Announced {
        let mut announced = Announced::default();
        if self.configured.is_empty() {
            for portal in &self.listens {
                if portal.ip().is_unspecified() {
                    self.find(*portal, addresses, &mut announced);
                } else {
                    announced.portals.push(*portal);
                }
            }
        } else {
            announced.portals.clone_from(&self.configured);
        }
        let mut seen = std::collections::HashSet::new();
        announced.portals.retain(|address| seen.insert(*address));
        announced.portals.truncate(lus_map::PORTALS_MAX);
        announced.ceph_only.retain(|address| announced.portals.contains(address));
        announced
    }

    /// Expands a wildcard `portal` into the local addresses that hosts can probably reach.
    fn find(&self, portal: SocketAddr, addresses: &[Address], announced: &mut Announced) {
        let is_of_osds = |at: &&Address| self.cluster_networks.iter().any(|network| network.contains(at.ip));
        let reached: Vec<&Address> =
            addresses.iter().filter(|at| at.is_external() && at.ip.is_ipv4() == portal.is_ipv4()).collect();
        let mut advertised: Vec<&Address> = reached.iter().copied().filter(|at| !is_of_osds(at)).collect();
        if advertised.is_empty() {
            advertised = reached;
        }
        let at = |ip: IpAddr| SocketAddr::new(ip, portal.port());
        if advertised.is_empty() {
            let has_wildcard = |at: &Address| {
                self.listens
                    .iter()
                    .any(|other| other.ip().is_unspecified() && other.is_ipv4() == at.ip.is_ipv4())
            };
            if addresses.iter().any(|at| at.is_external() && has_wildcard(at)) {
                // The wildcard of the other address family provides portals.
                return;
            }
            let loopback: IpAddr =
                if portal.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
            return announced.portals.push(at(loopback));
        }
        let to_ceph = advertised.iter().find(|at| Some(at.ip) == self.ceph).map(|at| at.interface.as_str());
        let (ceph_only, host_facing): (Vec<&Address>, Vec<&Address>) =
            advertised.iter().copied().partition(|at| Some(at.interface.as_str()) == to_ceph);
        announced.portals.extend(host_facing.iter().chain(&ceph_only).map(|address| at(address.ip)));
        if host_facing.is_empty() {
            return;
        }
        announced.ceph_only.extend(ceph_only.iter().map(|address| at(address.ip)));
        if host_facing.iter().any(|address| address.interface != host_facing[0].interface) {
            let list: Vec<String> =
                host_facing.iter().map(|at| format!("{} ({})", at.ip, at.interface)).collect();
            announced.warning = Some(format!(
                "announcing portal addresses on several networks: {}. Set lus_portal_announce or lus_portal to the \
                 addresses that hosts can reach",
                list.join(", ")
            ));
        }
    }
}

/// Keeps this daemon's portals in the map up to date as the node's addresses change.
pub async fn follow(
    finder: PortalFinder,
    store: MapStore,
    health_checks: Arc<HealthChecks>,
    me: InstanceKey,
    maps: watch::Receiver<Arc<LusMap>>,
    registered: Vec<SocketAddr>,
) {
    let mut map = maps.borrow().clone();
    let mut advertised = Announced { portals: registered, ..Announced::default() };
    let mut outages = Outages::default();
    let mut interval = tokio::time::interval(SCAN_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        // The address of a floating portal that was just removed may still be on the interface.
        let before = std::mem::replace(&mut map, maps.borrow().clone());
        let addresses = own_addresses(&[&before, &map]);
        let now = finder.choose(&addresses);
        let subject = HealthSubject::Named("unreachable portals".to_owned());
        match outages.check(&finder, &now, &addresses) {
            Some(text) if health_checks.raise(Code::DaemonPortal, subject.clone(), &text) => warn!("{text}"),
            Some(_) => {}
            None => drop(health_checks.clear(Code::DaemonPortal, &subject)),
        }
        match &now.warning {
            Some(doubt) if health_checks.raise(Code::DaemonPortal, HealthSubject::Daemon, doubt) => {
                warn!("{doubt}")
            }
            Some(_) => {}
            None => drop(health_checks.clear(Code::DaemonPortal, &HealthSubject::Daemon)),
        }
        if (&now.portals, &now.ceph_only) == (&advertised.portals, &advertised.ceph_only) {
            continue;
        }
        let key = (&me.id, me.up_from);
        let update =
            store.update(|map, origin| daemon::announce(map, origin, key, &now.portals, &now.ceph_only));
        match update.await {
            Ok(updated) => {
                info!("{}", updated.message);
                advertised = now;
            }
            // The next scan retries. If the error means that this daemon was declared down, the map watch detects that.
            Err(error) => warn!(%error, "cannot update this daemon's portal addresses in the map"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn finder(listens: &[&str]) -> PortalFinder {
        PortalFinder {
            listens: listens.iter().map(|portal| portal.parse().unwrap()).collect(),
            configured: vec![],
            ceph: None,
            cluster_networks: vec![],
        }
    }

    pub(super) fn addresses(all: &[(&str, &str)]) -> Vec<Address> {
        let address = |(interface, ip): &(&str, &str)| Address {
            interface: (*interface).to_owned(),
            ip: ip.parse().unwrap(),
            has_carrier: true,
        };
        all.iter().map(address).collect()
    }

    fn shown(portals: &[SocketAddr]) -> Vec<String> {
        portals.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn wildcard_portal_expands_to_node_addresses_except_loopback_link_local_and_virtual_bridges() {
        let all = addresses(&[
            ("lo", "127.0.0.1"),
            ("eth0", "10.0.0.1"),
            ("eth0", "10.0.0.2"),
            ("eth0", "169.254.1.1"),
            ("eth0", "fe80::1"),
            ("lo", "::1"),
            ("docker0", "172.17.0.1"),
            ("br-0123456789ab", "172.18.0.1"),
            ("virbr0", "192.168.122.1"),
        ]);
        let found = finder(&["0.0.0.0:3260", "10.0.0.9:3261", "[::]:3260"]).choose(&all);
        assert_eq!(shown(&found.portals), ["10.0.0.1:3260", "10.0.0.2:3260", "10.0.0.9:3261"]);
        assert_eq!((found.ceph_only, found.warning), (vec![], None));
        let alone = finder(&["0.0.0.0:1", "127.0.0.1:1"]).choose(&all[..1]);
        assert_eq!(shown(&alone.portals), ["127.0.0.1:1"]);
        assert!(
            !finder(&["0.0.0.0:3260"]).scan(&[]).portals.iter().any(|portal| portal.ip().is_unspecified())
        );
    }

    #[test]
    fn multihomed_node_omits_cluster_network_and_announces_public_network_only_to_hosts_on_it() {
        let all = addresses(&[("eth0", "10.0.0.1"), ("eth1", "10.1.0.1"), ("eth2", "10.2.0.1")]);
        let mut finder = finder(&["0.0.0.0:3260"]);
        finder.cluster_networks = Network::parse_list("10.2.0.0/16, 2001:db8::/32");
        finder.ceph = Some("10.1.0.1".parse().unwrap());
        let found = finder.choose(&all);
        assert_eq!(shown(&found.portals), ["10.0.0.1:3260", "10.1.0.1:3260"]);
        assert_eq!((shown(&found.ceph_only), found.warning), (vec!["10.1.0.1:3260".to_owned()], None));
        // A node with a single network announces it, even if Ceph uses it.
        for only in 1..3 {
            let found = finder.choose(&all[only..=only]);
            assert_eq!((found.portals.len(), found.ceph_only, found.warning), (1, vec![], None));
        }
        // Without Ceph's address, the daemon cannot tell which network the hosts use, and warns about it.
        finder.ceph = None;
        let message = finder.choose(&all).warning.unwrap();
        assert!(message.contains("10.0.0.1 (eth0), 10.1.0.1 (eth1). Set lus_portal_announce"), "{message}");
    }

    #[test]
    fn a_node_without_ipv4_announces_ipv6() {
        let all = addresses(&[
            ("lo", "127.0.0.1"),
            ("docker0", "172.17.0.1"),
            ("eth0", "fd00::1"),
            ("eth0", "10.0.0.1"),
        ]);
        assert_eq!([2, 3, 4].map(|len| is_ipv6_only(&all[..len])), [false, true, false]);
        let both = finder(&["0.0.0.0:3260", "[::]:3260"]).choose(&all[..3]);
        assert_eq!((shown(&both.portals), both.warning), (vec!["[fd00::1]:3260".to_owned()], None));
    }

    #[test]
    fn configured_portals_override_detection() {
        let mut finder = finder(&["0.0.0.0:3260"]);
        finder.configured = vec!["203.0.113.7:13260".parse().unwrap()];
        let found = finder.choose(&addresses(&[("eth0", "10.0.0.1"), ("eth1", "10.1.0.1")]));
        assert_eq!(found, Announced { portals: finder.configured, ..Announced::default() });
    }

    #[test]
    fn announced_address_that_the_node_does_not_have_is_assumed_to_be_a_nat_address() {
        let advertised = ["0.0.0.0:3260", "127.0.0.1:3260", "203.0.113.7:3260"]
            .map(|advertised| advertised.parse().unwrap());
        assert_eq!(translated(&advertised), ["203.0.113.7".parse::<IpAddr>().unwrap()]);
    }

    #[test]
    fn ip_is_extracted_from_a_rados_client_address() {
        assert_eq!(ip_of(&"v1:10.0.0.1:0/77".parse().unwrap()), "10.0.0.1".parse().ok());
        assert_eq!(ip_of(&"[2001:db8::1]:0/77".parse().unwrap()), "2001:db8::1".parse().ok());
    }
}
