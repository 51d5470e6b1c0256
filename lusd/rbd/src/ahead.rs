//! Prepares the missing objects ahead of a sequential writer.
//!
//! The first write to an object waits for an update of the object map, and in a clone for a copy-up. A request that changes no
//! data causes both in advance. The host's write still passes all of librbd's steps. Only a snapshot and a handover wait for
//! the request, as for any write.
//!
//! An object that exists is left alone. If the object map denies it, as after an interrupted rollback, listing it would
//! uncover its old data.

use std::ops::Range;
use std::sync::Arc;

use lusd_ceph::Errno;
use parking_lot::Mutex;

use crate::ceph::Librbd;
use crate::copy_up::CopyUps;
use crate::object_parts::{Part, first_unit};
use crate::space::Room;
use crate::stored_image::StoredImage;

/// The number of objects whose writes are counted. Each writer needs two slots at a time.
const SLOTS: usize = 64;
/// A writer is sequential when it has filled this much, or [`RUN_OBJECTS`] objects.
const RUN_BYTES: u64 = 4 << 20;
const RUN_OBJECTS: u64 = 4;
/// The lead grows with the run, up to this many of those lengths. It is what a writer leaves marked or copied when it stops.
const LEAD_RUNS: u64 = 3;

/// The recent writes to one object.
#[derive(Clone, Copy, Default)]
struct Slot {
    object: u64,
    bytes: u64,
    /// The number of filled objects directly before this one.
    run: u64,
}

/// Finds the sequential writers of one image, whichever paths they use.
pub(crate) struct Runs([Mutex<Slot>; SLOTS]);

impl Default for Runs {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl Runs {
    /// Counts a write to an image without striping. Returns the objects that are now due.
    #[inline]
    pub(crate) fn note_write(&self, object_size: u64, offset: u64, len: u64) -> Range<u64> {
        let (mut due, end) = (0..0, offset + len);
        for object in offset / object_size..end.div_ceil(object_size) {
            let bytes = end.min((object + 1) * object_size) - offset.max(object * object_size);
            let lead = self.count(object_size, object, bytes);
            if !lead.is_empty() {
                due = if due.is_empty() { lead } else { due.start..lead.end };
            }
        }
        due.start.max(end.div_ceil(object_size))..due.end
    }

    fn count(&self, object_size: u64, object: u64, bytes: u64) -> Range<u64> {
        let slot = |object: u64| self.0[(object % SLOTS as u64) as usize].lock();
        if let own = &mut *slot(object)
            && own.object == object
        {
            own.bytes = own.bytes.saturating_add(bytes);
            return 0..0;
        }
        // Commands can pass each other, so half of an object counts as all of it.
        let before = *slot(object.wrapping_sub(1));
        let is_continued = before.object + 1 == object && 2 * before.bytes >= object_size;
        let run = if is_continued { before.run + 1 } else { 0 };
        *slot(object) = Slot { object, bytes, run };
        let unit = (RUN_BYTES / object_size).clamp(1, RUN_OBJECTS);
        let lead = |run: u64| (run / unit).min(LEAD_RUNS) * unit;
        object + lead(run.saturating_sub(1)).max(1)..object + 1 + lead(run)
    }
}

/// Lists `object` in the object map and copies it up, unless it exists or the image has no use for that.
pub(crate) async fn prepare<L: Librbd>(
    image: &L,
    stored: &StoredImage<L::Osds>,
    copy_ups: &Arc<CopyUps<L>>,
    object: u64,
) -> Result<(), Errno> {
    let description = stored.describe(image.header_changes()).await.map_err(|error| error.errno())?;
    let (header, offset) = (description.header, first_unit(image.layout(), object));
    // rbd-mirror would have to transfer what nobody has written.
    let is_useful =
        (header.has_object_map || header.has_parent) && !header.is_mirrored && offset < header.size;
    if !is_useful || description.size_of(object).await?.is_some() {
        return Ok(());
    }
    if image.room() != Room::Available || image.is_taking_snapshot() {
        return Ok(());
    }
    copy_ups.copy_ahead(image, Part { object, offset }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn due(runs: &Runs, object_size: u64, offsets: impl Iterator<Item = u64>, len: u64) -> Vec<u64> {
        offsets.flat_map(|offset| runs.note_write(object_size, offset, len)).collect()
    }

    #[test]
    fn each_object_ahead_of_a_long_run_is_due_once_and_the_lead_is_bounded() {
        for (object_size, len, first, lead) in [
            (4 * MIB, 64 << 10, 2, 3),
            (4 * MIB, 3 * MIB / 4, 2, 3),
            (MIB, 4096, 5, 12),
            (MIB / 2, MIB, 6, 12),
        ] {
            let offsets = (0..96 * MIB).step_by(len as usize);
            let objects = Vec::from_iter(first..96 * MIB / object_size + lead);
            assert_eq!(due(&Runs::default(), object_size, offsets, len), objects, "{object_size} {len}");
        }
    }

    #[test]
    fn interleaved_writers_each_have_their_run() {
        let offsets = (0..9).flat_map(|mib| [mib * MIB, (400 + mib) * MIB]);
        assert_eq!(due(&Runs::default(), 4 * MIB, offsets, MIB), [2, 102, 3, 4, 103, 104]);
    }

    #[test]
    fn random_writes_and_short_runs_prepare_nothing() {
        let (runs, mut rng) = (Runs::default(), fastrand::Rng::with_seed(1));
        let offsets = std::iter::repeat_with(|| rng.u64(..1 << 20) * 4096).take(100_000);
        assert_eq!(due(&runs, 4 * MIB, offsets, 4096), [0; 0]);
        assert_eq!(due(&runs, MIB, (100..104).map(|mib| mib * MIB), MIB), [0; 0]);
    }
}
