//! Deallocates a range of an image with snapshot-based mirroring, so that the other site gets the zeroes too.
//!
//! For each object and snapshot, rbd-mirror copies zeroed extents only if changed data follows them in the object
//! (`deep_copy::ObjectCopyRequest::compute_zero_ops`, <https://tracker.ceph.com/issues/58852>). Otherwise the copy keeps
//! its old data. With several snapshots in one transfer, it can also lose the rest of the object.
//!
//! So the last block of the range in each object, the *marker*, is written as data, and only the blocks before it are
//! deallocated. Those behind it were holes, and may by now hold the marker of another range.
//! A snapshot that has begun earlier, or that skips the quiesce, could separate the two steps. They are then repeated. The objects stay,
//! almost empty.

use std::collections::BTreeMap;
use std::sync::Arc;

use lusd_ceph::{Errno, Layout};

use crate::ceph::Librbd;
use crate::object_parts::{Part, parts};
use crate::stored_image::{Description, StoredImage};

/// The most gaps in flight. A striped image can have one for each stripe unit.
const GAPS_MAX: usize = 256;

/// One range of a mirrored image.
pub(crate) struct MirroredRange<'a, L: Librbd> {
    pub(crate) image: &'a L,
    pub(crate) stored: &'a StoredImage<L::Osds>,
    pub(crate) block_size: u64,
    pub(crate) offset: u64,
    pub(crate) len: u64,
}

impl<L: Librbd> MirroredRange<'_, L> {
    /// Deallocates the range. It creates no object, unless the image is a clone.
    pub(crate) async fn deallocate(&self, description: &Arc<Description<L::Osds>>) -> Result<(), Errno> {
        if description.header.has_parent {
            return self.deallocate_all_objects().await;
        }
        let parts = Vec::from_iter(parts(self.image.layout(), self.offset, self.len));
        let (sequence, sizes) =
            tokio::try_join!(self.stored.snapshot_sequence(), description.sizes_of(&parts))?;
        self.zero(sequence, sizes.into_iter().filter_map(|(part, size)| Some((part, size?)))).await
    }

    /// Deallocates the range as if all its objects were full. It repairs an ordinary deallocation, which has removed objects.
    pub(crate) async fn deallocate_all_objects(&self) -> Result<(), Errno> {
        let full = parts(self.image.layout(), self.offset, self.len).map(|part| (part, u64::MAX));
        self.zero(self.stored.snapshot_sequence().await?, full).await
    }

    /// Zeroes the range, whose objects have the given sizes. Each read of the snapshot sequence also checks the fence.
    async fn zero(&self, mut sequence: u64, objects: impl Iterator<Item = (Part, u64)>) -> Result<(), Errno> {
        let end = self.offset + self.len;
        let markers = markers(self.image.layout(), self.block_size, end, objects);
        if markers.is_empty() {
            return Ok(());
        }
        let gaps = gaps(self.image.layout(), self.offset, end, &markers);
        loop {
            // The markers come first, because librbd skips the deallocation of an object that its map does not list.
            self.image
                .zero_all(markers.values().map(|&marker| (marker, self.block_size)).collect(), true)
                .await?;
            for batch in gaps.chunks(GAPS_MAX) {
                self.image.zero_all(batch.to_vec(), false).await?;
            }
            let before = std::mem::replace(&mut sequence, self.stored.snapshot_sequence().await?);
            if before == sequence {
                return Ok(());
            }
        }
    }
}

/// Returns for each object the offset in the image of its last block before `end`. An object that ends before its part has
/// none.
fn markers(
    layout: Layout,
    block_size: u64,
    end: u64,
    objects: impl Iterator<Item = (Part, u64)>,
) -> BTreeMap<u64, u64> {
    let last_bytes =
        objects.filter_map(|(part, size)| Some((part.object, part.last_byte(layout, size, end)?)));
    last_bytes.map(|(object, byte)| (object, byte - byte % block_size)).collect()
}

/// Returns the extents that lie before the marker of their object, as offset and length.
fn gaps(layout: Layout, mut offset: u64, end: u64, markers: &BTreeMap<u64, u64>) -> Vec<(u64, u64)> {
    let mut gaps = Vec::<(u64, u64)>::new();
    while offset < end {
        let next_unit = (offset + 1).next_multiple_of(layout.contiguous());
        let marker = parts(layout, offset, 1).find_map(|part| markers.get(&part.object));
        let len = marker.map_or(0, |marker| next_unit.min(*marker).saturating_sub(offset));
        match gaps.last_mut() {
            Some((start, last_len)) if *start + *last_len == offset => *last_len += len,
            _ => gaps.extend((len > 0).then_some((offset, len))),
        }
        offset = next_unit;
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_the_last_stored_bytes_of_a_range_and_gaps_are_the_other_stored_bytes() {
        for (stripe_unit, stripe_count) in [(8, 1), (2, 1), (8, 3), (2, 3), (1, 2)] {
            let layout = Layout { object_size: 8, stripe_unit, stripe_count };
            for (offset, len, seed) in (0..30 * 40 * 10).map(|n| (n % 30, 1 + n / 30 % 40, n / 1200)) {
                let size_of = |part: &Part| (part.object * 3 + seed) % 10;
                let bytes = (offset..offset + len).flat_map(|byte| parts(layout, byte, 1));
                let stored = Vec::from_iter(bytes.filter(|it| it.offset_in_object(layout) < size_of(it)));
                let is_last = |it: &&Part| {
                    !stored.iter().any(|other| other.object == it.object && other.offset > it.offset)
                };
                let expected =
                    BTreeMap::from_iter(stored.iter().filter(is_last).map(|it| (it.object, it.offset)));

                let objects = parts(layout, offset, len).map(|part| (part, size_of(&part)));
                assert_eq!(markers(layout, 1, offset + len, objects), expected, "{layout:?} {offset}+{len}");
                let gaps = gaps(layout, offset, offset + len, &expected);
                let others = gaps.into_iter().flat_map(|(start, len)| start..start + len);
                assert!(others.eq(stored.iter().filter(|it| !is_last(it)).map(|it| it.offset)));
            }
        }
    }
}
