//! The receive buffer. Headers and small data pass through one staging buffer. The rest of a large PDU is read
//! directly into its destination, and only counted here.

use bytes::BytesMut;

use crate::pdu::{Digests, Head};
use crate::wire::u32_at;

/// Initial size of the staging buffer in bytes, which is enough for admin queues and idle I/O queues.
const STAGING_BYTES_MIN: usize = 4096;
/// The staging buffer is compacted when fewer than this many bytes are free at its end.
const COMPACT_THRESHOLD: usize = 4096;

#[derive(Debug)]
pub(crate) struct Framer {
    staging: BytesMut,
    /// Offset of the first unconsumed byte in the staging buffer.
    consumed: usize,
    /// Unconsumed bytes of the current PDU's data.
    remaining: usize,
    /// CRC of the consumed part of that data, if data digests are enabled.
    crc: u32,
    pub digests: Digests,
}

impl Framer {
    pub(crate) fn new() -> Self {
        let staging = BytesMut::with_capacity(STAGING_BYTES_MIN);
        Self { staging, consumed: 0, remaining: 0, crc: 0, digests: Digests::default() }
    }

    /// Returns the staging buffer and its free space. A buffer that the last read filled grows to `capacity`.
    pub(crate) fn staging(&mut self, capacity: usize) -> (&mut BytesMut, usize) {
        let free = self.staging.capacity() - self.staging.len();
        if free == 0 && self.staging.len() < capacity {
            self.staging.reserve(capacity - self.staging.len());
        }
        let held = self.buffered().len();
        if held == 0 {
            self.discard();
        } else if free < COMPACT_THRESHOLD && self.consumed > 0 {
            self.staging.copy_within(self.consumed.., 0);
            self.staging.truncate(held);
            self.consumed = 0;
        }
        let free = self.staging.capacity() - self.staging.len();
        (&mut self.staging, free)
    }

    /// Returns an empty staging buffer to its initial size.
    pub(crate) fn shrink(&mut self) {
        if self.buffered().is_empty() && self.staging.capacity() > STAGING_BYTES_MIN {
            (self.staging, self.consumed) = (BytesMut::with_capacity(STAGING_BYTES_MIN), 0);
        }
    }

    /// Discards all buffered input.
    pub(crate) fn discard(&mut self) {
        self.staging.clear();
        self.consumed = 0;
    }

    pub(crate) fn buffered(&self) -> &[u8] {
        &self.staging[self.consumed..]
    }

    /// Consumes a header that was parsed from [`Framer::buffered`].
    pub(crate) fn consume_head(&mut self, head: &Head) {
        self.consumed += head.len;
        (self.remaining, self.crc) = (head.data_len as usize, 0);
    }

    /// Consumes the buffered part of the current PDU's data.
    pub(crate) fn take_data(&mut self) -> &[u8] {
        let len = self.remaining.min(self.buffered().len());
        let data = &self.staging[self.consumed..][..len];
        self.consumed += len;
        self.remaining -= len;
        if self.digests.data {
            self.crc = crc32c::crc32c_append(self.crc, data);
        }
        data
    }

    /// True if all data of the current PDU is buffered and has no digest to verify.
    pub(crate) fn has_whole_data(&self) -> bool {
        !self.digests.data && self.buffered().len() >= self.remaining
    }

    /// Number of data bytes that may be read past the staging buffer.
    pub(crate) fn direct_remaining(&self) -> usize {
        if self.buffered().is_empty() { self.remaining } else { 0 }
    }

    /// Accounts for data that was read directly into its destination.
    pub(crate) fn received_direct(&mut self, data: &[u8]) {
        self.remaining -= data.len();
        if self.digests.data {
            self.crc = crc32c::crc32c_append(self.crc, data);
        }
    }

    /// Finishes a PDU with data. Returns whether its digest is right, or `None` if more input is needed.
    pub(crate) fn end_data(&mut self) -> Option<bool> {
        if self.remaining > 0 {
            return None;
        }
        let digest = self.buffered().get(..self.digests.data_len())?;
        let is_intact = digest.is_empty() || u32_at(digest, 0) == self.crc;
        self.consumed += self.digests.data_len();
        Some(is_intact)
    }
}
