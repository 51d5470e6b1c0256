//! The objects of an image that librbd's object map is known to list. Only these may be read natively.
//!
//! librbd neither reads nor discards an object that its map calls absent. Such an object can exist all the same, for
//! example after an interrupted rollback, and its data is stale. A missing bit only sends reads to librbd. A bit that
//! outlives the map's entry is harmless too, because the lock's owner removes an object before it marks it absent.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use arc_swap::ArcSwapOption;
use lusd_ceph::Layout;

/// librbd's limit on the entries of an object map. It limits the bits to 32 MB.
const OBJECTS_MAX: u64 = 256_000_000;

/// One bit for each object.
pub(crate) struct ListedObjects {
    object_size: u64,
    words: Box<[AtomicU64]>,
}

impl ListedObjects {
    pub(crate) fn new(image_size: u64, object_size: u64) -> Self {
        let objects = image_size.div_ceil(object_size).min(OBJECTS_MAX);
        Self { object_size, words: (0..objects.div_ceil(64)).map(|_| AtomicU64::new(0)).collect() }
    }

    fn position(&self, object: u64) -> Option<(&AtomicU64, u64)> {
        Some((self.words.get((object / 64) as usize)?, 1 << (object % 64)))
    }

    pub(crate) fn contains(&self, object: u64) -> bool {
        self.position(object).is_some_and(|(word, bit)| word.load(Relaxed) & bit != 0)
    }

    /// Whether any object of a range of the image is listed.
    pub(crate) fn contains_any(&self, offset: u64, len: u64) -> bool {
        (offset / self.object_size..(offset + len).div_ceil(self.object_size))
            .any(|object| self.contains(object))
    }

    pub(crate) fn insert(&self, object: u64) {
        // Most calls change nothing, and then must not take the cache line from the shards.
        if let Some((word, bit)) = self.position(object).filter(|_| !self.contains(object)) {
            word.fetch_or(bit, Relaxed);
        }
    }

    /// Records that data was written successfully. librbd has then entered the objects in its map.
    pub(crate) fn note_written(&self, offset: u64, len: u64) {
        (offset / self.object_size..(offset + len).div_ceil(self.object_size))
            .for_each(|object| self.insert(object));
    }

    /// Records a discard. librbd asks no OSD for the objects that it covers entirely.
    pub(crate) fn note_discard(&self, offset: u64, len: u64) {
        let objects = offset.div_ceil(self.object_size)..(offset + len) / self.object_size;
        for (word, bit) in objects.filter_map(|object| self.position(object)) {
            word.fetch_and(!bit, Relaxed);
        }
    }
}

/// A set of objects that is allocated on first use, with the image size that it covers. It may forget objects, and does so
/// when the image has grown.
#[derive(Default)]
pub(crate) struct GrowingTable(ArcSwapOption<(u64, ListedObjects)>);

impl GrowingTable {
    pub(crate) fn contains(&self, object: u64) -> bool {
        self.0.load().as_ref().is_some_and(|table| table.1.contains(object))
    }

    pub(crate) fn insert(&self, layout: Layout, image_size: u64, objects: impl Iterator<Item = u64>) {
        let table = self.0.load_full().filter(|table| table.0 >= image_size).unwrap_or_else(|| {
            let size = image_size.next_multiple_of(layout.object_size * layout.stripe_count);
            let table = Arc::new((size, ListedObjects::new(size, layout.object_size)));
            self.0.store(Some(table.clone()));
            table
        });
        objects.for_each(|object| table.1.insert(object));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_marks_touched_objects_as_existing_and_discard_unmarks_only_fully_covered_ones() {
        let objects = ListedObjects::new(100 * 4096, 4096);
        let listed = || (0..1000).filter(|object| objects.contains(*object)).collect::<Vec<_>>();
        objects.note_written(63 * 4096 - 1, 3 * 4096 + 1);
        objects.note_written(500 * 4096, 4096);
        assert_eq!(listed(), [62, 63, 64, 65]);
        objects.note_discard(62 * 4096 + 1, 4 * 4096 - 2);
        assert_eq!(listed(), [62, 65]);
        assert!(!objects.contains_any(63 * 4096, 2 * 4096) && objects.contains_any(63 * 4096, 2 * 4096 + 1));
    }

    #[test]
    fn growing_table_covers_whole_stripes_and_forgets_only_when_the_image_grows() {
        let layout = Layout { object_size: 4096, stripe_unit: 512, stripe_count: 100 };
        let table = GrowingTable::default();
        let known = || Vec::from_iter((0..1000).filter(|object| table.contains(*object)));
        assert_eq!(known(), [0; 0]);
        table.insert(layout, 100 * 512, [99].into_iter());
        table.insert(layout, 100 * 4096, [3].into_iter());
        assert_eq!(known(), [3, 99]);
        table.insert(layout, 100 * 4096 + 100 * 512, [199].into_iter());
        assert_eq!(known(), [199]);
    }
}
