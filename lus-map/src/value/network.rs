//! IP networks in CIDR notation. Used for address rules, portal restrictions, `lus api --trusted` and Ceph's `cluster_network`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Serialize, Serializer};

use crate::value::id::InvalidName;

/// Maximum input length in bytes. An IPv6 address with a prefix length needs at most 49.
const TEXT_BYTES_MAX: usize = 64;
/// Bits that precede the IPv4 address in an IPv4-mapped IPv6 address.
const MAPPED_PREFIX_BITS: u8 = 96;

/// An IP network. A bare address is a network of one address. Host bits are cleared, as Ceph does: `192.0.2.1/24` is
/// `192.0.2.0/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Network(IpNet);

impl Network {
    /// Whether `ip` is in this network. An IPv4-mapped address counts as IPv4.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.contains(&ip.to_canonical())
    }

    /// Whether every address of `other` is in this network.
    pub fn covers(&self, other: &Self) -> bool {
        self.0.contains(&other.0)
    }

    /// Whether the two networks have an address in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.covers(other) || other.covers(self)
    }

    /// Parses a network list from a Ceph option, such as `10.1.0.0/16, 2001:db8::/32`. Invalid entries are skipped.
    pub fn parse_list(text: &str) -> Vec<Self> {
        let entries = text.split([',', ';', ' ', '\t']).filter(|entry| entry.contains('/'));
        entries.filter_map(|entry| entry.parse().ok()).collect()
    }
}

impl FromStr for Network {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let bad_form =
            || InvalidName::new("network", text, "the form is ADDRESS or ADDRESS/BITS, without a port");
        if text.len() > TEXT_BYTES_MAX {
            return Err(bad_form());
        }
        let (address, bits) = match text.trim().split_once('/') {
            Some((address, bits)) => (address, Some(bits)),
            None => (text.trim(), None),
        };
        let given: IpAddr = address.parse().map_err(|_| bad_form())?;
        let ip = given.to_canonical();
        let Some(bits) = bits else { return Ok(Self(ip.into())) };
        let bits = match bits.parse::<u8>().map_err(|_| bad_form())? {
            bits @ MAPPED_PREFIX_BITS.. if ip != given => bits - MAPPED_PREFIX_BITS,
            bits => bits,
        };
        let too_long = |_| InvalidName::new("network", text, "the prefix is longer than the address");
        Ok(Self(IpNet::new(ip, bits).map_err(too_long)?.trunc()))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.prefix_len() == self.0.max_prefix_len() { self.0.addr().fmt(f) } else { self.0.fmt(f) }
    }
}

impl Serialize for Network {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_parsed_normalized_and_matched_against_addresses() {
        for (network, inside, outside) in [
            ("192.0.2.0/24", "192.0.2.255", "192.0.3.0"),
            ("192.0.2.7", "::ffff:192.0.2.7", "192.0.2.6"),
            ("0.0.0.0/0", "203.0.113.1", "::1"),
            ("::/0", "2001:db8::1", "192.0.2.1"),
            ("2001:db8::/32", "2001:db8:ffff::1", "2001:db9::"),
            ("2001:db8::7", "2001:db8::7", "2001:db8::8"),
            ("10.0.0.0/7", "11.255.0.1", "12.0.0.0"),
        ] {
            let of: Network = network.parse().unwrap();
            assert_eq!(of.to_string(), network);
            assert!(
                of.contains(inside.parse().unwrap()) && !of.contains(outside.parse().unwrap()),
                "{network}"
            );
        }
        for (text, canonical) in [
            ("192.0.2.7/32", "192.0.2.7"),
            ("192.0.2.1/24", "192.0.2.0/24"),
            (" 2001:DB8::1/32", "2001:db8::/32"),
            ("::ffff:192.0.2.0/120", "192.0.2.0/24"),
        ] {
            assert_eq!(text.parse::<Network>().unwrap().to_string(), canonical);
        }
        for bad in [
            "",
            "x",
            "192.0.2",
            "192.0.2.1:3260",
            "192.0.2.0/33",
            "192.0.2.0/",
            "192.0.2.0/-1",
            "192.0.2.0/24/1",
            "::/129",
            "/8",
        ] {
            assert!(bad.parse::<Network>().is_err(), "{bad}");
        }
    }

    #[test]
    fn ceph_network_list_is_parsed_skipping_invalid_entries() {
        let list = Network::parse_list("10.1.0.7/16,0.0.0.0/33, nonsense; 2001:db8::/32");
        assert_eq!(list.iter().map(Network::to_string).collect::<Vec<_>>(), ["10.1.0.0/16", "2001:db8::/32"]);
    }

    proptest::proptest! {
        #![proptest_config(crate::testing::seeded(256))]

        #[test]
        fn network_contains_exactly_the_addresses_with_its_prefix(ip: u32, bits in 0..=32u32, flipped in 0..32u32) {
            let address = |bits: u32| IpAddr::V4(bits.into());
            let network: Network = format!("{}/{bits}", address(ip)).parse().unwrap();
            assert_eq!(network.to_string().parse(), Ok(network));
            assert_eq!(network.contains(address(ip ^ (1 << (31 - flipped)))), flipped >= bits);
        }
    }
}
