//! The messages between `lusd` and the helper. Each is one packet of JSON.
//!
//! A daemon that restarts in place keeps its helper, which may then be of an older version. So add new variants, and
//! do not change existing ones.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// How long the helper keeps an address that `lusd` does not renew.
pub const LEASE: Duration = Duration::from_secs(2);
/// How long after the start of a probe the address may be added. This stops a daemon that was delayed in between, because
/// another daemon may have the address by then.
pub const PROBE_VALIDITY: Duration = Duration::from_secs(1);
/// The ID of the reply with which the helper reports that it cannot start.
pub const STARTUP_ID: u64 = 0;
/// Maximum size of a message. A longer one is truncated, and so ignored.
pub const MESSAGE_BYTES_MAX: usize = 32 << 10;
/// The number of peers that always fit into one [`Request::Tickle`].
pub const PEERS_MAX: usize = 256;

/// A message with the number that pairs a reply with its request.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope<T> {
    /// Chosen by `lusd`, and repeated in the reply.
    pub id: u64,
    /// The request or the reply.
    pub body: T,
}

/// A request from `lusd`. An [`IpNet`] is a portal's address with the prefix length of its subnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Remove all addresses, and then close all kept sockets.
    Reset,
    /// Find out whether another machine answers for an address.
    Probe {
        /// The address.
        address: IpNet,
        /// How long to wait for an answer, in milliseconds.
        wait_ms: u16,
    },
    /// Add an address for the time of one [`LEASE`]. It must have been probed within [`PROBE_VALIDITY`].
    Add(IpNet),
    /// Extend the lease of an address. Fails if the lease has expired. Also fails, and removes the address, if its
    /// interface can no longer have it.
    Renew(IpAddr),
    /// Remove an address.
    Remove(IpAddr),
    /// No daemon will take this removed address, so its connections need not wait for that.
    NoSuccessor(IpAddr),
    /// Keep the socket that is attached to this message, under the message's ID.
    KeepSocket,
    /// Close the socket that was kept under this ID.
    CloseSocket(u64),
    /// Update the neighbours' caches with a gratuitous ARP request or an unsolicited neighbour advertisement.
    Announce(IpAddr),
    /// Make hosts drop the TCP connections that they had with the portal's previous holder.
    Tickle {
        /// The portal's end of the connections.
        portal: SocketAddr,
        /// The hosts' ends.
        peers: Vec<SocketAddr>,
    },
}

/// The helper's reply to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The request succeeded. For a probe: nobody answered.
    Done,
    /// A probe found that the address is in use. For a renewal, which has succeeded: another machine has claimed the
    /// address since the last one. The text identifies the machine.
    InUse(String),
    /// The lease was renewed, and the interface has a new MAC address.
    MacChanged,
    /// The address was not added, because its probe is too old.
    ProbeAgain,
    /// The request failed for this reason.
    Failed(String),
}

/// Serializes a message.
pub fn encode<T: Serialize>(message: &Envelope<T>) -> Vec<u8> {
    serde_json::to_vec(message).expect("the messages contain only strings and numbers")
}

/// Parses a message. Returns `None` if it is malformed, too long, or of a newer version.
pub fn decode<T: DeserializeOwned>(packet: &[u8]) -> Option<Envelope<T>> {
    serde_json::from_slice(packet).ok().filter(|_| packet.len() <= MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_request_to_make_hosts_drop_stale_tcp_connections_fits_into_one_helper_message() {
        let longest: SocketAddr =
            "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff%4294967295]:65535".parse().unwrap();
        let request = Envelope {
            id: u64::MAX,
            body: Request::Tickle { portal: longest, peers: vec![longest; PEERS_MAX] },
        };
        assert_eq!(decode(&encode(&request)), Some(request));
    }

    #[test]
    fn add_request_has_a_fixed_json_encoding_and_unknown_requests_are_not_decoded() {
        let add = Envelope { id: 7, body: Request::Add("192.0.2.10/24".parse().unwrap()) };
        assert_eq!(encode(&add), br#"{"id":7,"body":{"Add":"192.0.2.10/24"}}"#);
        assert_eq!(decode::<Request>(br#"{"id":7,"body":"Unknown"}"#), None);
    }
}
