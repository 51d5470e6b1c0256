//! Zeroes and deallocates the ranges of an UNMAP or a WRITE SAME.
//!
//! RBD QoS counts discarded bytes as written even where nothing is allocated. The allocated extents of the large ranges
//! are therefore queried first. All discards are then submitted together, so that they cost one round trip. A query sees
//! all completed writes; a concurrent write is ordered before or after the command, as SCSI permits.

use lusd_completion::Mapped;
use lusd_scsi::Range;

use super::{Continuation, Parts};
use crate::backend::Primitive;

/// A range of at least this many bytes has its allocated extents queried before it is deallocated, so that holes can be
/// skipped. For shorter ranges the query costs more than it saves.
const EXTENT_QUERY_MIN_BYTES: u64 = 64 << 10;
/// The most queries that one command has in flight. Each may occupy a thread.
const QUERIES_MAX: usize = 16;

/// A deallocation that has not submitted its discards yet.
#[derive(Debug)]
pub struct Deallocation {
    /// Sorted, and neither overlapping nor adjacent.
    ranges: Vec<Range>,
    /// The number of ranges that need no further query.
    queried: usize,
    /// The extents that the queries have reported, in any order.
    allocated: Vec<Range>,
}

impl Deallocation {
    pub(super) fn new(ranges: &[Range]) -> Box<Self> {
        Box::new(Self { ranges: merged(ranges.to_vec()), queried: 0, allocated: Vec::new() })
    }

    /// Records the result of a query.
    #[cold]
    pub(super) fn add_extents(&mut self, encoded: &[u8]) {
        self.allocated.extend(Mapped::read(encoded).map(|(offset, len)| Range { offset, len }));
    }

    /// Returns the next queries, or the discards once all queries have succeeded.
    pub(super) fn next(mut self: Box<Self>) -> (Parts, Continuation) {
        let mut queries = Parts::new();
        while queries.len() < QUERIES_MAX
            && let Some(&Range { offset, len }) = self.ranges.get(self.queried)
        {
            self.queried += 1;
            queries.extend((len >= EXTENT_QUERY_MIN_BYTES).then_some(Primitive::Mapped { offset, len }));
        }
        if queries.is_empty() {
            (self.into_discards(), Continuation::Answer)
        } else {
            (queries, Continuation::Deallocate(self))
        }
    }

    fn into_discards(self) -> Parts {
        let (allocated, mut parts) = (merged(self.allocated), Parts::new());
        let mut discard =
            |offset, end| parts.push(Primitive::WriteZeroes { offset, len: end - offset, may_unmap: true });
        for range in self.ranges {
            if range.len < EXTENT_QUERY_MIN_BYTES {
                discard(range.offset, range.end());
                continue;
            }
            let first = allocated.partition_point(|extent| extent.end() <= range.offset);
            for extent in allocated[first..].iter().take_while(|extent| extent.offset < range.end()) {
                discard(extent.offset.max(range.offset), extent.end().min(range.end()));
            }
        }
        parts
    }
}

/// Sorts `ranges`, and joins those that overlap or touch.
fn merged(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.retain(|range| range.len > 0);
    ranges.sort_unstable_by_key(|range| range.offset);
    ranges.dedup_by(|next, kept| {
        let touches = next.offset <= kept.end();
        if touches {
            kept.len = kept.len.max(next.end() - kept.offset);
        }
        touches
    });
    ranges
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::Next;
    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;

    /// Deallocates `ranges` of a disk with the `allocated` extents. Returns the number of queries in each round, and the
    /// discards of the last.
    fn run(ranges: &[(u64, u64)], allocated: &[(u64, u64)]) -> (Vec<usize>, Vec<(u64, u64)>) {
        let ranges = Vec::from_iter(ranges.iter().map(|&(offset, len)| Range { offset, len }));
        let ((mut parts, mut then), mut rounds) = (Deallocation::new(&ranges).next(), Vec::new());
        while !matches!(then, Continuation::Answer) {
            rounds.push(parts.len());
            for part in parts.iter().rev() {
                let &Primitive::Mapped { offset, len } = part else {
                    panic!("{part:?} before the last round")
                };
                let found = allocated.iter().filter(|(at, size)| *at < offset + len && offset < at + size);
                then.note_result(&Mapped::write(found.copied()));
            }
            let Next::Submit(more, after) = then.next(&Bytes::new()) else { panic!("ended after a query") };
            (parts, then) = (more, after);
        }
        let discard = |part| match part {
            Primitive::WriteZeroes { offset, len, may_unmap: true } => (offset, len),
            other => panic!("{other:?} in the last round"),
        };
        (rounds, parts.into_iter().map(discard).collect())
    }

    #[test]
    fn only_the_allocated_parts_of_large_ranges_are_discarded() {
        let allocated = [(0, 4 * MIB), (8 * MIB, 4 * MIB)];
        assert_eq!(run(&[(MIB, 9 * MIB)], &allocated).1, [(MIB, 3 * MIB), (8 * MIB, 2 * MIB)]);
        let ranges = [(20 * MIB, MIB), (11 * MIB, MIB), (30 * MIB, 512), (9 * MIB, MIB)];
        assert_eq!(run(&ranges, &allocated).1, [(9 * MIB, MIB), (11 * MIB, MIB), (30 * MIB, 512)]);
        assert_eq!(run(&[(4 * MIB, 4 * MIB)], &allocated), (vec![1], vec![]));
        assert_eq!(run(&[], &allocated), (vec![], vec![]));
    }

    #[test]
    fn queries_are_batched_and_all_discards_are_submitted_together() {
        let ranges = Vec::from_iter((0..40).map(|index| (index * MIB, 64 * KIB)));
        assert_eq!(run(&ranges, &[(0, 64 * MIB)]), (vec![16, 16, 8], ranges));
    }

    #[test]
    fn overlapping_and_adjacent_ranges_become_one_discard() {
        let ranges = [(8 * KIB, KIB), (0, 4 * KIB), (KIB, KIB), (4 * KIB, KIB), (8 * KIB, KIB)];
        assert_eq!(run(&ranges, &[]), (vec![], vec![(0, 5 * KIB), (8 * KIB, KIB)]));
    }
}
