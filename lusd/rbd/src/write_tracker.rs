//! Follows the writes and discards of an image through librbd, because they decide which reads may be native.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use lusd_native::{ImageRange, Service};

use crate::listed_objects::ListedObjects;

/// The effect of a change on librbd's object map.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// Data is written. After a success the map lists the objects.
    Data,
    /// Zeros are written. librbd may skip the objects that the map does not list.
    Zeros,
    /// The range is deallocated.
    Discard,
}

pub(crate) struct WriteTracker {
    service: Arc<Service>,
    image: u32,
    /// The table of the newest check of the image, if the image has an object map.
    pub(crate) listed: ArcSwapOption<ListedObjects>,
}

/// A change in flight. It ends when this value is dropped, so also if librbd refuses it.
struct InFlight(Arc<WriteTracker>, ImageRange);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.service.recent_writes.end(self.1);
    }
}

impl WriteTracker {
    pub(crate) fn new(service: Arc<Service>) -> Arc<Self> {
        Arc::new(Self { image: service.recent_writes.new_image(), service, listed: ArcSwapOption::empty() })
    }

    /// Records the start of a change, and returns the observer that must be told whether it has succeeded.
    pub(crate) fn begin(
        self: &Arc<Self>,
        change: Change,
        offset: u64,
        len: u64,
    ) -> impl FnOnce(bool) + Send + use<> {
        let range = ImageRange { image: self.image, offset, len };
        self.service.recent_writes.begin(range);
        let in_flight = InFlight(self.clone(), range);
        move |has_succeeded| {
            match (&*in_flight.0.listed.load(), change) {
                (Some(listed), Change::Data) if has_succeeded => listed.note_written(offset, len),
                (Some(listed), Change::Discard) if has_succeeded => listed.note_discard(offset, len),
                _ => {}
            }
            drop(in_flight);
        }
    }

    /// Returns the oldest OSD map epoch with which a range may be read, or `None` if that is not known yet.
    pub(crate) fn min_epoch(&self, offset: u64, len: u64) -> Option<u32> {
        self.service.recent_writes.min_epoch(ImageRange { image: self.image, offset, len })
    }
}

#[cfg(test)]
mod tests;
