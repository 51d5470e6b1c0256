//! The transmit queue. Headers and small data segments are copied into one contiguous buffer, the arena. Large data
//! segments are queued by reference.
//!
//! Invariant: the unsent part of the arena consists of the arena bytes of the queue entries (`Piece`), in queue order.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use crate::bhs::{AHS_LEN_MAX, Bhs, field, pad_len};
use crate::digest::Crc;

/// A data segment of up to this many bytes is copied into the transmit buffer after its header, which is cheaper than a
/// separate I/O slice.
const COPY_LEN_MAX: usize = 256;
/// The transmit buffer (arena) is compacted once the bytes already sent reach this size and make up at least half of
/// the buffer.
const ARENA_RECLAIM: usize = 16 << 10;

/// An entry in the transmit queue: the next `arena` bytes of the shared copy buffer, optionally followed by a data
/// segment held by reference.
#[derive(Debug)]
struct Piece {
    arena: usize,
    data: Option<Bytes>,
    /// True if this crate allocated `data`, which then counts against `Config::output_bytes_high`. False if the daemon
    /// supplied the buffer and accounts for its memory.
    is_own: bool,
}

impl Piece {
    fn len(&self) -> usize {
        self.arena + self.data.as_ref().map_or(0, Bytes::len)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Output {
    arena: BytesMut,
    /// Number of bytes at the start of `arena` that have already been sent.
    arena_sent: usize,
    pieces: VecDeque<Piece>,
    /// Number of bytes of the first entry in `pieces` that have already been sent.
    front_sent: usize,
    /// Total size in bytes of the queued data segments that this crate allocated and holds by reference (see
    /// `Piece::is_own`).
    own: usize,
    queued: usize,
    header_digest: bool,
    data_digest: bool,
}

impl Output {
    pub(crate) fn set_digests(&mut self, header: bool, data: bool) {
        (self.header_digest, self.data_digest) = (header, data);
    }

    /// Number of bytes waiting to be sent.
    pub(crate) fn queued(&self) -> usize {
        self.queued
    }

    /// Number of queued bytes that count against `Config::output_bytes_high`: copied headers and data, plus data that
    /// this crate allocated. Buffers supplied by the daemon are not counted.
    pub(crate) fn overhead(&self) -> usize {
        self.arena.len() - self.arena_sent + self.own
    }

    /// Copies bytes to the end of the transmit queue. Always inlined, so that copying a header needs no function call.
    #[inline(always)]
    fn put(&mut self, bytes: &[u8]) {
        self.arena.extend_from_slice(bytes);
        self.queued += bytes.len();
        match self.pieces.back_mut() {
            Some(last) if last.data.is_none() => last.arena += bytes.len(),
            _ => self.pieces.push_back(Piece { arena: bytes.len(), data: None, is_own: false }),
        }
    }

    /// Appends a header with its AHS and header digest, filling in TotalAHSLength and DataSegmentLength.
    fn put_header(&mut self, mut bhs: Bhs, ahs: &[u8], data_len: usize) {
        bhs.set_data_segment_length(data_len as u32);
        debug_assert!(ahs.len() <= AHS_LEN_MAX && ahs.len().is_multiple_of(4));
        bhs.0[field::TOTAL_AHS_LENGTH] = (ahs.len() / 4) as u8;
        self.put(&bhs.0);
        if !ahs.is_empty() {
            self.put(ahs);
        }
        if self.header_digest {
            self.put(&Crc::new().append(&bhs.0).append(ahs).to_wire());
        }
    }

    /// Whether a data segment of `data_len` bytes is followed by padding or a digest.
    #[inline]
    fn has_trailer(&self, data_len: usize) -> bool {
        self.data_digest || !data_len.is_multiple_of(4)
    }

    /// Padding and digest of a data segment.
    fn trailer(&self, data: &[u8]) -> SmallVec<[u8; 8]> {
        let pad = &[0; 3][..pad_len(data.len() as u32)];
        let mut trailer = SmallVec::from_slice(pad);
        if self.data_digest {
            trailer.extend_from_slice(&Crc::new().append(data).append(pad).to_wire());
        }
        trailer
    }

    /// Queues a PDU with little or no data, which is copied.
    pub(crate) fn push(&mut self, bhs: Bhs, data: &[u8]) {
        self.push_copied(bhs, &[], data);
    }

    fn push_copied(&mut self, bhs: Bhs, ahs: &[u8], data: &[u8]) {
        self.put_header(bhs, ahs, data.len());
        if !data.is_empty() {
            self.put(data);
            if self.has_trailer(data.len()) {
                self.put(&self.trailer(data));
            }
        }
    }

    /// Queues a PDU whose data buffer the daemon supplied. The daemon accounts for that memory, so large data does not
    /// count against `Config::output_bytes_high`.
    pub(crate) fn push_data(&mut self, bhs: Bhs, data: Bytes) {
        self.push_piece(bhs, &[], data, false);
    }

    /// Like `push_data`, with additional header segments. `ahs` must be padded to a multiple of 4 bytes.
    pub(crate) fn push_with_ahs(&mut self, bhs: Bhs, ahs: &[u8], data: Bytes) {
        self.push_piece(bhs, ahs, data, false);
    }

    /// Queues a PDU whose data this crate allocated. The data counts against `Config::output_bytes_high`.
    pub(crate) fn push_own(&mut self, bhs: Bhs, data: Bytes) {
        self.push_piece(bhs, &[], data, true);
    }

    fn push_piece(&mut self, bhs: Bhs, ahs: &[u8], data: Bytes, is_own: bool) {
        if data.len() <= COPY_LEN_MAX {
            return self.push_copied(bhs, ahs, &data);
        }
        self.put_header(bhs, ahs, data.len());
        self.queued += data.len();
        let trailer = self.has_trailer(data.len()).then(|| self.trailer(&data));
        if is_own {
            self.own += data.len();
        }
        let last = self.pieces.back_mut().expect("the header is in it");
        (last.data, last.is_own) = (Some(data), is_own);
        if let Some(trailer) = trailer {
            self.put(&trailer);
        }
    }

    /// Fills `slices` with as much pending output as fits. Returns the number of slices filled.
    pub(crate) fn fill<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let (mut skip, mut at, mut n) = (self.front_sent, self.arena_sent, 0);
        let mut slices = slices.iter_mut();
        for piece in &self.pieces {
            if skip < piece.arena {
                let Some(slice) = slices.next() else { break };
                let start = at;
                at += piece.arena - skip;
                *slice = IoSlice::new(&self.arena[start..at]);
                n += 1;
            }
            if let Some(data) = &piece.data {
                let Some(slice) = slices.next() else { break };
                *slice = IoSlice::new(&data[skip.saturating_sub(piece.arena)..]);
                n += 1;
            }
            skip = 0;
        }
        n
    }

    /// Upper bound on the number of slices needed for all pending output.
    pub(crate) fn slices(&self) -> usize {
        2 * self.pieces.len()
    }

    /// Consumes `n` written bytes and releases the buffers that have been sent in full.
    pub(crate) fn sent(&mut self, mut n: usize) {
        assert!(n <= self.queued, "more was sent than was queued");
        self.queued -= n;
        while n > 0 {
            let front = self.pieces.front().expect("there are pieces while bytes are queued");
            let (start, len) = (self.front_sent, front.len());
            let end = len.min(start + n);
            self.arena_sent += end.min(front.arena) - start.min(front.arena);
            n -= end - start;
            self.front_sent = end;
            if end == len {
                self.front_sent = 0;
                if let Some(Piece { data: Some(data), is_own: true, .. }) = self.pieces.pop_front() {
                    self.own -= data.len();
                }
            }
        }
        if self.arena_sent == self.arena.len() {
            self.arena.clear();
            self.arena_sent = 0;
        } else if self.arena_sent >= ARENA_RECLAIM && self.arena_sent * 2 >= self.arena.len() {
            let held = self.arena.len() - self.arena_sent;
            self.arena.copy_within(self.arena_sent.., 0);
            self.arena.truncate(held);
            self.arena_sent = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bhs::{FINAL, Opcode};
    use proptest::prelude::*;

    fn peek_bytes(output: &Output, count: usize) -> Vec<u8> {
        let mut slices = vec![IoSlice::new(&[]); count];
        let n = output.fill(&mut slices);
        slices[..n].iter().flat_map(|s| s.to_vec()).collect()
    }

    #[test]
    fn consecutive_headers_and_small_payloads_are_merged_into_one_io_slice() {
        let mut output = Output::default();
        for _ in 0..3 {
            output.push(Bhs::new(Opcode::NopIn, FINAL), b"x");
        }
        output.push_data(Bhs::new(Opcode::DataIn, FINAL), Bytes::from(vec![1; 4096]));
        output.push(Bhs::new(Opcode::NopIn, FINAL), &[]);
        let mut slices = [IoSlice::new(&[]); 8];
        let n = output.fill(&mut slices);
        assert_eq!(slices[..n].iter().map(|s| s.len()).collect::<Vec<_>>(), [3 * 52 + 48, 4096, 48]);
        assert_eq!(output.overhead(), 3 * 52 + 48 + 48);
    }

    proptest! {
        /// However the socket splits the output, the same bytes are sent, and the output queue ends up empty.
        #[test]
        fn partial_sends_produce_the_same_byte_stream(
            lens in proptest::collection::vec((0..700usize, any::<bool>()), 1..40),
            steps in proptest::collection::vec(1..900usize, 1..20),
            digests in any::<(bool, bool)>(),
            count in 1..9usize,
        ) {
            let build = || {
                let mut output = Output::default();
                output.set_digests(digests.0, digests.1);
                for &(len, own) in &lens {
                    let data = Bytes::from(vec![len as u8; len]);
                    let bhs = Bhs::new(Opcode::DataIn, FINAL);
                    if own { output.push_own(bhs, data) } else { output.push_data(bhs, data) }
                }
                output
            };
            let whole = peek_bytes(&build(), 1000);
            let mut output = build();
            prop_assert_eq!(whole.len(), output.queued());
            let mut got = Vec::new();
            for step in steps.iter().cycle() {
                let bytes = peek_bytes(&output, count);
                if bytes.is_empty() {
                    break;
                }
                let n = bytes.len().min(*step);
                got.extend_from_slice(&bytes[..n]);
                output.sent(n);
            }
            prop_assert_eq!(got, whole);
            prop_assert_eq!((output.queued(), output.overhead(), output.pieces.len()), (0, 0, 0));
        }
    }
}
