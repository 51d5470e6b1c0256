//! Encodes frames into the output buffer.

use bytes::BufMut;

use super::frame::{
    Cipher, INLINE_BYTES, PREAMBLE_BYTES, Preamble, SECURE_EPILOGUE_BYTES, STATUS_COMPLETE, padded,
    segment_crc,
};

/// The capacity that an empty output buffer keeps. It holds about ten read requests.
const IDLE_CAPACITY_BYTES: usize = 4096;

/// The bytes that wait for the socket.
#[derive(Default)]
pub(super) struct Writer {
    buffer: Vec<u8>,
    /// The length of the start of `buffer` that the socket has taken.
    consumed: usize,
    /// Present in secure mode.
    pub(super) cipher: Option<Box<Cipher>>,
}

impl Writer {
    pub(super) fn output(&self) -> &[u8] {
        &self.buffer[self.consumed..]
    }

    pub(super) fn consume(&mut self, len: usize) {
        assert!(len <= self.output().len(), "consumed more than the output");
        self.consumed += len;
        if self.consumed == self.buffer.len() {
            self.buffer.clear();
            self.buffer.shrink_to(IDLE_CAPACITY_BYTES);
            self.consumed = 0;
        } else if self.consumed >= IDLE_CAPACITY_BYTES.max(self.buffer.len() / 2) {
            // A socket that never catches up would otherwise let the buffer grow forever.
            self.buffer.drain(..self.consumed);
            self.consumed = 0;
        }
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Appends bytes that are not a frame.
    pub(super) fn raw(&mut self, bytes: &[u8]) {
        self.buffer.put_slice(bytes);
    }

    /// Appends a frame with one segment, and returns its bytes.
    pub(super) fn control(&mut self, tag: u8, payload: &[u8]) -> &[u8] {
        let start = self.buffer.len();
        self.frame(tag, payload, 0, |_| ());
        &self.buffer[start..]
    }

    /// Appends a frame. `second` appends its second segment, of exactly `second_len` bytes. The length is needed first
    /// so that each part is encrypted where it was written.
    pub(super) fn frame(
        &mut self,
        tag: u8,
        first: &[u8],
        second_len: usize,
        second: impl FnOnce(&mut Vec<u8>),
    ) {
        let out = &mut self.buffer;
        let start = out.len();
        out.put_slice(&Preamble::new(tag, [first.len(), second_len, 0, 0]).encode());
        match &mut self.cipher {
            None if first.is_empty() => {}
            None => {
                out.put_slice(first);
                out.put_slice(&segment_crc(first));
            }
            Some(cipher) => {
                let (inline, rest) = first.split_at(first.len().min(INLINE_BYTES));
                out.put_slice(inline);
                out.resize(start + PREAMBLE_BYTES + INLINE_BYTES, 0);
                cipher.seal(out, start);
                if !rest.is_empty() {
                    let start = out.len();
                    out.put_slice(rest);
                    out.resize(start + padded(rest.len()), 0);
                    cipher.seal(out, start);
                }
            }
        }
        if second_len == 0 {
            return;
        }
        let start = out.len();
        second(out);
        assert_eq!(out.len() - start, second_len, "a segment differs from its announced length");
        match &mut self.cipher {
            None => {
                let crc = segment_crc(&out[start..]);
                out.put_u8(STATUS_COMPLETE);
                out.put_slice(&crc);
                // The CRCs of the two unused segments.
                out.put_u64(0);
            }
            Some(cipher) => {
                let epilogue = start + padded(second_len);
                out.resize(epilogue + SECURE_EPILOGUE_BYTES, 0);
                out[epilogue] = STATUS_COMPLETE;
                cipher.seal(out, start);
            }
        }
    }
}
