//! Encodes the controller's PDUs into the transmit queue. Headers are copied into one buffer, the arena. Read data is
//! queued by reference.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

use crate::pdu::{COMMON_LEN, Digests, HEADER_LEN, INITIALIZE_LEN, ProtocolError, field, flag, kind};
use crate::wire::{put_u16, put_u32, put_u64};
use crate::{Status, TRANSFER_BYTES_MAX};

/// The arena is compacted once this many of its bytes, and half of it, have been sent. An empty arena shrinks to this
/// size.
const ARENA_RECLAIM: usize = 16 << 10;
/// Pads short data to the length that the host asked for, without an allocation of that length.
static ZEROES: [u8; 16 << 10] = [0; 16 << 10];

/// Data for the host.
pub(crate) enum Payload<'a> {
    /// Data that is copied, and counts as overhead.
    Copied(&'a [u8]),
    /// A buffer for which the task layer accounts.
    Shared(Bytes),
}

#[derive(Debug, Default)]
pub(crate) struct Output {
    arena: Vec<u8>,
    /// Number of bytes at the start of `arena` that have been sent.
    arena_sent: usize,
    /// Unsent data, each with the offset in `arena` before which it belongs.
    shared: VecDeque<(usize, Bytes)>,
    shared_len: usize,
    digests: Digests,
    /// Offset of the data in a C2HData PDU.
    data_offset: usize,
}

fn header<const LEN: usize>(kind: u8, flags: u8, trailing: usize) -> [u8; LEN] {
    let mut header = [0; LEN];
    (header[field::TYPE], header[field::FLAGS], header[field::HLEN]) = (kind, flags, LEN as u8);
    put_u32(&mut header, field::PLEN, (LEN + trailing) as u32);
    header
}

impl Output {
    /// Queues the ICResp, and applies the host's parameters to all later PDUs.
    pub(crate) fn initialize(&mut self, digests: Digests, data_alignment: usize) {
        let mut pdu = header::<INITIALIZE_LEN>(kind::IC_RESP, 0, 0);
        pdu[field::DGST] = digests.flags(true);
        put_u32(&mut pdu, field::MAXH2CDATA, TRANSFER_BYTES_MAX);
        self.arena.extend_from_slice(&pdu);
        self.digests = digests;
        self.data_offset = (HEADER_LEN + digests.header_len()).next_multiple_of(data_alignment);
    }

    /// Queues a termination request, which quotes the offending header at the start of `input`.
    pub(crate) fn terminate(&mut self, error: ProtocolError, input: &[u8]) {
        let quoted = usize::from(input[field::HLEN]).clamp(COMMON_LEN, INITIALIZE_LEN).min(input.len());
        let mut pdu = header::<HEADER_LEN>(kind::C2H_TERM_REQ, 0, quoted);
        let (status, information) = error.status();
        put_u16(&mut pdu, field::FES, status);
        put_u32(&mut pdu, field::FEI, information);
        self.arena.extend_from_slice(&pdu);
        self.arena.extend_from_slice(&input[..quoted]);
    }

    pub(crate) fn completion(&mut self, result: u64, head: u16, queue_id: u16, cid: u16, status: Status) {
        let mut pdu = header(kind::CAPSULE_RESP, self.digests.flags(false), self.digests.header_len());
        let entry = &mut pdu[COMMON_LEN..];
        put_u64(entry, 0, result);
        put_u16(entry, 8, head);
        put_u16(entry, 10, queue_id);
        put_u16(entry, 12, cid);
        put_u16(entry, 14, status.0 << 1);
        self.put_header(&pdu);
    }

    /// Asks for all data of a command.
    pub(crate) fn r2t(&mut self, cid: u16, transfer_tag: u16, len: u32) {
        let mut pdu = header(kind::R2T, self.digests.flags(false), self.digests.header_len());
        put_u16(&mut pdu, field::CCCID, cid);
        put_u16(&mut pdu, field::TTAG, transfer_tag);
        put_u32(&mut pdu, field::DATAL, len);
        self.put_header(&pdu);
    }

    /// Queues one C2HData PDU with the payload cut or padded to `len` bytes. With `completes`, no completion follows.
    pub(crate) fn data(&mut self, cid: u16, payload: Payload<'_>, len: usize, completes: bool) {
        let flags = self.digests.flags(true) | flag::LAST | if completes { flag::SUCCESS } else { 0 };
        let mut pdu =
            header(kind::C2H_DATA, flags, self.data_offset - HEADER_LEN + len + self.digests.data_len());
        pdu[field::PDO] = self.data_offset as u8;
        put_u16(&mut pdu, field::CCCID, cid);
        put_u32(&mut pdu, field::DATAL, len as u32);
        let data_start = self.arena.len() + self.data_offset;
        self.put_header(&pdu);
        self.arena.resize(data_start, 0);
        let mut crc = self.digests.data.then_some(0);
        let mut missing = len - self.put_payload(payload, len, &mut crc);
        while missing > 0 {
            missing -= self.put_payload(Payload::Shared(Bytes::from_static(&ZEROES)), missing, &mut crc);
        }
        if let Some(crc) = crc {
            self.arena.extend_from_slice(&crc.to_le_bytes());
        }
    }

    #[inline]
    fn put_header(&mut self, header: &[u8; HEADER_LEN]) {
        self.arena.extend_from_slice(header);
        if self.digests.header {
            self.arena.extend_from_slice(&crc32c::crc32c(header).to_le_bytes());
        }
    }

    /// Queues at most `limit` bytes, and returns their number.
    #[inline]
    fn put_payload(&mut self, payload: Payload<'_>, limit: usize, crc: &mut Option<u32>) -> usize {
        let bytes: &[u8] = match &payload {
            Payload::Copied(bytes) => bytes,
            Payload::Shared(bytes) => bytes,
        };
        let len = bytes.len().min(limit);
        *crc = crc.map(|crc| crc32c::crc32c_append(crc, &bytes[..len]));
        match payload {
            Payload::Copied(bytes) => self.arena.extend_from_slice(&bytes[..len]),
            Payload::Shared(_) if len == 0 => {}
            Payload::Shared(mut bytes) => {
                bytes.truncate(len);
                self.shared_len += len;
                self.shared.push_back((self.arena.len(), bytes));
            }
        }
        len
    }

    /// Number of bytes waiting to be sent.
    pub(crate) fn queued(&self) -> usize {
        self.arena.len() - self.arena_sent + self.shared_len
    }

    /// Bytes of memory that unsent output needs apart from shared buffers.
    pub(crate) fn overhead(&self) -> usize {
        self.arena.len() - self.arena_sent + self.shared.len() * size_of::<(usize, Bytes)>()
    }

    /// Upper bound on the number of slices needed for all pending output.
    pub(crate) fn slices(&self) -> usize {
        2 * self.shared.len() + 1
    }

    /// Fills `slices` with as much pending output as fits. Returns the number of slices filled.
    pub(crate) fn fill<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let (mut start, mut filled) = (self.arena_sent, 0);
        let mut add = |bytes: &'a [u8]| {
            let Some(slice) = slices.get_mut(filled) else { return false };
            *slice = IoSlice::new(bytes);
            filled += usize::from(!bytes.is_empty());
            true
        };
        for (end, data) in &self.shared {
            if !(add(&self.arena[start..*end]) && add(data)) {
                break;
            }
            start = *end;
        }
        add(&self.arena[start..]);
        filled
    }

    /// Consumes `n` written bytes, and releases the buffers that have been sent in full.
    pub(crate) fn sent(&mut self, mut n: usize) {
        assert!(n <= self.queued(), "more was sent than was queued");
        while let Some((offset, data)) = self.shared.front_mut()
            && n > *offset - self.arena_sent
        {
            n -= *offset - self.arena_sent;
            self.arena_sent = *offset;
            let part = n.min(data.len());
            n -= part;
            self.shared_len -= part;
            if part < data.len() {
                data.advance(part);
            } else {
                self.shared.pop_front();
            }
        }
        self.arena_sent += n;
        if self.queued() == 0 {
            self.arena.clear();
            self.arena.shrink_to(ARENA_RECLAIM);
            self.arena_sent = 0;
        } else if self.arena_sent >= ARENA_RECLAIM && self.arena_sent * 2 >= self.arena.len() {
            self.arena.drain(..self.arena_sent);
            for (offset, _) in &mut self.shared {
                *offset -= self.arena_sent;
            }
            self.arena_sent = 0;
        }
    }
}
