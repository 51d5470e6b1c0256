//! The [encrypted records](lusd_common::peer_socket) of a connection between two daemons.
//!
//! Invariants:
//! - Output counts as written only when the socket has taken its records, as with [TLS](crate::tls).
//! - A session holds at most one batch in each direction. An idle session holds no buffer.
//! - A forwarder takes a closed connection as proof that the owner has ended its commands. After a damaged record, a session
//!   therefore reports no error, but stays silent in both directions until its user times out.

use std::fmt;
use std::io::{self, IoSlice};
use std::ops::Range;

use bytes::BufMut;
use lusd_common::peer_socket::{LENGTH_BYTES, RECORD_BYTES_MAX, RecordCipher, TAG_BYTES};
use tokio::net::TcpStream;

/// The most records for one system call.
const BATCH_RECORDS: usize = 4;
const OVERHEAD_BYTES: usize = LENGTH_BYTES + TAG_BYTES;

/// One end of an encrypted connection.
pub struct Session {
    cipher: Box<dyn RecordCipher>,
    input: Vec<u8>,
    /// The decrypted part of `input` that has not been read yet.
    plain: Range<usize>,
    /// Where the next record begins in `input`.
    next: usize,
    output: Vec<u8>,
    sent: usize,
    /// The number of bytes that are encrypted, but not yet reported as written.
    unreported: usize,
    is_damaged: bool,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Session(..)")
    }
}

impl Session {
    pub(crate) fn new(cipher: Box<dyn RecordCipher>) -> Self {
        let (input, output) = (Vec::new(), Vec::new());
        Self { cipher, input, plain: 0..0, next: 0, output, sent: 0, unreported: 0, is_damaged: false }
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    /// True if a read can make progress although the socket is empty.
    pub(crate) fn has_input(&self) -> bool {
        !self.plain.is_empty() || !matches!(self.next_record(), Ok(None))
    }

    /// Finds the next record in the input, if it is complete.
    fn next_record(&self) -> io::Result<Option<Range<usize>>> {
        let Some(length) = self.input[self.next..].first_chunk() else { return Ok(None) };
        let (start, len) = (self.next + LENGTH_BYTES, u32::from_le_bytes(*length) as usize);
        if len <= TAG_BYTES || len > RECORD_BYTES_MAX + TAG_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok((start + len <= self.input.len()).then_some(start..start + len))
    }

    /// Decrypts the next record. Returns false if it is incomplete.
    fn open(&mut self) -> io::Result<bool> {
        let Some(record) = self.next_record()? else { return Ok(false) };
        self.cipher.open(&mut self.input[record.clone()])?;
        (self.plain, self.next) = (record.start..record.end - TAG_BYTES, record.end);
        Ok(true)
    }

    pub(crate) fn read(&mut self, socket: &TcpStream, buf: &mut dyn BufMut) -> io::Result<usize> {
        let result = self.decrypt(socket, buf);
        if self.plain.is_empty() && self.next == self.input.len() {
            (self.input, self.plain, self.next) = (Vec::new(), 0..0, 0);
        }
        result
    }

    fn decrypt(&mut self, socket: &TcpStream, buf: &mut dyn BufMut) -> io::Result<usize> {
        let mut total = 0;
        while !self.is_damaged {
            let len = self.plain.len().min(buf.remaining_mut());
            buf.put_slice(&self.input[self.plain.start..][..len]);
            self.plain.start += len;
            total += len;
            if !buf.has_remaining_mut() {
                return Ok(total);
            }
            match self.open() {
                Ok(true) => {}
                Ok(false) if total > 0 || self.receive(socket)? == 0 => return Ok(total),
                Ok(false) => {}
                Err(_) => {
                    tracing::warn!("a record from another daemon is damaged; ignoring that connection");
                    self.is_damaged = true;
                }
            }
        }
        if total > 0 { Ok(total) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }

    /// Reads the socket once, behind the incomplete record.
    fn receive(&mut self, socket: &TcpStream) -> io::Result<usize> {
        self.input.drain(..self.next);
        (self.plain, self.next) = (0..0, 0);
        let room = BATCH_RECORDS * (RECORD_BYTES_MAX + OVERHEAD_BYTES) - self.input.len();
        self.input.reserve_exact(room);
        socket.try_read_buf(&mut (&mut self.input).limit(room))
    }

    pub(crate) fn write(&mut self, socket: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.is_damaged {
            return Ok(slices.iter().map(|slice| slice.len()).sum());
        }
        if self.unreported == 0 {
            self.unreported = self.encrypt(slices)?;
        }
        while self.sent < self.output.len() {
            self.sent += socket.try_write(&self.output[self.sent..])?;
        }
        (self.output, self.sent) = (Vec::new(), 0);
        Ok(std::mem::take(&mut self.unreported))
    }

    /// Encrypts up to one batch, and returns its length. All records but the last are full.
    fn encrypt(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let total =
            slices.iter().map(|slice| slice.len()).sum::<usize>().min(BATCH_RECORDS * RECORD_BYTES_MAX);
        self.output.reserve_exact(total + BATCH_RECORDS * OVERHEAD_BYTES);
        let (mut slices, mut rest) = (slices.iter(), &[][..]);
        for done in (0..total).step_by(RECORD_BYTES_MAX) {
            let len = (total - done).min(RECORD_BYTES_MAX);
            self.output.put_u32_le((len + TAG_BYTES) as u32);
            let start = self.output.len();
            while self.output.len() < start + len {
                if rest.is_empty() {
                    rest = slices.next().expect("the slices have this many bytes");
                }
                let (part, later) = rest.split_at(rest.len().min(start + len - self.output.len()));
                self.output.extend_from_slice(part);
                rest = later;
            }
            self.output.put_bytes(0, TAG_BYTES);
            self.cipher.seal(&mut self.output[start..])?;
        }
        Ok(total)
    }
}
