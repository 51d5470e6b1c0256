//! Divides a segment of an EXTENDED COPY into the chunks that are read, and a chunk into its writes.

use bytes::Bytes;
use lusd_sam::is_zero;
use lusd_scsi::{MAX_TRANSFER_BYTES, Range};

use crate::backend::Primitive;

/// The most bytes that a copy reads at a time. The objects of a chunk share their round trips, so this is as much as one
/// forwarded command can carry.
pub const CHUNK_BYTES_MAX: usize = MAX_TRANSFER_BYTES as usize;
/// Replaces [`CHUNK_BYTES_MAX`] while memory is scarce, and for a throttled LU. It is also the unit in which zeroes are
/// detected.
pub const CHUNK_BYTES_MIN: usize = 1 << 20;

/// Returns the parts of `source` that are read, each of at most `bytes_max`. A cut is moved to a boundary between the
/// source's objects if the part has one. `backward` begins at the end, so that an overlapping copy reads each part before
/// overwriting it.
pub(super) fn chunks(
    source: Range,
    object_bytes: u64,
    bytes_max: u64,
    backward: bool,
) -> impl Iterator<Item = Range> {
    let (mut start, mut end) = (source.offset, source.end());
    std::iter::from_fn(move || {
        let (offset, until) = if end - start <= bytes_max {
            (std::mem::replace(&mut start, end), end)
        } else if backward {
            let boundary = (end - bytes_max).next_multiple_of(object_bytes);
            let cut = if boundary < end { boundary } else { end - bytes_max };
            (cut, std::mem::replace(&mut end, cut))
        } else {
            let boundary = (start + bytes_max) / object_bytes * object_bytes;
            let cut = if boundary > start { boundary } else { start + bytes_max };
            (std::mem::replace(&mut start, cut), cut)
        };
        (offset < until).then_some(Range { offset, len: until - offset })
    })
}

/// Returns the operations that store `data` at `offset`. A thin destination deallocates instead of writing zeroes.
pub(super) fn writes(offset: u64, data: &Bytes, is_thin: bool) -> Vec<(Range, Primitive)> {
    let units: Vec<bool> = data.chunks(CHUNK_BYTES_MIN).map(|unit| is_thin && is_zero(unit)).collect();
    let mut end = 0;
    let write = |run: &[bool]| {
        let start = end;
        end = data.len().min(start + run.len() * CHUNK_BYTES_MIN);
        let (offset, len) = (offset + start as u64, (end - start) as u64);
        let op = if run[0] {
            Primitive::WriteZeroes { offset, len, may_unmap: true }
        } else {
            Primitive::Write { offset, data: data.slice(start..end) }
        };
        (Range { offset, len }, op)
    };
    units.chunk_by(|a, b| a == b).map(write).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the start and the end of each chunk.
    fn cut((start, end): (u64, u64), object: u64, max: u64, backward: bool) -> Vec<(u64, u64)> {
        let source = Range { offset: start, len: end - start };
        chunks(source, object, max, backward).map(|chunk| (chunk.offset, chunk.end())).collect()
    }

    #[test]
    fn chunks_end_at_object_boundaries_unless_the_rest_fits_into_one() {
        assert_eq!(cut((1, 5), 4, 4, false), [(1, 5)]);
        assert_eq!(cut((1, 14), 4, 4, false), [(1, 4), (4, 8), (8, 12), (12, 14)]);
        assert_eq!(cut((1, 14), 4, 4, true), [(12, 14), (8, 12), (4, 8), (1, 4)]);
        assert_eq!(cut((1, 14), 2, 8, false), [(1, 8), (8, 14)]);
        assert_eq!(cut((1, 14), 32, 8, true), [(6, 14), (1, 6)]);
    }

    #[test]
    fn chunks_cover_the_source_once_and_in_order() {
        for (object, max, start, len) in
            (0..5 * 6 * 7 * 20).map(|n| (1 + n % 5, 1 + n / 5 % 6, n / 30 % 7, 1 + n / 210))
        {
            for backward in [false, true] {
                let mut parts = cut((start, start + len), object, max, backward);
                if backward {
                    parts.reverse();
                }
                let end = parts.iter().fold(start, |at, (from, to)| {
                    assert!(*from == at && (1..=max).contains(&(to - from)), "{parts:?}");
                    *to
                });
                assert_eq!(end, start + len);
            }
        }
    }

    #[test]
    fn equal_neighbours_are_written_together_and_only_a_thin_disk_deallocates() {
        const UNIT: usize = CHUNK_BYTES_MIN;
        let mut data = vec![0; 3 * UNIT + 512];
        (data[UNIT - 1], data[UNIT]) = (1, 2);
        let data = Bytes::from(data);
        let (head, tail) = (2 * UNIT as u64, UNIT as u64 + 512);
        let [(first, Primitive::Write { offset: 512, data: written }), (second, zeroes)] =
            &writes(512, &data, true)[..]
        else {
            panic!("not a write and one further operation")
        };
        assert!(*written == data[..2 * UNIT] && matches!(zeroes, Primitive::WriteZeroes { .. }));
        assert_eq!(
            [*first, *second],
            [Range { offset: 512, len: head }, Range { offset: 512 + head, len: tail }]
        );
        assert_eq!(zeroes.modified_range(), Some((512 + head, tail)));
        assert!(
            matches!(&writes(0, &data, false)[..], [(_, Primitive::Write { data: all, .. })] if *all == data)
        );
    }
}
