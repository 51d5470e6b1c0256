//! The reads and writes in one round of a connection's loop, and their order.

use std::io::{self, IoSlice};
use std::time::{Duration, Instant};

use bytes::{BufMut, BytesMut};
use lusd_common::clock;
use smallvec::SmallVec;

use crate::stream::Stream;

/// Maximum slices per vectored write. Enough for about 30 PDUs with data.
const IO_SLICES: usize = 128;
/// Maximum socket reads in one round, before the connection yields to other tasks on the shard.
const READS_PER_ROUND: usize = 16;

/// A connection of a front end: a stream, and a protocol state machine with an output queue.
pub trait Endpoint {
    /// The reason why the connection ends.
    type End: From<io::Error>;
    /// The peer has closed the connection.
    const EOF: Self::End;
    /// The peer has accepted no output for the send timeout.
    const SEND_TIMED_OUT: Self::End;
    /// Whether completions are sent before a round's first read. Otherwise they share a write with the answers to it.
    const RESPONDS_BEFORE_READING: bool;

    /// Handles stop requests, configuration changes and completed operations.
    fn handle_changes(&mut self, now: Instant) -> Result<(), Self::End>;
    /// Handles the input that has been read. Any success value is ignored.
    fn handle_input(&mut self, now: Instant) -> impl Future<Output = Result<impl Sized, Self::End>>;
    /// Calls [`write()`], and accounts for the output that was sent.
    fn send(&mut self) -> Result<(), Self::End>;

    /// Returns the stream, the buffer for the next read, that read's limit (0 while input is paused), and a log that
    /// gets a copy of the input.
    fn read_target(&mut self) -> (&Stream, &mut BytesMut, usize, Option<&mut Vec<u8>>);
    /// Records that `n` bytes were appended to that buffer.
    fn received(&mut self, n: usize);

    /// Returns an upper bound on the number of slices of the queued output, or `None` if there is no output.
    fn output_slices(&self) -> Option<usize>;
    /// Fills `slices` with queued output. Returns the stream, and the number of slices filled.
    fn fill<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> (&'a Stream, usize);
    /// Removes `n` bytes from the output queue.
    fn sent(&mut self, n: usize);
    /// While the socket cannot take all queued output, the last time at which any of it was sent.
    fn blocked_since(&mut self) -> &mut Option<Instant>;
}

/// Handles changes, and then reads and handles input. Returns true if the socket may hold more.
///
/// # Errors
/// The connection must end.
#[inline]
pub async fn receive<E: Endpoint>(endpoint: &mut E, mut now: Instant) -> Result<bool, E::End> {
    endpoint.handle_changes(now)?;
    let mut has_responded = false;
    for reads in 0..=READS_PER_ROUND {
        endpoint.handle_input(now).await?;
        if reads == READS_PER_ROUND {
            break;
        }
        // Early responses let the host work while the daemon reads on.
        let responds = (reads > 0 || E::RESPONDS_BEFORE_READING)
            && endpoint.output_slices().is_some()
            && endpoint.blocked_since().is_none();
        if responds {
            endpoint.send()?;
        }
        if !read(endpoint)? {
            return Ok(false);
        }
        now = clock::now();
        has_responded |= responds;
        if has_responded {
            // The input may follow early responses, and then must see every change that preceded it.
            endpoint.handle_changes(now)?;
        }
    }
    Ok(true)
}

/// Performs one read. Returns false if the socket is empty or the protocol cannot accept more input.
#[inline]
fn read<E: Endpoint>(endpoint: &mut E) -> Result<bool, E::End> {
    let (stream, buf, limit, log) = endpoint.read_target();
    if limit == 0 {
        return Ok(false);
    }
    match stream.try_read_buf(&mut (&mut *buf).limit(limit)) {
        Ok(0) => Err(E::EOF),
        Ok(n) => {
            if let Some(log) = log {
                log.extend_from_slice(&buf[buf.len() - n..]);
            }
            endpoint.received(n);
            Ok(true)
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Writes until the output queue is empty or the socket would block.
///
/// # Errors
/// The socket has failed, or has taken nothing for `timeout`.
#[inline]
pub fn write<E: Endpoint>(endpoint: &mut E, timeout: Duration) -> Result<(), E::End> {
    while let Some(count) = endpoint.output_slices() {
        let written = {
            let mut slices = SmallVec::<[_; IO_SLICES]>::new();
            slices.resize(count.min(IO_SLICES), IoSlice::new(&[]));
            let (stream, filled) = endpoint.fill(&mut slices);
            stream.try_write_vectored(&slices[..filled])
        };
        match written {
            Ok(n) => endpoint.sent(n),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let since = *endpoint.blocked_since().get_or_insert_with(clock::now);
                return if clock::since(since) > timeout { Err(E::SEND_TIMED_OUT) } else { Ok(()) };
            }
            Err(error) => return Err(error.into()),
        }
        *endpoint.blocked_since() = None;
    }
    *endpoint.blocked_since() = None;
    Ok(())
}
