//! The node's network interfaces. Listing them needs no privilege, so `lusd` uses this module too.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, SockaddrStorage};
use socket2::{Domain, Socket, Type};

use crate::packets::Mac;

/// The hardware type of Ethernet (`ARPHRD_ETHER`). Bonds, VLANs and bridges have it too.
const ETHERNET: u16 = 1;

/// An Ethernet interface that is up and has a carrier.
#[derive(Clone, Copy, Debug)]
pub struct Interface {
    pub(crate) link: LinkAddr,
    pub(crate) index: u32,
    pub(crate) mac: Mac,
    /// The node's own address in the portal's subnet.
    pub(crate) own: IpNet,
}

/// A snapshot of the node's interfaces and their addresses.
#[derive(Debug)]
pub struct Interfaces(Vec<InterfaceAddress>);

fn ip_of(address: Option<&SockaddrStorage>) -> Option<IpAddr> {
    let v4 = address?.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
    v4.or_else(|| address?.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
}

/// Returns the IP address of an entry with its prefix length.
fn net_of(entry: &InterfaceAddress) -> Option<IpNet> {
    IpNet::with_netmask(ip_of(entry.address.as_ref())?, ip_of(entry.netmask.as_ref())?).ok()
}

/// Returns the source address that the kernel chooses for `destination`. Sends no packet.
pub(crate) fn source_for(destination: IpAddr) -> Option<IpAddr> {
    let destination = SocketAddr::new(destination, 1);
    let socket = Socket::new(Domain::for_address(destination), Type::DGRAM, None).ok()?;
    socket.connect(&destination.into()).ok()?;
    Some(socket.local_addr().ok()?.as_socket()?.ip())
}

impl Interfaces {
    /// Reads the interfaces from the kernel.
    ///
    /// # Errors
    /// The error of `getifaddrs`, for example when the process is out of file descriptors.
    pub fn scan() -> io::Result<Self> {
        Ok(Self(getifaddrs()?.collect()))
    }

    /// Returns the interface for a floating portal: one that has another address in the portal's subnet, and whose own
    /// subnet contains the portal.
    pub fn in_subnet_of(&self, portal: IpNet) -> Option<Interface> {
        self.candidates(portal).next()
    }

    /// Lists the interfaces that can have `portal`, once for each of their own addresses in its subnet.
    pub(crate) fn candidates(&self, portal: IpNet) -> impl Iterator<Item = Interface> {
        let is_routed = !self.routes_without_carrier(portal);
        let working = self.neighbours(portal).filter(move |(entry, _)| {
            is_routed && entry.flags.contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING)
        });
        working.filter_map(move |(entry, own)| {
            let link = self.link_of(entry).filter(|link| link.hatype() == ETHERNET)?;
            let index = u32::try_from(link.ifindex()).ok()?;
            Some(Interface { link, index, mac: link.addr()?, own: self.primary(index, own)? })
        })
    }

    /// Lists the node's other addresses in the subnet of `portal`. Host addresses (/32 and /128) do not count.
    fn neighbours(&self, portal: IpNet) -> impl Iterator<Item = (&InterfaceAddress, IpNet)> {
        self.0.iter().filter_map(|entry| Some((entry, net_of(entry)?))).filter(move |(_, own)| {
            own.prefix_len() < own.max_prefix_len()
                && own.addr() != portal.addr()
                && portal.contains(&own.addr())
                && own.contains(&portal.addr())
        })
    }

    /// Whether packets for the subnet of `portal` leave through an interface that has no carrier. Unless the sysctl
    /// `ignore_routes_with_linkdown` is set, Linux keeps using such a route, and a second interface is then of no use.
    fn routes_without_carrier(&self, portal: IpNet) -> bool {
        let (working, dead): (Vec<_>, Vec<_>) =
            self.neighbours(portal).partition(|(entry, _)| entry.flags.contains(InterfaceFlags::IFF_RUNNING));
        dead.iter().filter(|(_, own)| working.iter().all(|(_, other)| other.addr() != own.addr())).any(
            |(_, own)| {
                let remote = own.hosts().skip(1).find(|ip| !self.has_ip(*ip));
                remote.and_then(source_for) == Some(own.addr())
            },
        )
    }

    /// Looks up the interface of an address by its label, such as `eth0` or `eth0:1`.
    fn link_of(&self, address: &InterfaceAddress) -> Option<LinkAddr> {
        let name = address.interface_name.split(':').next()?;
        let mut entries = self.0.iter().filter(|entry| entry.interface_name == name);
        entries.find_map(|entry| entry.address.as_ref()?.as_link_addr().copied())
    }

    /// Returns the first address that the interface `index` has with the subnet and prefix length of `address`.
    fn primary(&self, index: u32, address: IpNet) -> Option<IpNet> {
        self.0.iter().find_map(|entry| {
            let found = net_of(entry).filter(|found| found.trunc() == address.trunc())?;
            (self.link_of(entry)?.ifindex() == index as usize).then_some(found)
        })
    }

    /// Whether the interface `index` has `address` as a primary IPv4 address.
    pub(crate) fn is_primary(&self, index: u32, address: IpNet) -> bool {
        self.primary(index, address) == Some(address)
    }

    /// Whether any interface has the address `ip`.
    pub fn has_ip(&self, ip: IpAddr) -> bool {
        self.0.iter().any(|entry| ip_of(entry.address.as_ref()) == Some(ip))
    }

    /// Whether any interface has the hardware address `mac`.
    pub(crate) fn has_mac(&self, mac: Mac) -> bool {
        self.0
            .iter()
            .any(|entry| entry.address.as_ref().and_then(|at| at.as_link_addr()?.addr()) == Some(mac))
    }

    /// Like [`in_subnet_of`](Self::in_subnet_of), but with an error for the administrator.
    pub(crate) fn require(&self, portal: IpNet) -> io::Result<Interface> {
        let missing =
            || io::Error::other(format!("no Ethernet interface with a carrier is in {}", portal.trunc()));
        self.in_subnet_of(portal).ok_or_else(missing)
    }
}
