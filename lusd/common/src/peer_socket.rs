//! A connection between two daemons after its handshake, as the links pass it to a shard.
//!
//! If it is encrypted, it carries records: a length of [`LENGTH_BYTES`] in little endian, and then that many bytes of data and tag.

use std::fmt::Debug;
use std::io;
use std::net::TcpStream;

/// Size of a record's length field.
pub const LENGTH_BYTES: usize = 4;
/// Maximum data in a record: the Noise message limit less the tag, rounded down to a multiple of the disk block size.
pub const RECORD_BYTES_MAX: usize = 60 * 1024;
/// Size of the authentication tag of an encrypted record.
pub const TAG_BYTES: usize = 16;

/// Encrypts and decrypts the records of one connection in place, in their order. A record has at least [`TAG_BYTES`].
pub trait RecordCipher: Send + Debug {
    /// Encrypts the next outgoing record, whose last [`TAG_BYTES`] get the tag.
    ///
    /// # Errors
    /// The record is too long.
    fn seal(&mut self, record: &mut [u8]) -> io::Result<()>;

    /// Decrypts the next incoming record. Its data precedes the last [`TAG_BYTES`].
    ///
    /// # Errors
    /// The record is damaged, forged or out of order.
    fn open(&mut self, record: &mut [u8]) -> io::Result<()>;
}

/// A socket to another daemon.
#[derive(Debug)]
pub struct PeerSocket {
    /// The socket.
    pub stream: TcpStream,
    /// `None` if the protocol on the socket has only its own checksums.
    pub cipher: Option<Box<dyn RecordCipher>>,
}
