//! A byte stream between two authenticated daemons. Data is sent in records that are either checksummed, as on Ceph's
//! own network, or encrypted.
//!
//! ```text
//!   length (4, little endian)  crc32c of length and data (4)  data        with checksums
//!   length (4, little endian)  data and its tag (16)                      encrypted, each record with the next nonce
//! ```

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use lus_map::InstanceKey;
use lusd_common::peer_socket::{LENGTH_BYTES, PeerSocket, RECORD_BYTES_MAX, RecordCipher, TAG_BYTES};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::handshake::Keys;

/// Header size of a checksummed record: length and checksum.
pub(super) const HEAD_BYTES: usize = 8;
/// Maximum size of a record (one frame of the stream) on the wire.
const WIRE_BYTES_MAX: usize = HEAD_BYTES + RECORD_BYTES_MAX + TAG_BYTES;

/// A connection to another daemon. Written data may stay buffered until the stream is flushed.
#[derive(Debug)]
pub struct PeerStream<S = TcpStream> {
    inner: S,
    peer: InstanceKey,
    keys: Keys,
    /// The receive buffer. `got[start..end]` has not been parsed yet.
    got: Vec<u8>,
    start: usize,
    end: usize,
    /// The payload of the current verified record. The first `taken` bytes have been returned to the reader.
    data: Vec<u8>,
    taken: usize,
    /// The current outgoing record. The first `sent` bytes have been written.
    out: Vec<u8>,
    sent: usize,
}

impl<S> PeerStream<S> {
    pub(super) fn new(inner: S, peer: InstanceKey, keys: Keys) -> Self {
        Self {
            inner,
            peer,
            keys,
            got: Vec::new(),
            start: 0,
            end: 0,
            data: Vec::new(),
            taken: 0,
            out: Vec::new(),
            sent: 0,
        }
    }

    /// Returns the daemon instance at the other end.
    pub fn peer(&self) -> &InstanceKey {
        &self.peer
    }

    /// Returns the underlying transport.
    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    /// Verifies and decodes the next record in the receive buffer. Returns false if the record is incomplete.
    fn open(&mut self) -> io::Result<bool> {
        let bad =
            |what: &str| io::Error::new(io::ErrorKind::InvalidData, format!("from {}: {what}", self.peer));
        let got = &self.got[self.start..self.end];
        let head = if self.keys.is_some() { LENGTH_BYTES } else { HEAD_BYTES };
        let Some(length) = got.first_chunk::<LENGTH_BYTES>() else { return Ok(false) };
        let len = u32::from_le_bytes(*length) as usize;
        if len == 0 || len > RECORD_BYTES_MAX + TAG_BYTES {
            return Err(bad("invalid record length"));
        }
        let Some(record) = got.get(..head + len) else { return Ok(false) };
        let body = &record[head..];
        let mut data = body.to_vec();
        match &mut self.keys {
            None => {
                let sum = u32::from_le_bytes([record[4], record[5], record[6], record[7]]);
                if sum != checksum(length, body) {
                    return Err(bad("wrong checksum"));
                }
            }
            Some(keys) => {
                if len < TAG_BYTES || keys.open(&mut data).is_err() {
                    return Err(bad("cannot decrypt a record"));
                }
                data.truncate(len - TAG_BYTES);
            }
        }
        self.data = data;
        self.taken = 0;
        self.start += head + len;
        Ok(true)
    }

    /// Encodes as much of `bufs` as fits into one record, and returns the number of bytes consumed.
    fn seal(&mut self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        self.out.clear();
        self.sent = 0;
        let len = bufs.iter().map(|buf| buf.len()).sum::<usize>().min(RECORD_BYTES_MAX);
        if len == 0 {
            return Ok(0);
        }
        let (head, tag) = if self.keys.is_some() { (LENGTH_BYTES, TAG_BYTES) } else { (HEAD_BYTES, 0) };
        let length = u32::try_from(len + tag).expect("a record is short").to_le_bytes();
        self.out.extend(length);
        self.out.resize(head, 0);
        for buf in bufs {
            let room = head + len - self.out.len();
            self.out.extend_from_slice(&buf[..buf.len().min(room)]);
        }
        self.out.resize(head + len + tag, 0);
        let (header, body) = self.out.split_at_mut(head);
        match &mut self.keys {
            Some(keys) => keys.seal(body)?,
            None => header[LENGTH_BYTES..].copy_from_slice(&checksum(&length, body).to_le_bytes()),
        }
        Ok(len)
    }
}

impl PeerStream {
    /// Takes the stream apart for a shard, whose protocol has its own checksums. Both ends must do so before they send anything.
    ///
    /// # Errors
    /// The socket cannot leave its runtime.
    pub fn into_socket(self) -> io::Result<PeerSocket> {
        let cipher = self.keys.map(|cipher| Box::new(cipher) as Box<dyn RecordCipher>);
        Ok(PeerSocket { stream: self.inner.into_std()?, cipher })
    }
}

fn checksum(length: &[u8; LENGTH_BYTES], data: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(length), data)
}

impl<S: AsyncWrite + Unpin> PeerStream<S> {
    /// Writes the rest of the current outgoing record.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.out.len() {
            match ready!(Pin::new(&mut self.inner).poll_write(cx, &self.out[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PeerStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        while this.taken == this.data.len() {
            if this.open()? {
                continue;
            }
            if this.got.is_empty() {
                this.got.resize(WIRE_BYTES_MAX, 0);
            }
            if this.start > 0 {
                this.got.copy_within(this.start..this.end, 0);
                (this.start, this.end) = (0, this.end - this.start);
            }
            let mut room = ReadBuf::new(&mut this.got[this.end..]);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut room))?;
            match room.filled().len() {
                0 if this.end == 0 => return Poll::Ready(Ok(())),
                0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                read => this.end += read,
            }
        }
        let len = buf.remaining().min(this.data.len() - this.taken);
        buf.put_slice(&this.data[this.taken..this.taken + len]);
        this.taken += len;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PeerStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_drain(cx))?;
        let taken = this.seal(bufs)?;
        // Any part of the record that cannot be written now is sent by the next write or flush.
        if let Poll::Ready(Err(error)) = this.poll_drain(cx) {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(cx))?;
        Pin::new(&mut this.inner).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(cx))?;
        Pin::new(&mut this.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use lus_map::Epoch;
    use lus_map::peer::PeerKey;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;
    use crate::handshake::{Identity, Purpose, initiate, respond};

    async fn pair(secure: bool, pipe: usize) -> [PeerStream<DuplexStream>; 2] {
        let identity = |id: &str| Identity {
            me: InstanceKey { id: id.parse().unwrap(), up_from: Epoch(1) },
            key: PeerKey::new([3; 32]),
            secure,
        };
        let (a, b) = (identity("a"), identity("b"));
        let (mut near, mut far) = duplex(pipe);
        let (keys, incoming) =
            tokio::join!(initiate(&mut near, &a, &b.me, Purpose::Stream), respond(&mut far, &b, |_, _| None));
        [PeerStream::new(near, b.me, keys.unwrap()), PeerStream::new(far, a.me, incoming.unwrap().keys)]
    }

    #[tokio::test]
    async fn peer_stream_delivers_bytes_unchanged_with_and_without_encryption() {
        for (secure, pipe) in [(false, 1 << 20), (false, 777), (true, 1 << 20), (true, 777)] {
            let [mut near, mut far] = pair(secure, pipe).await;
            let sent: Vec<u8> = (0..300_000u32).map(|n| (n.wrapping_mul(n) >> 7) as u8).collect();
            let (wanted, echoed) = (sent.clone(), sent.len());
            let echo = tokio::spawn(async move {
                let mut got = vec![0; echoed];
                far.read_exact(&mut got).await.unwrap();
                far.write_all(&got).await.unwrap();
                far.shutdown().await.unwrap();
            });
            for piece in sent.chunks(70_001) {
                near.write_all(piece).await.unwrap();
            }
            near.flush().await.unwrap();
            let mut got = Vec::new();
            near.read_to_end(&mut got).await.unwrap();
            assert!(got == wanted, "secure: {secure}, pipe: {pipe}");
            echo.await.unwrap();
        }
    }

    #[tokio::test]
    async fn corrupted_stream_record_fails_the_read_with_invalid_data() {
        for secure in [false, true] {
            for at in [9, 12] {
                let [mut near, far] = pair(secure, 1 << 16).await;
                near.write_all(b"sixteen bytes ok").await.unwrap();
                let mut wire = vec![0; 24 + if secure { 12 } else { 0 }];
                let (mut inner, keys) = (far.inner, far.keys);
                inner.read_exact(&mut wire).await.unwrap();
                wire[at] ^= 1;
                let (mut again, changed) = duplex(1 << 16);
                again.write_all(&wire).await.unwrap();
                let mut changed = PeerStream::new(changed, near.peer.clone(), keys);
                let read = changed.read(&mut [0; 16]).await;
                assert_eq!(
                    read.unwrap_err().kind(),
                    io::ErrorKind::InvalidData,
                    "secure: {secure}, byte {at}"
                );
            }
        }
    }

    #[tokio::test]
    async fn truncated_record_is_an_unexpected_eof() {
        let [near, far] = pair(false, 1 << 16).await;
        let mut inner = near.inner;
        inner.write_all(&[9, 0, 0, 0, 1]).await.unwrap();
        drop(inner);
        let mut far = far;
        let read = far.read(&mut [0; 16]).await;
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
