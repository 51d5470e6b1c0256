//! Floating portals: iSCSI addresses that belong to the cluster, and move from one daemon to another.

use std::cmp::Ordering;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::Serialize;

use crate::model::key::InstanceKey;
use crate::model::{DaemonInstance, PlacementReason};
use crate::value::id::{DaemonId, Epoch, InvalidName};
use crate::value::location::Location;
use crate::value::network::Network;
use crate::value::time::Timestamp;

/// Required feature that is set while the map has a floating portal. It keeps out older daemons, which would execute
/// stale commands from a portal's previous holder.
pub(crate) const FLOATING_PORTALS: &str = "floating-portals";
/// The lowest writer level (map format version) that supports floating portals.
pub(crate) const PORTAL_WRITER: u32 = 7;
/// Maximum number of floating portals in the map.
pub const FLOATING_PORTALS_MAX: usize = 64;

/// The address of a floating portal with the prefix length of its subnet, such as `192.0.2.10/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct PortalAddress {
    address: IpAddr,
    prefix: u8,
    #[serde(skip)]
    subnet: Network,
}

impl PortalAddress {
    /// The IP address.
    pub fn ip(&self) -> IpAddr {
        self.address
    }

    /// The prefix length of the subnet.
    pub fn prefix(&self) -> u8 {
        self.prefix
    }

    /// The subnet, in which a daemon needs an interface in order to hold the portal.
    pub fn subnet(&self) -> Network {
        self.subnet
    }
}

impl FromStr for PortalAddress {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let invalid = |why| InvalidName::new("portal address", text, why);
        let bad_form = || invalid("the form is ADDRESS/PREFIX, as in 192.0.2.10/24 or 2001:db8::10/64");
        let (address, prefix) = text.trim().split_once('/').ok_or_else(bad_form)?;
        let address = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
        let address: IpAddr = address.parse().map_err(|_| bad_form())?;
        let prefix: u8 = prefix.parse().map_err(|_| bad_form())?;
        let net = ipnet::IpNet::new(address, prefix)
            .map_err(|_| invalid("the prefix is longer than the address"))?;
        if prefix == 0 || prefix == net.max_prefix_len() {
            return Err(invalid(
                "the prefix must be that of the gateways' subnet, such as /24, and cannot be 0 or that of a single address",
            ));
        }
        let is_special = match address {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
        };
        if is_special || address.is_loopback() || address.is_multicast() || address.is_unspecified() {
            return Err(invalid("it is not a unicast address that hosts can connect to"));
        }
        let has_reserved_ends = prefix < net.max_prefix_len() - 1;
        if has_reserved_ends && (address == net.network() || address.is_ipv4() && address == net.broadcast())
        {
            return Err(invalid("it is the network or broadcast address of its subnet"));
        }
        Ok(Self { address, prefix, subnet: net.to_string().parse()? })
    }
}

impl fmt::Display for PortalAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

/// Identifies a floating portal in the map. Keys sort as text, which is how older versions of LUS sort the keys of
/// kinds that they do not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PortalKey(pub IpAddr);

impl Ord for PortalKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.to_string().cmp(&other.0.to_string())
    }
}

impl PartialOrd for PortalKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A portal whose address is configured on one daemon's node at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FloatingPortal {
    /// The lowest writer level (map format version) that a program needs in order to modify this entry.
    #[serde(skip)]
    pub min_writer: u32,
    /// The address and the prefix length.
    #[serde(flatten)]
    pub address: PortalAddress,
    /// The TCP port.
    pub port: NonZeroU16,
    /// The target portal group tag, which is also the relative target port ID. It is the same on every holder.
    pub portal_group_tag: NonZeroU16,
    /// When the portal was added.
    pub created: Timestamp,
    /// The daemon that should hold the portal whenever it can.
    pub prefer: Option<DaemonId>,
    /// The location whose daemons come next after `prefer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    /// The daemon instance that the portal is placed on. It may no longer be up.
    pub holder: Option<InstanceKey>,
    /// The map epoch of the current placement. Sessions of earlier placements must not execute commands.
    pub since: Epoch,
    /// When the current placement was made.
    pub moved: Timestamp,
    /// Why the current placement was made.
    pub reason: PlacementReason,
    /// The value of `since` for which a holder last configured the address. 0 if no holder ever has.
    pub activated: Epoch,
    /// Daemon instances that failed to activate the portal. They are avoided if possible.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<InstanceKey>,
}

impl FloatingPortal {
    /// The portal's IP address.
    pub fn ip(&self) -> IpAddr {
        self.address.ip()
    }

    /// The address and port that hosts connect to.
    pub fn socket(&self) -> SocketAddr {
        SocketAddr::new(self.ip(), self.port.get())
    }

    /// Whether `daemon` has reported that it has an interface in the portal's subnet, and may configure addresses.
    pub fn is_reachable_from(&self, daemon: &DaemonInstance) -> bool {
        daemon.portal_subnets.contains(&self.address.subnet())
    }

    /// Whether the link of `daemon` to the portal's subnet has only just come back, and may not forward yet.
    pub fn is_settling_on(&self, daemon: &DaemonInstance) -> bool {
        daemon.settling_subnets.contains(&self.address.subnet())
    }

    /// Whether the portal prefers a location that `daemon` does not have.
    pub fn is_away_on(&self, daemon: &DaemonInstance) -> bool {
        self.location.as_ref().is_some_and(|location| !daemon.locations.contains(location))
    }

    /// Whether the portal could be moved to `daemon`.
    pub fn can_move_to(&self, daemon: &DaemonInstance) -> bool {
        daemon.is_eligible() && self.is_reachable_from(daemon) && !self.refused.contains(&daemon.key())
    }
}

impl fmt::Display for FloatingPortal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "portal {} port {} tag {}", self.address, self.port, self.portal_group_tag)?;
        match &self.holder {
            Some(holder) => write!(f, " on {holder} since {} {}", self.since, self.reason)?,
            None => f.write_str(" unplaced")?,
        }
        write!(f, " activated {}", self.activated)?;
        self.location.iter().try_for_each(|location| write!(f, " location {location}"))?;
        self.prefer.iter().try_for_each(|prefer| write!(f, " prefer lus.{prefer}"))
    }
}
