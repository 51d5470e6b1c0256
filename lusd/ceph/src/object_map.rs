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

/// Returns the numbers of the objects that `states` marks as existing. `states` starts at object number `first`.
pub(crate) fn listed(states: &[u8], first: u64) -> impl Iterator<Item = u64> {
    // OBJECT_EXISTS is 1 and OBJECT_EXISTS_CLEAN is 3.
    let exists = states.iter().flat_map(|byte| [6, 4, 2, 0].map(|shift| (byte >> shift) & 1 == 1));
    (first..).zip(exists).filter_map(|(number, exists)| exists.then_some(number))
}

impl Pool {
    /// Passes to `found` each of an image's first `objects` objects that its object map marks as existing. A missing map
    /// marks none.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an unknown encoding.
    pub async fn scan_object_map(
        &self,
        image_id: &str,
        objects: u64,
        mut found: impl FnMut(u64),
    ) -> Result<()> {
        let map = format!("rbd_object_map.{image_id}");
        let header = match self.read(&map, ReadOp::new().read(0, MAP_HEADER_BYTES as usize)).await {
            Err(error) if error.is_not_found() => return Ok(()),
            reply => reply?.data,
        };
        let stored = header.strip_prefix(&HEADER_START).and_then(|count| count.try_into().ok());
        let stored = stored.ok_or_else(|| Error::Malformed { object: map.clone(), what: "object map" })?;
        // Checksums follow the states, and an interrupted resize leaves a map of another size than the image.
        let objects = objects.min(u64::from_le_bytes(stored));
        for at in (0..objects.div_ceil(STATES_PER_BYTE)).step_by(MAP_CHUNK as usize) {
            let states =
                self.read(&map, ReadOp::new().read(MAP_HEADER_BYTES + at, MAP_CHUNK as usize)).await?.data;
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
