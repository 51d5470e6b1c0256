//! Remembers which objects of an image do not exist, and where the partly written ones end. Only librbd can serve a
//! read beyond that end, so a native attempt would just add a round trip.
//!
//! The table is a hint. A wrong entry costs time and never returns wrong data, because librbd can serve any read.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

/// An object's end is recorded as a number of these parts of the object size, rounded down.
const PARTS: u64 = 128;
/// The state of an object about which nothing is known. States up to [`PARTS`] are ends.
const UNKNOWN: u8 = 254;
/// The end is unknown, and a write was submitted after the last discard. A reply that the object does not exist may be
/// older than that write.
const WRITTEN: u8 = 255;

const OBJECTS_PER_PAGE: u64 = 4096;
/// Limits the table to 16 MiB, which covers 64 TiB in objects of 4 MiB. In larger images, objects share entries.
const PAGES_MAX: u64 = 4096;

type Page = Box<[AtomicU8; OBJECTS_PER_PAGE as usize]>;

/// One byte for each object, in pages that are allocated on first use. All offsets are those of the image.
pub(crate) struct ObjectEnds {
    object_size: u64,
    pages: Box<[OnceLock<Page>]>,
}

impl ObjectEnds {
    pub(crate) fn new(image_size: u64, object_size: u64) -> Self {
        let pages = image_size.div_ceil(object_size).div_ceil(OBJECTS_PER_PAGE).clamp(1, PAGES_MAX);
        Self { object_size, pages: (0..pages).map(|_| OnceLock::new()).collect() }
    }

    fn position(&self, object: u64) -> (&OnceLock<Page>, usize) {
        let page = object / OBJECTS_PER_PAGE % self.pages.len() as u64;
        (&self.pages[page as usize], (object % OBJECTS_PER_PAGE) as usize)
    }

    fn state(&self, object: u64) -> u8 {
        let (page, index) = self.position(object);
        page.get().map_or(UNKNOWN, |page| page[index].load(Relaxed))
    }

    fn change(&self, object: u64, change: impl Fn(u8) -> u8) {
        // Most calls change nothing, and then must not take the cache line from other shards.
        let state = self.state(object);
        if change(state) != state {
            let (page, index) = self.position(object);
            let page =
                page.get_or_init(|| Box::new([const { AtomicU8::new(UNKNOWN) }; OBJECTS_PER_PAGE as usize]));
            page[index].update(Relaxed, Relaxed, change);
        }
    }

    /// Whether the byte at `last` lies beyond the end that `state` records for its object.
    fn is_beyond(&self, state: u8, last: u64) -> bool {
        u64::from(state) <= self.part(last)
    }

    fn part(&self, offset: u64) -> u64 {
        offset % self.object_size * PARTS / self.object_size
    }

    /// Whether the byte at `offset` is probably not stored in its object.
    pub(crate) fn is_missing(&self, offset: u64) -> bool {
        self.is_beyond(self.state(offset / self.object_size), offset)
    }

    /// Records an OSD's reply that the object at `offset` does not exist.
    pub(crate) fn note_not_found(&self, offset: u64) {
        self.change(offset / self.object_size, |state| if state == WRITTEN { WRITTEN } else { 0 });
    }

    /// Records an OSD's reply that the byte at `offset` is beyond the end of its object.
    pub(crate) fn note_end(&self, offset: u64) {
        self.change(offset / self.object_size, |state| state.min(self.part(offset) as u8));
    }

    /// Records the submission of a write of the bytes `first` to `last`, which may create or extend their objects.
    pub(crate) fn note_write(&self, first: u64, last: u64) {
        for object in first / self.object_size..=last / self.object_size {
            let last = last.min(object * self.object_size + (self.object_size - 1));
            self.change(object, |state| {
                if state == UNKNOWN || self.is_beyond(state, last) { WRITTEN } else { state }
            });
        }
    }

    /// Records the submission of a discard, which may remove or truncate objects, or create them in a clone.
    pub(crate) fn note_discard(&self, first: u64, last: u64) {
        (first / self.object_size..=last / self.object_size)
            .for_each(|object| self.change(object, |_| UNKNOWN));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECT: u64 = 4 << 20;

    #[test]
    fn object_is_cached_as_missing_until_a_write_or_discard_touches_it() {
        let table = ObjectEnds::new(10_000 * OBJECT, OBJECT);
        let missing = || (0..10_000).filter(|object| table.is_missing(object * OBJECT)).collect::<Vec<_>>();
        [0, 31, 32, 4096, 9999].into_iter().for_each(|object| table.note_not_found(object * OBJECT + 512));
        assert_eq!(missing(), [0, 31, 32, 4096, 9999]);
        table.note_write(32 * OBJECT - 1, 32 * OBJECT);
        table.note_discard(4096 * OBJECT, 4096 * OBJECT + 511);
        assert_eq!(missing(), [0, 9999]);
    }

    #[test]
    fn not_found_reply_does_not_cache_a_written_object_as_missing_unless_it_was_since_discarded() {
        let table = ObjectEnds::new(OBJECT, OBJECT);
        table.note_write(0, 511);
        table.note_not_found(0);
        assert!(!table.is_missing(0));
        table.note_discard(0, OBJECT - 1);
        table.note_not_found(0);
        assert!(table.is_missing(0));
    }

    #[test]
    fn range_past_an_objects_end_is_cached_as_missing_until_a_write_extends_the_object() {
        let (table, end) = (ObjectEnds::new(2 * OBJECT, OBJECT), OBJECT + (1 << 20));
        table.note_write(OBJECT, end - 1);
        table.note_end(end + 512);
        table.note_end(end + (1 << 20));
        table.note_write(0, end - 1);
        assert_eq!([end - 1, end, 2 * OBJECT - 1].map(|at| table.is_missing(at)), [false, true, true]);
        table.note_write(end, end + 511);
        assert!(!table.is_missing(2 * OBJECT - 1));
    }

    #[test]
    fn cache_of_missing_objects_stays_within_its_page_limit_for_a_huge_image() {
        let table = ObjectEnds::new(u64::MAX, 4096);
        table.note_not_found(u64::MAX - 1);
        assert!(table.is_missing(u64::MAX - 1));
        assert_eq!(table.pages.len() as u64, PAGES_MAX);
    }
}
