//! Reads and updates the stored object map of an image.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::{Errno, Error, Pool, ReadOp, Result, WriteOp};

/// Size of the object map's header, which precedes the states: the header length, the encoding version and length, and
/// the object count.
pub(crate) const MAP_HEADER_BYTES: u64 = 18;
/// The header up to the object count.
const HEADER_START: [u8; 10] = [14, 0, 0, 0, 1, 1, 8, 0, 0, 0];
/// Number of object states in one byte of the object map. Each state takes two bits, starting with the most
/// significant.
pub(crate) const STATES_PER_BYTE: u64 = 4;
/// Number of object map bytes read at a time.
pub(crate) const MAP_CHUNK: u64 = 64 << 10;
/// The state of an object that does not exist.
const OBJECT_NONEXISTENT: u8 = 0;
/// The state of an object that has changed since the last snapshot.
const OBJECT_EXISTS: u8 = 1;
/// The state of an object that exists and has not changed since the last snapshot.
const OBJECT_EXISTS_CLEAN: u8 = 3;

/// Returns the name of the object map of an image, or of one of its snapshots.
pub(crate) fn map_name(image_id: &str, snapshot_id: Option<u64>) -> String {
    let suffix = snapshot_id.map(|id| format!(".{id:016x}")).unwrap_or_default();
    format!("rbd_object_map.{image_id}{suffix}")
}

/// Returns whether an object with this state exists according to the map.
pub(crate) fn is_listed(state: u8) -> bool {
    matches!(state, OBJECT_EXISTS | OBJECT_EXISTS_CLEAN)
}

/// Returns the numbers of the objects that `states` marks as existing. `states` starts at object number `first`.
pub(crate) fn listed(states: &[u8], first: u64) -> impl Iterator<Item = u64> {
    // OBJECT_EXISTS is 1 and OBJECT_EXISTS_CLEAN is 3.
    let exists = states.iter().flat_map(|byte| [6, 4, 2, 0].map(|shift| (byte >> shift) & 1 == 1));
    (first..).zip(exists).filter_map(|(number, exists)| exists.then_some(number))
}

/// Sets [`OBJECT_EXISTS`] for those objects in `start..end` that have the state `current`.
fn mark_changed(start: u64, end: u64, current: u8) -> WriteOp {
    // The range, the new state, and an optional state to which the update is limited.
    let input = [&start.to_le_bytes()[..], &end.to_le_bytes(), &[OBJECT_EXISTS, 1, current]].concat();
    WriteOp::new().exec(c"rbd", c"object_map_update", input)
}

impl Pool {
    /// The number of states in the object map `map`, or 0 if that does not exist.
    pub(crate) async fn object_map_len(&self, map: &str) -> Result<u64> {
        let header = match self.read(map, ReadOp::new().read(0, MAP_HEADER_BYTES as usize)).await {
            Err(error) if error.is_not_found() => return Ok(0),
            reply => reply?.data,
        };
        let stored = header.strip_prefix(&HEADER_START).and_then(|count| count.try_into().ok());
        stored
            .map(u64::from_le_bytes)
            .ok_or_else(|| Error::Malformed { object: map.to_owned(), what: "object map" })
    }

    /// Reads one state for each of these objects. Those beyond the end of the map get arbitrary states or none.
    pub(crate) async fn states(&self, map: &str, objects: Range<u64>) -> Result<Vec<u8>> {
        let bytes = objects.start / STATES_PER_BYTE..objects.end.div_ceil(STATES_PER_BYTE);
        let read = ReadOp::new().read(MAP_HEADER_BYTES + bytes.start, (bytes.end - bytes.start) as usize);
        let data = match self.read_after_writes(map, read).await {
            Err(error) if error.is_not_found() => return Ok(Vec::new()),
            reply => reply?.data,
        };
        let states = data.iter().flat_map(|byte| [6, 4, 2, 0].map(|shift| (byte >> shift) & 3));
        let skipped = objects.start % STATES_PER_BYTE;
        Ok(states.skip(skipped as usize).take((objects.end - objects.start) as usize).collect())
    }

    /// Returns those of `objects` that the map does not mark as changed, each with its state.
    pub(crate) async fn unchanged_objects(&self, map: &str, objects: Range<u64>) -> Result<Vec<(u64, u8)>> {
        let states = self.states(map, objects.clone()).await?;
        Ok(objects.zip(states).filter(|(_, state)| *state != OBJECT_EXISTS).collect())
    }

    /// Marks each object as changed if it still has the given state. The numbers must ascend.
    pub(crate) async fn mark_each_changed(&self, map: &str, objects: &[(u64, u8)]) -> Result<()> {
        for run in objects.chunk_by(|one, next| *next == (one.0 + 1, one.1)) {
            let (first, state) = run[0];
            let end = first + run.len() as u64;
            // A run can cross the end of the map, which the OSD refuses as a whole.
            let end = if run.len() > 1 { end.min(self.object_map_len(map).await?) } else { end };
            self.update_map(map, mark_changed(first, end, state)).await?;
        }
        Ok(())
    }

    /// Marks those of `objects` as changed that the map calls unchanged since the last snapshot.
    pub(crate) async fn mark_clean_objects_changed(&self, map: &str, objects: &BTreeSet<u64>) -> Result<()> {
        let (objects, step) = (Vec::from_iter(objects.iter().copied()), MAP_CHUNK * STATES_PER_BYTE);
        for chunk in objects.chunk_by(|one, next| one / step == next / step) {
            let mut clean = self.unchanged_objects(map, chunk[0]..chunk[chunk.len() - 1] + 1).await?;
            clean.retain(|(number, state)| {
                *state == OBJECT_EXISTS_CLEAN && chunk.binary_search(number).is_ok()
            });
            self.mark_each_changed(map, &clean).await?;
        }
        Ok(())
    }

    /// Marks all existing objects of an image as changed since its last snapshot, so that fast-diff reports them. The
    /// caller must hold the exclusive lock, and close the image afterwards: librbd's copy of the map is not updated.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an unknown encoding.
    pub async fn mark_objects_changed(&self, image_id: &str) -> Result<()> {
        let map = map_name(image_id, None);
        let (objects, step) = (self.object_map_len(&map).await?, MAP_CHUNK * STATES_PER_BYTE);
        for start in (0..objects).step_by(step as usize) {
            self.write(&map, mark_changed(start, objects.min(start + step), OBJECT_EXISTS_CLEAN)).await?;
        }
        Ok(())
    }

    /// Enters an object in the stored maps of an image and of its snapshots. Returns false if a snapshot lacks its map, as
    /// it does for a moment while it is created or removed.
    pub async fn list_in_all_maps(&self, image_id: &str, number: u64) -> Result<bool> {
        let map = map_name(image_id, None);
        // A snapshot that is not in the header after this update will copy the updated map.
        self.list_in_map(&map, number).await?;
        let mut is_complete = true;
        for snapshot in self.snapshot_entries(image_id).await? {
            let has_map = self.list_in_map(&map_name(image_id, Some(snapshot.id)), number).await?;
            is_complete &= has_map || !snapshot.has_valid_object_map;
        }
        Ok(is_complete)
    }

    async fn list_in_map(&self, map: &str, number: u64) -> Result<bool> {
        self.update_map(map, mark_changed(number, number + 1, OBJECT_NONEXISTENT)).await
    }

    /// Returns false if the map does not exist.
    async fn update_map(&self, map: &str, update: WriteOp) -> Result<bool> {
        match self.write(map, update).await {
            Err(error) if error.is_not_found() => Ok(false),
            // The map ends before the object, or is corrupt. librbd does not use a corrupt map.
            Err(error) if matches!(error.errno(), Errno::ERANGE | Errno::EINVAL) => Ok(true),
            written => written.map(|_| true),
        }
    }

    /// Whether the object map of a snapshot lists any object. A missing map lists none.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an unknown encoding.
    pub async fn snapshot_lists_objects(&self, image_id: &str, snapshot_id: u64) -> Result<bool> {
        let mut lists_any = false;
        self.scan_map(&map_name(image_id, Some(snapshot_id)), u64::MAX, |_| lists_any = true).await?;
        Ok(lists_any)
    }

    /// Enters the objects that the image's map lists in the map of a snapshot. If there are none to enter and `or_all` is set,
    /// it enters every object. A map may list objects that do not exist.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an unknown encoding.
    pub async fn extend_snapshot_map(&self, image_id: &str, snapshot_id: u64, or_all: bool) -> Result<()> {
        let head = map_name(image_id, None);
        let map = map_name(image_id, Some(snapshot_id));
        let (objects, step) = (self.object_map_len(&map).await?, MAP_CHUNK * STATES_PER_BYTE);
        let (common, mut runs) = (objects.min(self.object_map_len(&head).await?), Vec::<Range<u64>>::new());
        for first in (0..common).step_by(step as usize) {
            let read = || ReadOp::new().read(MAP_HEADER_BYTES + first / STATES_PER_BYTE, MAP_CHUNK as usize);
            let (wanted, present) =
                (self.read(&head, read()).await?.data, self.read(&map, read()).await?.data);
            let missing =
                Vec::from_iter(wanted.iter().zip(&present).map(|(wanted, present)| wanted & !present));
            for number in listed(&missing, first).take_while(|number| *number < common) {
                match runs.last_mut() {
                    Some(run) if run.end == number && number != first => run.end += 1,
                    _ => runs.push(number..number + 1),
                }
            }
        }
        if runs.is_empty() && or_all {
            runs.extend((0..objects).step_by(step as usize).map(|first| first..objects.min(first + step)));
        }
        for run in runs {
            self.write(&map, mark_changed(run.start, run.end, OBJECT_NONEXISTENT)).await?;
        }
        Ok(())
    }

    /// Passes to `found` each of an image's first `objects` objects that its object map marks as existing. A missing map
    /// marks none.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an unknown encoding.
    pub async fn scan_object_map(&self, image_id: &str, objects: u64, found: impl FnMut(u64)) -> Result<()> {
        self.scan_map(&map_name(image_id, None), objects, found).await
    }

    async fn scan_map(&self, map: &str, objects: u64, mut found: impl FnMut(u64)) -> Result<()> {
        // Checksums follow the states, and an interrupted resize leaves a map of another size than the image.
        let objects = objects.min(self.object_map_len(map).await?);
        for at in (0..objects.div_ceil(STATES_PER_BYTE)).step_by(MAP_CHUNK as usize) {
            let states =
                self.read(map, ReadOp::new().read(MAP_HEADER_BYTES + at, MAP_CHUNK as usize)).await?.data;
            listed(&states, at * STATES_PER_BYTE).take_while(|number| *number < objects).for_each(&mut found);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::listed;

    #[test]
    fn object_map_lists_only_objects_in_the_exists_or_exists_clean_state() {
        assert_eq!(listed(&[0b0001_1011, 0b0100_0000], 8).collect::<Vec<_>>(), [9, 11, 12]);
    }
}
