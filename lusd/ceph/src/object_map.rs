//! Reads the stored object map of an image.

use crate::{Error, Pool, ReadOp, Result};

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

/// The state of an object that an object map does not call absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectState {
    /// The object was written.
    Exists,
    /// The object's removal has begun. librbd still reads it.
    Pending,
}

/// Returns the objects that `states` does not mark as absent. `states` starts at object number `first`.
fn entries(states: &[u8], first: u64) -> impl Iterator<Item = (u64, ObjectState)> {
    let states = states.iter().flat_map(|byte| [6, 4, 2, 0].map(|shift| (byte >> shift) & 3));
    (first..).zip(states).filter_map(|(number, state)| match state {
        0 => None,
        2 => Some((number, ObjectState::Pending)),
        // OBJECT_EXISTS and OBJECT_EXISTS_CLEAN.
        _ => Some((number, ObjectState::Exists)),
    })
}

/// Returns the numbers of the objects that `states` marks as existing. `states` starts at object number `first`.
pub(crate) fn listed(states: &[u8], first: u64) -> impl Iterator<Item = u64> {
    entries(states, first).filter_map(|(number, state)| (state == ObjectState::Exists).then_some(number))
}

impl Pool {
    /// Passes to `found` each of the first `objects` objects that the object map of an image or a snapshot does not mark
    /// as absent. Returns false if the map is missing, or has no state for some of these objects.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an unknown encoding.
    pub async fn scan_object_map(
        &self,
        image_id: &str,
        snapshot_id: Option<u64>,
        objects: u64,
        mut found: impl FnMut(u64, ObjectState),
    ) -> Result<bool> {
        let suffix = snapshot_id.map(|id| format!(".{id:016x}")).unwrap_or_default();
        let map = format!("rbd_object_map.{image_id}{suffix}");
        let header = match self.read(&map, ReadOp::new().read(0, MAP_HEADER_BYTES as usize)).await {
            Err(error) if error.is_not_found() => return Ok(false),
            reply => reply?.data,
        };
        let stored = header.strip_prefix(&HEADER_START).and_then(|count| count.try_into().ok());
        let stored = stored.ok_or_else(|| Error::Malformed { object: map.clone(), what: "object map" })?;
        // Checksums follow the states, and an interrupted resize leaves a map of another size than the image.
        let mut is_complete = objects <= u64::from_le_bytes(stored);
        let objects = objects.min(u64::from_le_bytes(stored));
        for at in (0..objects.div_ceil(STATES_PER_BYTE)).step_by(MAP_CHUNK as usize) {
            let states =
                self.read(&map, ReadOp::new().read(MAP_HEADER_BYTES + at, MAP_CHUNK as usize)).await?.data;
            is_complete &= states.len() as u64 >= MAP_CHUNK.min(objects.div_ceil(STATES_PER_BYTE) - at);
            entries(&states, at * STATES_PER_BYTE)
                .take_while(|(number, _)| *number < objects)
                .for_each(|(number, state)| found(number, state));
        }
        Ok(is_complete)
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
