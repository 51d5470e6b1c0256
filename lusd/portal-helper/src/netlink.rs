//! Adds and removes addresses and their local routes through rtnetlink.

use std::io;
use std::net::Ipv6Addr;

use ipnet::IpNet;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, CacheInfo};
use netlink_packet_route::link::{AfSpecInet, AfSpecUnspec, InetDevConf, LinkAttribute, LinkMessage};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use nix::libc::{RT_TABLE_LOCAL, RTM_DELADDR, RTMGRP_IPV4_IFADDR};

use crate::protocol::LEASE;

/// The lifetime of an address in the kernel, in seconds. It matters only if the helper is stopped or killed, as with its
/// container. This node then refuses the hosts until the lifetime ends. libiscsi retries after 1, 3 and 6 s, so one more
/// second would double its pause.
const LIFETIME_S: u32 = LEASE.as_secs() as u32;
/// Maximum number of notifications that are read at a time.
const EVENTS_MAX: usize = 256;
/// Buffer size for one notification about an address, which has about 100 bytes.
const EVENT_BYTES_MAX: usize = 1024;

fn describe(interface: u32, address: IpNet) -> AddressMessage {
    let (mut message, ip) = (AddressMessage::default(), address.addr());
    message.header.family = if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    message.header.prefix_len = address.prefix_len();
    message.header.index = interface;
    message.attributes = vec![AddressAttribute::Local(ip), AddressAttribute::Address(ip)];
    message
}

/// Adds the address, or restarts its lifetime.
pub(crate) fn set_address(interface: u32, address: IpNet) -> io::Result<()> {
    let mut message = describe(interface, address);
    let mut lifetimes = CacheInfo::default();
    // A preferred lifetime of 0 marks the address as deprecated, so that IPv6 does not choose it as a source.
    (lifetimes.ifa_valid, lifetimes.ifa_preferred) = (LIFETIME_S, 0);
    message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
    if address.addr().is_ipv6() {
        // The daemon has already probed for the address. The kernel's own duplicate address detection takes a second.
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute));
    }
    request(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
}

pub(crate) fn remove_address(interface: u32, address: IpNet) -> io::Result<()> {
    request(RouteNetlinkMessage::DelAddress(describe(interface, address)), 0)
}

/// Makes the interface keep its secondary IPv4 addresses when their primary one is removed.
pub(crate) fn promote_secondaries(interface: u32) -> io::Result<()> {
    let (mut message, mut settings) = (LinkMessage::default(), InetDevConf::default());
    message.header.index = interface;
    // Only the settings that are not 0 are sent.
    settings.promote_secondaries = 1;
    let inet = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)]);
    message.attributes = vec![LinkAttribute::AfSpecUnspec(vec![inet])];
    request(RouteNetlinkMessage::SetLink(message), 0)
}

fn local_route(interface: u32, ip: Ipv6Addr, protocol: RouteProtocol) -> RouteMessage {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    (header.address_family, header.destination_prefix_length) = (AddressFamily::Inet6, 128);
    (header.table, header.kind, header.protocol) = (RT_TABLE_LOCAL, RouteType::Local, protocol);
    message.attributes =
        vec![RouteAttribute::Destination(RouteAddress::Inet6(ip)), RouteAttribute::Oif(interface)];
    message
}

/// Replaces the kernel's local route for `ip` by one with the preferred source `source` and the lifetime of an address.
pub(crate) fn set_local_route(interface: u32, ip: Ipv6Addr, source: Ipv6Addr) -> io::Result<()> {
    let mut route = local_route(interface, ip, RouteProtocol::Static);
    route.attributes.extend([
        RouteAttribute::PrefSource(RouteAddress::Inet6(source)),
        RouteAttribute::Expires(LIFETIME_S),
    ]);
    request(RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)?;
    // The kernel's route has the metric 0, which no other can have. It appears a moment after the address.
    let _ = request(RouteNetlinkMessage::DelRoute(local_route(interface, ip, RouteProtocol::Kernel)), 0);
    Ok(())
}

pub(crate) fn remove_local_route(interface: u32, ip: Ipv6Addr) -> io::Result<()> {
    request(RouteNetlinkMessage::DelRoute(local_route(interface, ip, RouteProtocol::Static)), 0)
}

/// A subscription to the changes of the node's IPv4 addresses.
pub(crate) struct AddressEvents(pub(crate) Socket);

impl AddressEvents {
    pub(crate) fn subscribe() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind(&SocketAddr::new(0, RTMGRP_IPV4_IFADDR as u32))?;
        socket.set_non_blocking(true)?;
        Ok(Self(socket))
    }

    /// Reads the queued notifications. Returns true if an address was removed, or if notifications were lost.
    pub(crate) fn take_removals(&self) -> bool {
        let (mut buffer, mut removed) = ([0; EVENT_BYTES_MAX], false);
        for _ in 0..EVENTS_MAX {
            removed |= match self.0.recv(&mut &mut buffer[..], 0) {
                Ok(_) => NetlinkBuffer::new(&buffer).message_type() == RTM_DELADDR,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => true,
            };
        }
        removed
    }
}

/// Sends a request to the kernel and reads its acknowledgement.
fn request(message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.send_to(&bytes, &SocketAddr::new(0, 0), 0)?;
    let (reply, _) = socket.recv_from_full()?;
    match NetlinkMessage::<RouteNetlinkMessage>::deserialize(&reply).map_err(io::Error::other)?.payload {
        NetlinkPayload::Error(error) if error.code.is_some() => Err(error.to_io()),
        _ => Ok(()),
    }
}
