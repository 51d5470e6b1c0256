//! The shared key with which daemons authenticate each other. It is stored in [`PEERS_OBJECT`] in the secrets namespace
//! and protected by cephx, so anyone who can read it is trusted as a daemon.

use std::fmt;

use prost::Message;

use crate::map::wire::{Corrupt, message, pb};
use crate::model::BASE_WRITER;

/// Name of the RADOS object that stores the peer key.
pub const PEERS_OBJECT: &str = "lus_peers";
/// Length of the peer key in bytes.
pub const PEER_KEY_BYTES: usize = 32;
/// Maximum number of bytes read from the peer key object.
pub const PEERS_BYTES_MAX: usize = 4096;

/// The secret key for authenticating peer connections. `Debug` does not reveal it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PeerKey([u8; PEER_KEY_BYTES]);

impl PeerKey {
    /// Wraps `bytes`, which must be random.
    pub fn new(bytes: [u8; PEER_KEY_BYTES]) -> Self {
        Self(bytes)
    }

    /// The raw key, for cryptographic use only.
    pub fn expose(&self) -> &[u8; PEER_KEY_BYTES] {
        &self.0
    }

    /// Serializes the key for storage.
    pub fn encode(&self) -> Vec<u8> {
        pb::PeerSecret { min_writer: BASE_WRITER, key: self.0.to_vec() }.encode_to_vec()
    }

    /// Decodes a stored key.
    ///
    /// # Errors
    /// [`Corrupt::Undecodable`].
    pub fn decode(raw: &[u8]) -> Result<Self, Corrupt> {
        let undecodable = |why| Corrupt::Undecodable { key: PEERS_OBJECT.to_owned(), why };
        let stored: pb::PeerSecret = message(raw).map_err(undecodable)?;
        let len = stored.key.len();
        let key = stored.key.try_into().map_err(|_| undecodable(format!("a key of {len} bytes")))?;
        Ok(Self(key))
    }
}

impl fmt::Debug for PeerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_key_round_trips_and_is_hidden_in_debug_output() {
        let key = PeerKey::new([7; PEER_KEY_BYTES]);
        assert_eq!(PeerKey::decode(&key.encode()), Ok(key));
        assert_eq!(format!("{key:?}"), "PeerKey(..)");
        for bad in [&b""[..], b"\x12\x01x", b"\xff"] {
            assert!(PeerKey::decode(bad).is_err(), "{bad:?}");
        }
    }
}
