//! The data of a reply to a sparse read: a list of extents, their bytes, and the object's size and modification time.

use bytes::Bytes;

use crate::encoding::{DecodeError, Decoder};

/// The length of an extent's offset and length.
const EXTENT_BYTES: usize = 16;

/// The undecoded result of a sparse read and of the `stat` that follows it in the same request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SparseData(pub(super) Bytes);

impl SparseData {
    /// Returns what a plain read of `len` bytes at `offset` would return: zeros for the holes, and fewer bytes if the
    /// object ends early. Allocates at most `len` bytes, and copies nothing if the range has no hole.
    ///
    /// # Errors
    /// If the extents overlap, leave the range or the object, or do not match their data.
    pub fn expand(self, offset: u64, len: usize) -> Result<Bytes, DecodeError> {
        const INVALID: DecodeError = DecodeError::Invalid("extents of a sparse read");
        let reply = self.0;
        let mut input = Decoder::new(&reply);
        let count = input.count()?;
        let mut extents = Decoder::new(input.take(count * EXTENT_BYTES)?);
        let (stored, size, _modified) = (input.bytes()?, input.u64()?, input.u64()?);
        let len = size.saturating_sub(offset).min(len as u64);
        let mut padded = (stored.len() as u64 != len).then(|| vec![0; len as usize]);
        let (mut data, mut end) = (Decoder::new(stored), 0);
        for _ in 0..count {
            let start = extents.u64()?.checked_sub(offset).filter(|start| *start >= end).ok_or(INVALID)?;
            end = start.checked_add(extents.u64()?).filter(|end| *end <= len).ok_or(INVALID)?;
            let bytes = data.take((end - start) as usize)?;
            if let Some(padded) = &mut padded {
                padded[start as usize..end as usize].copy_from_slice(bytes);
            }
        }
        if !data.remaining().is_empty() || !input.remaining().is_empty() {
            return Err(INVALID);
        }
        Ok(padded.map_or_else(|| reply.slice_ref(stored), Bytes::from))
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::encoding::put_bytes;

    fn encode(extents: &[(u64, u64)], data: &[u8], size: u64) -> SparseData {
        let mut out = Vec::new();
        out.put_u32_le(extents.len() as u32);
        extents.iter().flat_map(|&(start, len)| [start, len]).for_each(|number| out.put_u64_le(number));
        put_bytes(&mut out, data);
        out.put_u64_le(size);
        out.put_u64_le(0);
        SparseData(out.into())
    }

    #[test]
    fn sparse_read_reply_without_holes_is_returned_without_copying() {
        let reply = encode(&[(10, 1), (11, 3)], b"data", 99);
        let buffer = reply.0.as_ptr_range();
        let data = reply.expand(10, 4).unwrap();
        assert!(data == b"data"[..] && buffer.contains(&data.as_ptr()));
    }

    #[test]
    fn sparse_reply_is_refused_if_extents_overlap_exceed_the_range_or_mismatch_the_data() {
        let cases: [&[(u64, u64)]; 7] =
            [&[], &[(9, 2)], &[(13, 2)], &[(10, 1), (10, 1)], &[(10, 1)], &[(10, 3)], &[(11, u64::MAX)]];
        for extents in cases {
            assert!(encode(extents, b"ab", 99).expand(10, 4).is_err(), "{extents:?}");
        }
        assert!(encode(&[(10, 2)], b"ab", 11).expand(10, 4).is_err());
    }

    proptest! {
        #[test]
        fn sparse_reply_expands_to_the_data_of_a_plain_read_and_never_beyond_the_requested_length(
            object in vec(0..3u8, 0..40),
            offset in 0..50usize,
            len in 1..50usize,
            at: prop::sample::Index,
            byte: u8,
        ) {
            let plain: Vec<u8> = object.iter().copied().skip(offset).take(len).collect();
            let stored = (offset as u64..).zip(&plain).filter(|(_, byte)| **byte != 0);
            let (extents, data): (Vec<_>, Vec<u8>) = stored.map(|(start, byte)| ((start, 1), *byte)).unzip();
            let reply = encode(&extents, &data, object.len() as u64);
            prop_assert_eq!(reply.clone().expand(offset as u64, len), Ok(plain.into()));
            let at = at.index(reply.0.len());
            prop_assert!(SparseData(reply.0.slice(..at)).expand(offset as u64, len).is_err());
            let mut damaged = reply.0.to_vec();
            damaged[at] = byte;
            prop_assert!(SparseData(damaged.into()).expand(offset as u64, len).unwrap_or_default().len() <= len);
        }
    }
}
