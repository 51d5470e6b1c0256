//! Revision 1 of Ceph's messenger protocol msgr2 (`doc/dev/msgr2.rst` in Ceph), as a lossy client.
//!
//! A lossy client never resumes a session: after any error the caller closes the socket and starts a new session.
//! Compression is not offered.
//!
//! ```text
//! socket > Reader (frames) > Handshake, then Connection (messages) > osd::Session or monitor::Session
//! socket < Writer (frames) <-----------------------------------------'
//! ```

mod connection;
mod frame;
mod handshake;
mod reader;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use connection::{Connection, Incoming, MessageType, Sender};
pub(crate) use handshake::{Authenticator, Endpoints, OwnAddresses, Secrets};
pub(crate) use reader::Limits;

use crate::encoding::DecodeError;

/// The longest front segment of a message. Messages with OSD maps are the largest.
pub const FRONT_BYTES_MAX: usize = 64 << 20;
/// The longest data segment of a message, and so the longest read.
pub const DATA_BYTES_MAX: usize = 32 << 20;
/// The longest control frame or message header. The largest one carries two cephx tickets with their capabilities.
pub const CONTROL_BYTES_MAX: usize = 256 << 10;

/// Ceph's numbers for the kinds of entities. cephx uses them for services too.
pub(crate) mod entity {
    pub(crate) const MONITOR: u8 = 0x01;
    pub(crate) const OSD: u8 = 0x04;
    pub(crate) const CLIENT: u8 = 0x08;
    pub(crate) const AUTH: u8 = 0x20;
}

/// The protection of a connection after authentication.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Mode {
    /// CRC-32C checksums only.
    Crc = 1,
    /// Encryption and authentication with AES-128-GCM.
    Secure = 2,
}

/// A message from a daemon, with verified checksums.
#[derive(Debug)]
pub struct Message<'a> {
    /// The message type.
    pub kind: u16,
    /// The encoding version of `front`.
    pub version: u16,
    /// The oldest version whose decoder can read `front`.
    pub oldest_compatible: u16,
    /// The transaction ID.
    pub tid: u64,
    /// The encoded fields, or `None` if they exceeded the session's buffer limit and were discarded.
    pub front: Option<&'a [u8]>,
    /// The bulk data.
    pub data: bytes::Bytes,
}

impl<'a> Message<'a> {
    /// Returns the front segment if a decoder for `versions` can read it.
    pub(crate) fn fields(
        &self,
        name: &'static str,
        versions: std::ops::RangeInclusive<u16>,
    ) -> Result<&'a [u8], Error> {
        if self.version < *versions.start() || self.oldest_compatible > *versions.end() {
            return Err(DecodeError::Version { name, version: self.version.min(255) as u8 }.into());
        }
        self.front.ok_or(Error::TooLong(name))
    }
}

/// The reason why a session ended. Every error is final: the caller closes the socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The peer's banner is not that of msgr2.1, or requires an unknown extension.
    #[error("the peer does not speak revision 1 of msgr2")]
    Banner,
    /// A CRC does not match.
    #[error("wrong checksum in a frame")]
    Checksum,
    /// A GCM tag does not match.
    #[error("an encrypted frame failed authentication")]
    Decryption,
    /// The named part exceeds its limit.
    #[error("{0} is too long")]
    TooLong(&'static str),
    /// A frame or message is malformed.
    #[error("malformed message: {0}")]
    Decode(#[from] DecodeError),
    /// A frame with this tag is not allowed in the session's state.
    #[error("unexpected frame with tag {0}")]
    UnexpectedFrame(u8),
    /// The peer broke the named rule of the protocol.
    #[error("protocol violation: {0}")]
    Protocol(&'static str),
    /// Another daemon than the intended one answered.
    #[error("a different daemon answered at this address")]
    WrongPeer,
    /// One end requires these feature bits, and the other lacks them.
    #[error("missing Ceph features {0:#x}")]
    MissingFeatures(u64),
    /// The configuration leaves nothing to offer: for example, cephx without a key, or `none` without crc mode.
    #[error("no usable combination of authentication method, key and connection mode")]
    NoMethod,
    /// The peer chose a connection mode that was not offered.
    #[error("the peer chose connection mode {0}, which was not offered")]
    ModeNotOffered(u32),
    /// The peer refused authentication with this negative errno: -13 for a wrong key or an expired ticket, -95 if it
    /// accepts none of the methods or modes.
    #[error("authentication refused with error {0}")]
    Refused(i32),
    /// The peer did not prove that it knows the key.
    #[error("the peer failed authentication: invalid {0}")]
    Unauthentic(&'static str),
}
