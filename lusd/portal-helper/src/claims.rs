//! Notices when another machine claims an address by ARP or neighbour discovery.

use std::io::{self, Read};
use std::net::IpAddr;

use etherparse::EtherType;
use nix::libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, SKF_AD_IFINDEX, SKF_AD_OFF};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::packets::{self, ADVERTISEMENT, Mac, PACKET_BYTES_MAX};

/// Maximum number of packets that are read at a time, so that a flood cannot delay the expiry of a lease.
const PACKETS_MAX: usize = 512;
/// The offset of the sender's IP address in an Ethernet frame with an ARP packet.
const ARP_SENDER: u32 = 28;
/// The offset of the last four bytes of the target address in a neighbour advertisement.
const TARGET_END: u32 = 20;

/// A socket that queues the claims for one address on one interface.
pub(crate) struct ClaimWatch {
    ip: IpAddr,
    /// `None` only while this is being dropped.
    socket: Option<Socket>,
}

/// Builds a socket filter that accepts a packet if each field, given by its size and offset, has the given value.
fn filter(fields: &[(u32, u32, u32)]) -> Vec<SockFilter> {
    let instruction = |code: u32, skip_if_true, value| SockFilter::new(code as u16, skip_if_true, 0, value);
    let require = |&(size, offset, value): &(u32, u32, u32)| {
        [
            instruction(BPF_LD | BPF_ABS | size, 0, offset),
            instruction(BPF_JMP | BPF_JEQ, 1, value),
            instruction(BPF_RET, 0, 0),
        ]
    };
    fields.iter().flat_map(require).chain([instruction(BPF_RET, 0, u32::MAX)]).collect()
}

impl ClaimWatch {
    pub(crate) fn open(interface: u32, ip: IpAddr) -> io::Result<Self> {
        // The filter also selects the interface, because binding a packet socket blocks for tens of milliseconds.
        let on_interface = (BPF_W, (SKF_AD_OFF + SKF_AD_IFINDEX) as u32, interface);
        let (domain, protocol, filter) = match ip {
            IpAddr::V4(ip) => (
                Domain::PACKET,
                Protocol::from(i32::from(EtherType::ARP.0.to_be())),
                filter(&[on_interface, (BPF_W, ARP_SENDER, ip.to_bits())]),
            ),
            IpAddr::V6(ip) => (
                Domain::IPV6,
                Protocol::ICMPV6,
                filter(&[
                    on_interface,
                    (BPF_B, 0, ADVERTISEMENT.into()),
                    (BPF_W, TARGET_END, ip.to_bits() as u32),
                ]),
            ),
        };
        let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
        socket.attach_filter(&filter)?;
        Ok(Self { ip, socket: Some(socket) })
    }

    /// Returns the hardware addresses that have claimed the address since the last call. Never blocks.
    pub(crate) fn take_claims(&self) -> Vec<Mac> {
        let mut buffer = [0; PACKET_BYTES_MAX];
        let read = || {
            let len = self.socket.as_ref()?.read(&mut buffer).ok()?;
            Some(packets::claim(&buffer[..len], self.ip))
        };
        std::iter::from_fn(read).take(PACKETS_MAX).flatten().collect()
    }
}

impl Drop for ClaimWatch {
    fn drop(&mut self) {
        // Closing a packet socket blocks too.
        let socket = self.socket.take();
        let _ = std::thread::Builder::new().spawn(move || drop(socket));
    }
}
