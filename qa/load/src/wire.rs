//! PDU framing for the initiator. Received data segments are returned as slices of the receive buffer and are not
//! reassembled here.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;

use anyhow::ensure;
use bytes::Bytes;
use lusd_iscsi::bhs::{BHS_LEN, Bhs, DIGEST_LEN, pad_len};
use lusd_iscsi::digest::{self, Crc};

/// Size of the receive buffer in bytes. Holds many 4 KiB responses, or a sizable part of a large one.
const INPUT_BYTES: usize = 256 << 10;

/// Outgoing data segments up to this size are copied into the buffer that holds the PDU headers. Larger ones are queued
/// by reference.
const COPIED_BYTES_MAX: usize = 1024;

/// The send buffer for PDU headers and small data segments is compacted once more than this many of its bytes have been
/// sent.
const SMALL_SENT_MAX: usize = 64 << 10;

/// Maximum slices per vectored write.
const SLICES_MAX: usize = 128;

/// Which CRC32C digests are enabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digests {
    /// Header digest.
    pub header: bool,
    /// Data digest, which covers the data segment and its padding.
    pub data: bool,
}

/// A part of a received PDU, as returned by [`Input::next_piece`].
#[derive(Debug)]
pub enum Piece<'a> {
    /// A PDU header. The data segment, if any, follows as `Data` pieces.
    Header(Bhs),
    /// The next part of the current PDU's data segment.
    Data(&'a [u8]),
    /// The end of the current PDU. Also returned for PDUs without data.
    End,
}

/// The receive buffer. Splits the byte stream from the target into PDUs.
#[derive(Debug)]
pub struct Input {
    buf: Vec<u8>,
    held: Range<usize>,
    digests: Digests,
    /// Remaining data length and padding length of the current PDU. `None` between PDUs.
    segment: Option<(usize, usize)>,
    /// Running digest of the current data segment. `None` if data digests are off or no data has been consumed.
    crc: Option<Crc>,
}

impl Default for Input {
    fn default() -> Self {
        Self { buf: vec![0; INPUT_BYTES], held: 0..0, digests: Digests::default(), segment: None, crc: None }
    }
}

impl Input {
    /// Sets the digests to verify, starting with the next PDU.
    pub fn set_digests(&mut self, digests: Digests) {
        self.digests = digests;
    }

    /// Returns the free buffer space for the next socket read. Never empty.
    pub fn spare_capacity(&mut self) -> &mut [u8] {
        if self.held.is_empty() {
            self.held = 0..0;
        } else if self.buf.len() - self.held.end < INPUT_BYTES / 4 {
            self.buf.copy_within(self.held.clone(), 0);
            self.held = 0..self.held.len();
        }
        &mut self.buf[self.held.end..]
    }

    /// Records that `n` bytes were read into [`Input::spare_capacity`].
    pub fn received(&mut self, n: usize) {
        self.held.end += n;
    }

    /// Returns the buffered bytes, for a caller that does its own framing.
    pub(crate) fn unread(&self) -> &[u8] {
        &self.buf[self.held.clone()]
    }

    /// Discards the first `n` bytes of [`Input::unread`].
    pub(crate) fn consume(&mut self, n: usize) {
        self.held.start += n;
    }

    /// Returns the next part of a PDU, or `None` if more input is needed.
    ///
    /// # Errors
    /// Fails on a digest mismatch, or on an additional header segment, which targets never send.
    pub fn next_piece(&mut self) -> anyhow::Result<Option<Piece<'_>>> {
        let Some((data, pad)) = &mut self.segment else {
            let held = &self.buf[self.held.clone()];
            let len = BHS_LEN + if self.digests.header { DIGEST_LEN } else { 0 };
            let Some(head) = held.get(..len) else { return Ok(None) };
            let bhs = Bhs::from_prefix(head).expect("as long as a header");
            ensure!(
                !self.digests.header || digest::of(&bhs.0) == head[BHS_LEN..],
                "a header digest is wrong: {bhs:?}"
            );
            ensure!(bhs.total_ahs_length() == 0, "a PDU with additional headers: {bhs:?}");
            self.held.start += len;
            let data = bhs.data_segment_length();
            self.segment = Some((data as usize, pad_len(data)));
            return Ok(Some(Piece::Header(bhs)));
        };
        if *data > 0 {
            let n = self.held.len().min(*data);
            if n == 0 {
                return Ok(None);
            }
            *data -= n;
            let start = self.held.start;
            self.held.start += n;
            let taken = &self.buf[start..start + n];
            if self.digests.data {
                self.crc = Some(self.crc.unwrap_or_default().append(taken));
            }
            return Ok(Some(Piece::Data(taken)));
        }
        let len = *pad + if self.crc.is_some() { DIGEST_LEN } else { 0 };
        let Some(trailer) = self.buf[self.held.clone()].get(..len) else { return Ok(None) };
        let (pad, sent) = trailer.split_at(*pad);
        ensure!(self.crc.is_none_or(|crc| crc.append(pad).to_wire() == sent), "a data digest is wrong");
        self.held.start += len;
        (self.segment, self.crc) = (None, None);
        Ok(Some(Piece::End))
    }
}

#[derive(Debug)]
enum Chunk {
    /// The next bytes of the `small` buffer, given as a length.
    Small(usize),
    Data(Bytes),
}

/// The queue of PDUs waiting to be sent.
#[derive(Debug, Default)]
pub struct Output {
    small: Vec<u8>,
    small_sent: usize,
    chunks: VecDeque<Chunk>,
    digests: Digests,
}

impl Output {
    /// Sets the digests to append, starting with the next PDU.
    pub fn set_digests(&mut self, digests: Digests) {
        self.digests = digests;
    }

    /// Returns true if no output is queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Queues a PDU.
    pub fn push(&mut self, mut bhs: Bhs, data: &Bytes) {
        bhs.set_data_segment_length(data.len() as u32);
        self.push_small(&bhs.0);
        if self.digests.header {
            self.push_small(&digest::of(&bhs.0));
        }
        self.push_data(data);
        let pad = &[0; 3][..pad_len(data.len() as u32)];
        self.push_small(pad);
        if self.digests.data && !data.is_empty() {
            self.push_small(&Crc::new().append(data).append(pad).to_wire());
        }
    }

    pub(crate) fn push_data(&mut self, data: &Bytes) {
        if data.len() <= COPIED_BYTES_MAX {
            self.push_small(data);
        } else {
            self.chunks.push_back(Chunk::Data(data.clone()));
        }
    }

    pub(crate) fn push_small(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        if self.small_sent > SMALL_SENT_MAX {
            self.small.drain(..self.small_sent);
            self.small_sent = 0;
        }
        self.small.extend_from_slice(bytes);
        match self.chunks.back_mut() {
            Some(Chunk::Small(len)) => *len += bytes.len(),
            _ => self.chunks.push_back(Chunk::Small(bytes.len())),
        }
    }

    /// Passes the queued output to `write`, which returns the number of bytes that it wrote.
    ///
    /// # Errors
    /// Any error returned by `write`.
    pub fn write_with(
        &mut self,
        write: impl FnOnce(&[IoSlice<'_>]) -> std::io::Result<usize>,
    ) -> std::io::Result<()> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let mut small = self.small_sent;
        let mut count = 0;
        for (slice, chunk) in slices.iter_mut().zip(&self.chunks) {
            *slice = match chunk {
                Chunk::Small(len) => IoSlice::new(&self.small[small..small + len]),
                Chunk::Data(data) => IoSlice::new(data),
            };
            small += if let Chunk::Small(len) = chunk { *len } else { 0 };
            count += 1;
        }
        let n = write(&slices[..count])?;
        self.sent(n);
        Ok(())
    }

    fn sent(&mut self, mut n: usize) {
        while n > 0 {
            match self.chunks.front_mut().expect("more bytes were sent than were queued") {
                Chunk::Small(len) => {
                    let part = n.min(*len);
                    *len -= part;
                    self.small_sent += part;
                    n -= part;
                    if *len > 0 {
                        return;
                    }
                }
                Chunk::Data(data) => {
                    let part = n.min(data.len());
                    *data = data.slice(part..);
                    n -= part;
                    if !data.is_empty() {
                        return;
                    }
                }
            }
            self.chunks.pop_front();
        }
        if self.chunks.is_empty() {
            self.small.clear();
            self.small_sent = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lusd_iscsi::bhs::{FINAL, Opcode};

    const DIGESTS: [Digests; 4] = [
        Digests { header: false, data: false },
        Digests { header: true, data: false },
        Digests { header: false, data: true },
        Digests { header: true, data: true },
    ];

    /// Parses `stream` in chunks of `step` bytes, and returns each PDU's header and data.
    fn parse_stream(stream: &[u8], step: usize, digests: Digests) -> anyhow::Result<Vec<(Bhs, Vec<u8>)>> {
        let mut input = Input::default();
        input.set_digests(digests);
        let (mut taken, mut whole) = (Vec::<(Bhs, Vec<u8>)>::new(), 0);
        for piece in stream.chunks(step) {
            input.spare_capacity()[..piece.len()].copy_from_slice(piece);
            input.received(piece.len());
            while let Some(piece) = input.next_piece()? {
                match piece {
                    Piece::Header(bhs) => taken.push((bhs, Vec::new())),
                    Piece::Data(data) => taken.last_mut().unwrap().1.extend_from_slice(data),
                    Piece::End => whole += 1,
                }
            }
        }
        assert_eq!(whole, taken.len());
        Ok(taken)
    }

    fn sent(output: &mut Output, step: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while !output.is_empty() {
            output
                .write_with(|slices| {
                    let all: Vec<u8> = slices.iter().flat_map(|slice| slice.to_vec()).collect();
                    let n = all.len().min(step);
                    bytes.extend_from_slice(&all[..n]);
                    Ok(n)
                })
                .unwrap();
        }
        bytes
    }

    #[test]
    fn pdus_round_trip_with_any_write_and_read_size() {
        for digests in DIGESTS {
            let data: Vec<Bytes> =
                [0, 1, 3, 4, 1024, 1025, 5000].map(|len| Bytes::from(vec![len as u8 | 1; len])).into();
            let streams: Vec<Vec<u8>> = [1, 7, 48, 1000, 1 << 20]
                .map(|step| {
                    let mut output = Output::default();
                    output.set_digests(digests);
                    data.iter().for_each(|data| output.push(Bhs::new(Opcode::DataIn, FINAL), data));
                    sent(&mut output, step)
                })
                .into();
            assert!(streams.iter().all(|stream| *stream == streams[0]));
            for step in [1, 5, 47, 48, 4096, 100_000] {
                let taken = parse_stream(&streams[0], step, digests).unwrap();
                assert!(taken.iter().map(|(_, data)| data).eq(&data), "{step}");
            }
        }
    }

    #[test]
    fn enabled_digests_detect_corruption() {
        for digests in DIGESTS {
            let mut output = Output::default();
            output.set_digests(digests);
            output.push(Bhs::new(Opcode::DataIn, FINAL), &Bytes::from_static(b"abcde"));
            let stream = sent(&mut output, 100);
            let header = BHS_LEN + if digests.header { DIGEST_LEN } else { 0 };
            for (at, is_detected) in
                [(20, digests.header), (header, digests.data), (header + 7, digests.data)]
            {
                let mut stream = stream.clone();
                stream[at] ^= 1;
                assert_eq!(parse_stream(&stream, 100, digests).is_err(), is_detected, "{digests:?} {at}");
            }
        }
    }
}
