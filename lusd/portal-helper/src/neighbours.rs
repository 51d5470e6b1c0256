//! Sends probes, announcements and tickles through raw sockets.
//!
//! Closing a packet socket blocks for tens of milliseconds, so that happens neither on the main thread nor before a reply.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use etherparse::EtherType;
use ipnet::IpNet;
use socket2::{Domain, Protocol, Socket, Type};

use crate::interfaces::{Interface, Interfaces};
use crate::packets::{self, Mac, PACKET_BYTES_MAX};

/// The number of requests in one probe, in case some are lost.
const PROBE_REQUESTS: u32 = 3;
/// Receivers discard neighbour discovery messages with any other hop limit (RFC 4861 7.1).
const HOP_LIMIT: u32 = 255;
/// How long a send may wait for buffer space. The main thread also expires the leases, so it must not block for long.
const SEND_TIMEOUT: Duration = Duration::from_millis(10);

/// Opens a socket for ARP or ICMPv6 on `interface`, depending on the family of `ip`. The ARP socket receives only if
/// `receives` is set.
fn open(interface: &Interface, ip: IpAddr, receives: bool) -> io::Result<Socket> {
    let socket = if ip.is_ipv4() {
        let arp = Protocol::from(i32::from(EtherType::ARP.0.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, receives.then_some(arp))?;
        nix::sys::socket::bind(socket.as_raw_fd(), &interface.link)?;
        socket
    } else {
        let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
        socket.set_multicast_hops_v6(HOP_LIMIT)?;
        socket.set_multicast_loop_v6(false)?;
        socket
    };
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    Ok(socket)
}

fn multicast(
    socket: &Socket,
    interface: &Interface,
    (message, group): (Vec<u8>, Ipv6Addr),
) -> io::Result<usize> {
    socket.send_to(&message, &SocketAddrV6::new(group, 0, 0, interface.index).into())
}

/// Names the machine with the hardware address `mac` for the administrator.
pub(crate) fn describe(mac: Mac) -> String {
    format!("the machine with MAC address {}", mac.map(|byte| format!("{byte:02x}")).join(":"))
}

/// Asks the subnet who has `address`, and describes the machine that answers within `wait`. `held` is its interface if the
/// helper has added the address itself. The socket is left in `opened`, for the caller to close.
pub(crate) fn probe(
    address: IpNet,
    held: Option<Interface>,
    wait: Duration,
    opened: &mut Option<Socket>,
) -> io::Result<Option<String>> {
    let (interfaces, ip) = (Interfaces::scan()?, address.addr());
    if held.is_none() && interfaces.has_ip(ip) {
        return Ok(Some("this node".to_owned()));
    }
    let interface = held.map_or_else(|| interfaces.require(address), Ok)?;
    let socket = &*opened.insert(open(&interface, ip, true)?);
    for _ in 0..PROBE_REQUESTS {
        match ip {
            IpAddr::V4(ip) => socket.send(&packets::arp_request(interface.mac, Ipv4Addr::UNSPECIFIED, ip))?,
            IpAddr::V6(ip) => multicast(socket, &interface, packets::solicitation(interface.mac, ip))?,
        };
        // Linux answers ARP on every interface, so an answer may come from another interface of this node.
        if let Some(mac) = await_claim(socket, ip, wait / PROBE_REQUESTS, |mac| !interfaces.has_mac(mac))? {
            return Ok(Some(describe(mac)));
        }
    }
    Ok(None)
}

/// Reads packets for the time `wait`, and returns the first hardware address that claims `ip` and passes `is_foreign`.
fn await_claim(
    mut socket: &Socket,
    ip: IpAddr,
    wait: Duration,
    is_foreign: impl Fn(Mac) -> bool,
) -> io::Result<Option<Mac>> {
    let (until, mut buffer) = (Instant::now() + wait, [0; PACKET_BYTES_MAX]);
    loop {
        // A timeout of zero would mean no timeout. Read at least once, in case this thread was delayed.
        let left = until.saturating_duration_since(Instant::now());
        socket.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        let claim = match socket.read(&mut buffer) {
            Ok(len) => packets::claim(&buffer[..len], ip),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
            Err(error) if error.kind() == ErrorKind::Interrupted => None,
            Err(error) => return Err(error),
        };
        let claim = claim.filter(|mac| is_foreign(*mac));
        if claim.is_some() || left.is_zero() {
            return Ok(claim);
        }
    }
}

/// Sends announcements. It keeps one send-only ARP socket for each interface, by the interface's index.
#[derive(Default)]
pub(crate) struct Announcer(HashMap<u32, Socket>);

impl Announcer {
    /// Tells all machines in the subnet that `ip` is now on `interface`.
    pub(crate) fn announce(&mut self, interface: &Interface, ip: IpAddr) -> io::Result<()> {
        let sent = match (ip, self.0.entry(interface.index)) {
            (IpAddr::V6(v6), _) => {
                multicast(&open(interface, ip, false)?, interface, packets::advertisement(interface.mac, v6))
            }
            (IpAddr::V4(v4), Entry::Occupied(socket)) => {
                socket.get().send(&packets::arp_request(interface.mac, v4, v4))
            }
            (IpAddr::V4(v4), Entry::Vacant(slot)) => {
                slot.insert(open(interface, ip, false)?).send(&packets::arp_request(interface.mac, v4, v4))
            }
        };
        sent.map(drop)
    }
}

/// Sends a [tickle](packets::tickle) to each peer. An unreachable peer is skipped.
pub(crate) fn tickle(portal: SocketAddr, peers: &[SocketAddr]) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(portal), Type::RAW, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    // A raw socket has no ports, and IPv6 would read the port as a protocol number.
    socket.bind(&SocketAddr::new(portal.ip(), 0).into())?;
    for peer in peers {
        if let Some(segment) = packets::tickle(portal, *peer) {
            let _ = socket.send_to(&segment, &SocketAddr::new(peer.ip(), 0).into());
        }
    }
    Ok(())
}
