//! Builds and parses the packets with which the helper probes and announces an address.
//!
//! The two parsers are the helper's only input from the network. They look at the first [`PACKET_BYTES_MAX`] bytes of a
//! packet, and return nothing but a hardware address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use etherparse::{ArpEthIpv4Packet, ArpOperation, ArpPacket, EtherType, Ethernet2Header, TcpHeader};

/// An Ethernet hardware address.
pub type Mac = [u8; 6];

/// The number of bytes that are read of each received packet.
pub const PACKET_BYTES_MAX: usize = 128;

/// ICMPv6 types, options and flags of neighbour discovery (RFC 4861 4.3, 4.4 and 4.6.1).
const SOLICITATION: u8 = 135;
pub(crate) const ADVERTISEMENT: u8 = 136;
const SOURCE_LINK_ADDRESS: u8 = 1;
const TARGET_LINK_ADDRESS: u8 = 2;
const OVERRIDE: u8 = 0x20;

/// Builds the Ethernet frame of a broadcast ARP request. With an unspecified `sender` it is a probe, which updates no
/// cache. With `sender` equal to `target` it is an announcement (RFC 5227 2.1.1 and 2.3).
pub(crate) fn arp_request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let header = Ethernet2Header { source: mac, destination: [0xff; 6], ether_type: EtherType::ARP };
    let request = ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac: mac,
        sender_ipv4: sender.octets(),
        target_mac: [0; 6],
        target_ipv4: target.octets(),
    };
    [&header.to_bytes()[..], &request.to_bytes()[..]].concat()
}

/// If `frame` is an ARP packet whose sender claims `ip`, returns the sender's hardware address.
pub fn arp_claim(frame: &[u8], ip: Ipv4Addr) -> Option<Mac> {
    let (header, payload) = Ethernet2Header::from_slice(frame).ok()?;
    let packet = ArpPacket::from_slice(payload).ok()?.try_eth_ipv4().ok()?;
    (header.ether_type == EtherType::ARP && packet.sender_ipv4_addr() == ip).then_some(packet.sender_mac)
}

/// Builds an ICMPv6 neighbour discovery message. The kernel fills in the checksum.
fn neighbour_message(kind: u8, flags: u8, target: Ipv6Addr, option: u8, mac: Mac) -> Vec<u8> {
    [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets(), &[option, 1], &mac].concat()
}

/// Builds a neighbour solicitation for `target`, and returns it with the solicited-node multicast group to send it to.
pub(crate) fn solicitation(mac: Mac, target: Ipv6Addr) -> (Vec<u8>, Ipv6Addr) {
    let group =
        Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0) | Ipv6Addr::from_bits(target.to_bits() & 0xff_ffff);
    (neighbour_message(SOLICITATION, 0, target, SOURCE_LINK_ADDRESS, mac), group)
}

/// Builds an unsolicited neighbour advertisement for `target`, and returns it with the all-nodes multicast group.
pub(crate) fn advertisement(mac: Mac, target: Ipv6Addr) -> (Vec<u8>, Ipv6Addr) {
    let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    (neighbour_message(ADVERTISEMENT, OVERRIDE, target, TARGET_LINK_ADDRESS, mac), all_nodes)
}

/// If the ICMPv6 `message` is a neighbour advertisement for `ip`, returns the hardware address that it advertises. The
/// answer to a multicast solicitation always has one (RFC 4861 4.4).
pub fn advertised_claim(message: &[u8], ip: Ipv6Addr) -> Option<Mac> {
    let (header, rest) = message.split_first_chunk::<8>()?;
    let (target, mut options) = rest.split_first_chunk::<16>()?;
    if header[0] != ADVERTISEMENT || *target != ip.octets() {
        return None;
    }
    loop {
        match *options {
            [TARGET_LINK_ADDRESS, 1, ref rest @ ..] => return rest.first_chunk().copied(),
            [_, units @ 1..=u8::MAX, ..] => options = options.get(usize::from(units) * 8..)?,
            _ => return None,
        }
    }
}

/// Applies [`arp_claim`] or [`advertised_claim`], depending on the family of `ip`.
pub(crate) fn claim(packet: &[u8], ip: IpAddr) -> Option<Mac> {
    match ip {
        IpAddr::V4(ip) => arp_claim(packet, ip),
        IpAddr::V6(ip) => advertised_claim(packet, ip),
    }
}

/// Builds a "tickle": a TCP ACK from `portal` to `peer` with sequence numbers that are almost certainly wrong. The peer
/// responds with an ACK that has the right numbers (RFC 9293 3.10.7.4). If this node has no such connection, its kernel
/// answers that with a reset, which the peer accepts. A connection that does exist here is not harmed.
pub(crate) fn tickle(portal: SocketAddr, peer: SocketAddr) -> Option<Vec<u8>> {
    let mut header = TcpHeader::new(portal.port(), peer.port(), 0, u16::MAX);
    header.ack = true;
    header.checksum = match (portal.ip(), peer.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            header.calc_checksum_ipv4_raw(from.octets(), to.octets(), &[]).ok()?
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            header.calc_checksum_ipv6_raw(from.octets(), to.octets(), &[]).ok()?
        }
        _ => return None,
    };
    Some(header.to_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 9];

    #[test]
    fn arp_or_ndp_announcement_is_parsed_as_a_claim_to_the_ip_address_but_a_probe_is_not() {
        let (v4, v6) = (Ipv4Addr::new(192, 0, 2, 10), "2001:db8::12:3456".parse().unwrap());
        assert_eq!(arp_claim(&arp_request(MAC, v4, v4), v4), Some(MAC));
        assert_eq!(arp_claim(&arp_request(MAC, Ipv4Addr::UNSPECIFIED, v4), v4), None);
        assert_eq!(advertised_claim(&advertisement(MAC, v6).0, v6), Some(MAC));
        assert_eq!(advertised_claim(&advertisement(MAC, v6).0, Ipv6Addr::LOCALHOST), None);
        let (probe, group) = solicitation(MAC, v6);
        assert_eq!((advertised_claim(&probe, v6), group.to_string().as_str()), (None, "ff02::1:ff12:3456"));
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(12), failure_persistence: None, ..Config::default() })]

        #[test]
        fn mac_address_parsed_from_a_corrupted_arp_or_ndp_packet_is_made_of_bytes_of_that_packet(tail in prop::collection::vec(0u8..4, 0..PACKET_BYTES_MAX), keep in 0..42usize) {
            let (v4, v6) = (Ipv4Addr::new(0, 0, 0, 1), Ipv6Addr::LOCALHOST);
            let damage = |mut packet: Vec<u8>| {
                packet.truncate(keep);
                packet.extend(&tail);
                packet
            };
            let (frame, message) = (damage(arp_request(MAC, v4, v4)), damage(advertisement(MAC, v6).0));
            for (claim, packet) in [(arp_claim(&frame, v4), &frame), (advertised_claim(&message, v6), &message)] {
                prop_assert!(claim.is_none_or(|mac| packet.windows(6).any(|bytes| bytes == mac)));
            }
        }
    }
}
