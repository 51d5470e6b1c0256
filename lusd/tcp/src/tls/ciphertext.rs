//! The buffers between OpenSSL and the socket. Each is allocated only while it holds data.

use std::io::{self, Read, Write};

use bytes::BufMut;
use tokio::net::TcpStream;

use super::BATCH_BYTES;

/// Maximum unsent output in bytes: a batch with its record headers, and a few alerts or key updates.
const OUTPUT_BYTES_MAX: usize = BATCH_BYTES + 4096;

#[derive(Default)]
pub(super) struct Ciphertext {
    input: Vec<u8>,
    consumed: usize,
    output: Vec<u8>,
    sent: usize,
}

impl Ciphertext {
    pub(super) fn has_input(&self) -> bool {
        self.consumed < self.input.len()
    }

    pub(super) fn has_output(&self) -> bool {
        self.sent < self.output.len()
    }

    /// Reads the socket once. Fails if `limit` bytes have been read since the input was last released.
    pub(super) fn receive(&mut self, socket: &TcpStream, limit: usize) -> io::Result<usize> {
        let room = limit.saturating_sub(self.input.len());
        if room == 0 {
            return Err(io::Error::other(format!("more than {limit} bytes of input")));
        }
        self.input.reserve_exact(room);
        socket.try_read_buf(&mut (&mut self.input).limit(room))
    }

    /// Frees the input buffer, if OpenSSL has consumed all of it.
    pub(super) fn release_input(&mut self) {
        if !self.has_input() {
            (self.input, self.consumed) = (Vec::new(), 0);
        }
    }

    /// Takes the input, so that another handshake can read it from the start.
    pub(super) fn rewind(&mut self) -> Self {
        Self { input: std::mem::take(self).input, ..Self::default() }
    }

    /// Writes all output, or fails with `WouldBlock`.
    pub(super) fn send(&mut self, socket: &TcpStream) -> io::Result<()> {
        while self.has_output() {
            self.sent += socket.try_write(&self.output[self.sent..])?;
        }
        (self.output, self.sent) = (Vec::new(), 0);
        Ok(())
    }
}

impl Read for Ciphertext {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if !self.has_input() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        (&self.input[self.consumed..]).read(buf).inspect(|n| self.consumed += n)
    }
}

impl Write for Ciphertext {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let room = OUTPUT_BYTES_MAX - self.output.len();
        if buf.len() > room {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.output.reserve_exact(room);
        self.output.extend_from_slice(buf);
        Ok(buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
