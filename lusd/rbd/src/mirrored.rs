//! Deallocates a range of an image with snapshot-based mirroring, so that the other site gets the zeroes too.
//!
//! For each object and snapshot, rbd-mirror copies zeroed extents only if changed data follows them in the object
//! (`deep_copy::ObjectCopyRequest::compute_zero_ops`, <https://tracker.ceph.com/issues/58852>). Otherwise the copy keeps
//! its old data. With several snapshots in one transfer, it can also lose the rest of the object.
//!
//! So the last byte of the range in each object, the *marker*, is written as data, and only the other bytes are deallocated.
//! A snapshot that has begun earlier, or that skips the quiesce, could separate the two steps. They are then repeated. The objects stay,
//! almost empty.

use std::sync::Arc;

use lusd_ceph::{Errno, Image, Layout};

use crate::object_parts::{Part, parts};
use crate::stored_image::{Description, StoredImage};

/// One range of a mirrored image.
pub(crate) struct MirroredRange<'a> {
    pub(crate) image: &'a Image,
    pub(crate) stored: &'a StoredImage,
    pub(crate) offset: u64,
    pub(crate) len: u64,
}

impl MirroredRange<'_> {
    /// Deallocates the range. It creates no object and grows none, unless the image is a clone.
    pub(crate) async fn deallocate(&self, description: &Arc<Description>) -> Result<(), Errno> {
        if description.has_parent {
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
        let markers = markers(self.image.layout(), end, objects);
        if markers.is_empty() {
            return Ok(());
        }
        loop {
            // The markers come first, because librbd skips the deallocation of an object that its map does not list.
            self.zero_all(markers.iter().map(|&marker| (marker, 1)), true).await?;
            self.zero_all(gaps(self.offset, end, &markers), false).await?;
            let before = std::mem::replace(&mut sequence, self.stored.snapshot_sequence().await?);
            if before == sequence {
                return Ok(());
            }
        }
    }

    /// Zeroes all extents at once. An error does not end the wait, since librbd could still change the others.
    async fn zero_all(&self, extents: impl Iterator<Item = (u64, u64)>, is_thick: bool) -> Result<(), Errno> {
        let mut result = Ok(());
        for write in Vec::from_iter(extents.map(|(offset, len)| self.image.zero(offset, len, is_thick))) {
            result = result.and(async { write?.await }.await);
        }
        result
    }
}

/// Returns the sorted offsets in the image of each object's last byte before `end`. An object that ends before its part has
/// none.
fn markers(layout: Layout, end: u64, objects: impl Iterator<Item = (Part, u64)>) -> Vec<u64> {
    let mut markers = Vec::from_iter(objects.filter_map(|(part, size)| part.last_byte(layout, size, end)));
    markers.sort_unstable();
    markers
}

/// Returns the extents between the sorted `markers`, as offset and length.
fn gaps(offset: u64, end: u64, markers: &[u64]) -> impl Iterator<Item = (u64, u64)> {
    let starts = [offset].into_iter().chain(markers.iter().map(|marker| marker + 1));
    let extents = starts.zip(markers.iter().copied().chain([end]));
    extents.filter(|(start, end)| start < end).map(|(start, end)| (start, end - start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_the_last_stored_bytes_of_a_range_and_gaps_are_all_others() {
        for (stripe_unit, stripe_count) in [(8, 1), (2, 1), (8, 3), (2, 3), (1, 2)] {
            let layout = Layout { object_size: 8, stripe_unit, stripe_count };
            for (offset, len, seed) in (0..30 * 40 * 10).map(|n| (n % 30, 1 + n / 30 % 40, n / 1200)) {
                let size_of = |part: &Part| (part.object * 3 + seed) % 10;
                let bytes = (offset..offset + len).flat_map(|byte| parts(layout, byte, 1));
                let stored = Vec::from_iter(bytes.filter(|it| it.offset_in_object(layout) < size_of(it)));
                let is_last = |it: &&Part| {
                    !stored.iter().any(|other| other.object == it.object && other.offset > it.offset)
                };
                let expected = Vec::from_iter(stored.iter().filter(is_last).map(|it| it.offset));

                let objects = parts(layout, offset, len).map(|part| (part, size_of(&part)));
                assert_eq!(markers(layout, offset + len, objects), expected, "{layout:?} {offset}+{len}");
                let others =
                    gaps(offset, offset + len, &expected).flat_map(|(start, len)| start..start + len);
                assert!(others.eq((offset..offset + len).filter(|byte| !expected.contains(byte))));
            }
        }
    }
}
