//! Cache-line alignment of large data buffers.
//!
//! The kernel and libc copy with `rep movs`. On AMD CPUs this is nine times slower if the destination's page offset is
//! 1 to 31 bytes above the source's. librbd's buffers are page-aligned while malloc's can start anywhere, so large
//! buffers are aligned to a cache line.

use bytes::{Buf, Bytes, BytesMut};

/// Cache line size in bytes.
const CACHE_LINE: usize = 64;

/// Buffers smaller than this many bytes are not worth aligning.
const ALIGN_MIN_BYTES: usize = 8 << 10;

/// Allocates an empty buffer with capacity for `len` bytes, aligned if it is large.
pub fn with_capacity(len: usize) -> BytesMut {
    if len < ALIGN_MIN_BYTES {
        return BytesMut::with_capacity(len);
    }
    let mut buffer = BytesMut::with_capacity(CACHE_LINE + len);
    let before = buffer.as_ptr().align_offset(CACHE_LINE);
    buffer.resize(before, 0);
    buffer.advance(before);
    buffer
}

/// Gives `buffer` a capacity of `len` bytes, unless it has that. `BytesMut::reserve` would lose the alignment, and may
/// allocate nearly twice as much.
pub fn grow(buffer: &mut BytesMut, len: usize) {
    if buffer.capacity() < len {
        let old = std::mem::replace(buffer, with_capacity(len));
        buffer.extend_from_slice(&old);
    }
}

/// Copies `data` into a new buffer, aligned if it is large.
#[inline]
pub fn copied(data: &[u8]) -> Bytes {
    if data.len() < ALIGN_MIN_BYTES {
        return Bytes::copy_from_slice(data);
    }
    let mut buffer = with_capacity(data.len());
    buffer.extend_from_slice(data);
    buffer.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grown_buffer_keeps_its_data_and_alignment_and_has_no_excess() {
        let (mut buffer, len) = (BytesMut::from(&[7; ALIGN_MIN_BYTES][..]), ALIGN_MIN_BYTES + 512);
        grow(&mut buffer, len);
        assert_eq!(buffer, [7; ALIGN_MIN_BYTES][..]);
        assert!((len..=len + CACHE_LINE).contains(&buffer.capacity()));
        assert_eq!(buffer.as_ptr().addr() % CACHE_LINE, 0);
    }

    #[test]
    fn large_buffers_are_cache_line_aligned() {
        let buffers: Vec<_> =
            (0..16).map(|n| (with_capacity(ALIGN_MIN_BYTES + 16 * n), ALIGN_MIN_BYTES + 16 * n)).collect();
        for (buffer, len) in &buffers {
            assert!(buffer.is_empty() && buffer.capacity() >= *len);
            assert_eq!(buffer.as_ptr().addr() % CACHE_LINE, 0);
        }
        assert_eq!(copied(&[7; ALIGN_MIN_BYTES]), [7; ALIGN_MIN_BYTES][..]);
    }
}
