//! The server side of TLS 1.3 with pre-shared keys. OpenSSL works on memory, so one system call moves many records, and a
//! session can move to another thread.
//!
//! Invariants:
//! - Output counts as written only when the socket has taken its records. Send timeouts and the accounting of buffers
//!   therefore work as without TLS.
//! - A session holds at most one batch in each direction. An idle session holds no buffer.

mod ciphertext;
mod handshake;

use std::cell::RefCell;
use std::fmt;
use std::io::{self, IoSlice, Write};

use bytes::BufMut;
use openssl::ssl::{ErrorCode, SslStream};
use tokio::net::TcpStream;

use self::ciphertext::Ciphertext;
pub use self::handshake::{Failure, Lookup, accept, is_offered};

/// Maximum data in a record, in bytes (RFC 8446 5.1).
const RECORD_BYTES: usize = 16 << 10;
/// Maximum data for one system call, in bytes. It holds a PDU with 64 KiB and its header.
const BATCH_BYTES: usize = 5 * RECORD_BYTES;

thread_local! {
    /// The data of the record that is being gathered or decrypted.
    static RECORD: RefCell<Vec<u8>> = RefCell::new(vec![0; RECORD_BYTES]);
}

/// An established session.
pub struct Session {
    ssl: SslStream<Ciphertext>,
    identity: String,
    psk: [u8; 32],
    /// The number of bytes that are encrypted, but not yet reported as written.
    unreported: usize,
    /// True once the peer's close_notify has been read.
    is_closed: bool,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Session(..)")
    }
}

impl Session {
    pub(crate) fn identity(&self) -> &str {
        &self.identity
    }

    pub(crate) fn psk(&self) -> [u8; 32] {
        self.psk
    }

    /// True if a read can make progress although the socket is empty.
    pub(crate) fn has_input(&self) -> bool {
        self.is_closed || self.ssl.get_ref().has_input() || self.ssl.ssl().pending() > 0
    }

    /// Reads the socket at most once, so that records without data cannot occupy the thread.
    pub(crate) fn read(&mut self, socket: &TcpStream, buf: &mut dyn BufMut) -> io::Result<usize> {
        let result = self.decrypt(socket, buf);
        self.ssl.get_mut().release_input();
        result
    }

    fn decrypt(&mut self, socket: &TcpStream, buf: &mut dyn BufMut) -> io::Result<usize> {
        if !self.has_input() && self.ssl.get_mut().receive(socket, BATCH_BYTES)? == 0 {
            return Ok(0);
        }
        RECORD.with_borrow_mut(|record| {
            let mut total = 0;
            while !self.is_closed && buf.has_remaining_mut() && self.has_input() {
                match self.ssl.ssl_read(&mut record[..buf.remaining_mut().min(RECORD_BYTES)]) {
                    Ok(n) => {
                        buf.put_slice(&record[..n]);
                        total += n;
                    }
                    Err(error) if error.code() == ErrorCode::WANT_READ => break,
                    Err(error) if error.code() == ErrorCode::ZERO_RETURN => self.is_closed = true,
                    Err(error) => return Err(to_io(&error)),
                }
            }
            if total > 0 || self.is_closed { Ok(total) } else { Err(io::ErrorKind::Interrupted.into()) }
        })
    }

    pub(crate) fn write(&mut self, socket: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.unreported == 0 {
            self.unreported = RECORD.with_borrow_mut(|record| self.encrypt(slices, record))?;
        }
        self.ssl.get_mut().send(socket)?;
        Ok(std::mem::take(&mut self.unreported))
    }

    /// Encrypts up to one batch, and returns its length. All records but the last are full.
    fn encrypt(&mut self, slices: &[IoSlice<'_>], record: &mut [u8]) -> io::Result<usize> {
        let (mut total, mut gathered) = (0, 0);
        for slice in slices {
            let mut rest = &slice[..slice.len().min(BATCH_BYTES - total)];
            total += rest.len();
            while !rest.is_empty() {
                let (part, later) = rest.split_at(rest.len().min(RECORD_BYTES - gathered));
                rest = later;
                if part.len() == RECORD_BYTES {
                    self.ssl.write_all(part)?;
                    continue;
                }
                record[gathered..][..part.len()].copy_from_slice(part);
                gathered = (gathered + part.len()) % RECORD_BYTES;
                if gathered == 0 {
                    self.ssl.write_all(record)?;
                }
            }
        }
        self.ssl.write_all(&record[..gathered])?;
        Ok(total)
    }

    /// Sends close_notify, if the socket has room.
    pub(crate) fn close(&mut self, socket: &TcpStream) {
        let _ = self.ssl.shutdown();
        let _ = self.ssl.get_mut().send(socket);
    }
}

/// Keeps OpenSSL's reason, without its source locations.
fn to_io(error: &openssl::ssl::Error) -> io::Error {
    let reason = error.ssl_error().and_then(|stack| stack.errors().first()?.reason());
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS: {}", reason.unwrap_or("protocol error")))
}
