//! Compares the stored object map of an image with its data objects.

use std::collections::BTreeSet;
use std::ops::Range;

use tokio::task::JoinSet;

use crate::rbd::object_map::{MAP_CHUNK, STATES_PER_BYTE, is_listed, map_name};
use crate::{Error, ImageHeader, Layout, Mark, OwnerNote, Pool, ReadOp, Result, SnapshotEntry};

/// Maximum number of concurrent object lookups.
const LOOKUPS: usize = 64;
/// The number of objects that a scan examines at a time.
pub(crate) const SCAN_STEP: u64 = 4096;

/// The name of an image's data object `number`.
pub fn object_name(header: &ImageHeader, number: u64) -> String {
    format!("{}.{number:016x}", header.object_prefix)
}

impl Layout {
    /// Returns the numbers of the objects in the object sets that a range of the image touches.
    pub(crate) fn objects_of(&self, range: Range<u64>) -> Range<u64> {
        let set_bytes = self.object_size * self.stripe_count;
        range.start / set_bytes * self.stripe_count..range.end.div_ceil(set_bytes) * self.stripe_count
    }
}

/// Returns the object numbers in `numbers` whose objects do not exist.
pub(crate) async fn missing(data: &Pool, header: &ImageHeader, numbers: Vec<u64>) -> Result<Vec<u64>> {
    let (mut numbers, mut lookups, mut missing) = (numbers.into_iter(), JoinSet::new(), Vec::new());
    loop {
        for number in numbers.by_ref().take(LOOKUPS - lookups.len()) {
            let (data, name) = (data.clone(), object_name(header, number));
            lookups.spawn(async move { (number, data.read(&name, ReadOp::new().stat()).await) });
        }
        let Some(found) = lookups.join_next().await else { return Ok(missing) };
        match found.map_err(|_| Error::Shutdown { op: "stat" })? {
            (number, Err(error)) if error.is_not_found() => missing.push(number),
            (_, found) => drop(found?),
        }
    }
}

/// The data objects of one image.
pub(crate) struct DataObjects<'a> {
    pool: &'a Pool,
    map: String,
    pub(crate) header: ImageHeader,
    pub(crate) data: Pool,
}

impl<'a> DataObjects<'a> {
    /// `pool` holds the image's header.
    pub(crate) async fn of(pool: &'a Pool, image_id: &str) -> Result<Self> {
        let header = pool.image_header(image_id, &[]).await?;
        let data = match header.data_pool_id {
            Some(id) => pool.cluster().pool_by_id(id, Some(pool.namespace())).await?,
            None => pool.clone(),
        };
        Ok(Self { pool, map: map_name(image_id, None), header, data })
    }

    /// Marks these objects as changed, except for those that are neither listed nor exist. Each number comes with the
    /// object's state in the map. Returns how many were marked.
    pub(crate) async fn mark_existing(&self, objects: Vec<(u64, u8)>) -> Result<u64> {
        let objects = self.listed_or_existing(objects).await?;
        self.pool.mark_each_changed(&self.map, &objects).await?;
        Ok(objects.len() as u64)
    }

    async fn listed_or_existing(&self, mut objects: Vec<(u64, u8)>) -> Result<Vec<(u64, u8)>> {
        let unlisted = objects.iter().filter(|(_, state)| !is_listed(*state)).map(|(number, _)| *number);
        let missing = BTreeSet::from_iter(missing(&self.data, &self.header, unlisted.collect()).await?);
        objects.retain(|(number, _)| !missing.contains(number));
        Ok(objects)
    }
}

impl Pool {
    /// Enters the objects that exist in an image's stored object map, and returns how many it lacked. This asks the OSDs
    /// about each unlisted object. With `marks_rollback`, the image gets that mark before the map changes. `progress` gets
    /// the objects done and their total.
    pub(crate) async fn list_existing_objects(
        &self,
        image_id: &str,
        marks_rollback: bool,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<u64> {
        let objects = DataObjects::of(self, image_id).await?;
        let (total, mut found) = (self.object_map_len(&objects.map).await?, 0);
        for first in (0..total).step_by(SCAN_STEP as usize) {
            let end = total.min(first + SCAN_STEP);
            let mut unlisted = self.unchanged_objects(&objects.map, first..end).await?;
            unlisted.retain(|(_, state)| !is_listed(*state));
            let existing = objects.listed_or_existing(unlisted).await?;
            if marks_rollback && found == 0 && !existing.is_empty() {
                self.mark_rollback(image_id).await?;
            }
            self.mark_each_changed(&objects.map, &existing).await?;
            found += existing.len() as u64;
            progress(end, total);
        }
        Ok(found)
    }

    /// Repairs the object map of an image whose last lock holder may have died in a rollback, and returns the number of
    /// objects that it lacked. An image that lacked any gets the [mark](Mark::Rollback) that keeps it from being served.
    /// That holder must be fenced. `progress` gets the objects done and their total.
    ///
    /// A rollback first replaces the map with the snapshot's. Newer objects that it has not removed yet then read as
    /// zeroes until a write uncovers them, and a repeated rollback skips them. A map that differs from those of all
    /// snapshots is therefore left alone, unless a [note](OwnerNote::RepairingMap) shows that an unfinished repair has
    /// changed it.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an unknown encoding.
    pub async fn repair_rolled_back_map(
        &self,
        image_id: &str,
        progress: impl FnMut(u64, u64),
    ) -> Result<u64> {
        let note = OwnerNote::RepairingMap;
        // Another repair sets the note before it changes the map, so the note must be read last.
        let equal = self.snapshot_with_same_map(image_id).await?;
        if equal.is_none() && self.owner_notes(image_id).await?.get(note).is_none() {
            return Ok(0);
        }
        self.set_owner_note(image_id, note, "1").await?;
        // An invalid map lacks objects without any rollback. A repair that has changed the map has set the mark already.
        let is_proof = equal.is_some_and(|snapshot| snapshot.has_valid_object_map);
        let found = self.list_existing_objects(image_id, is_proof, progress).await?;
        self.remove_owner_note(image_id, note, "1").await?;
        Ok(found)
    }

    /// Repairs the object map of a [clone that was not watched](OwnerNote::UnwatchedClone), and returns the number of objects
    /// that it lacked. While the image has its parent, an unlisted copy-up does no harm: reads find the same data in the
    /// parent, and the next flatten lists the object.
    ///
    /// # Errors
    /// Any RADOS error; [`Error::Malformed`] for an unknown encoding.
    pub async fn repair_flattened_map(&self, image_id: &str) -> Result<u64> {
        if self.image_header(image_id, &[]).await?.head_parent().is_some() {
            return Ok(0);
        }
        self.list_existing_objects(image_id, false, |_, _| ()).await
    }

    /// Sets the mark of a rollback, unless `lus` has done so.
    async fn mark_rollback(&self, image_id: &str) -> Result<()> {
        let key = Mark::Rollback.key();
        if self.image_header(image_id, &[key]).await?.metadata.contains_key(key) {
            return Ok(());
        }
        self.set_image_metadata(image_id, Mark::Rollback.image_key(), Some(image_id)).await?;
        // Several snapshots can have the same map, so the value is only a placeholder for the advice.
        self.set_image_metadata(image_id, key, Some("SNAPSHOT")).await
    }

    /// Returns the newest snapshot whose object map equals that of the image.
    async fn snapshot_with_same_map(&self, image_id: &str) -> Result<Option<SnapshotEntry>> {
        let head = map_name(image_id, None);
        for snapshot in self.snapshot_entries(image_id).await?.into_iter().rev() {
            if self.maps_are_equal(&head, &map_name(image_id, Some(snapshot.id))).await? {
                return Ok(Some(snapshot));
            }
        }
        Ok(None)
    }

    /// A missing map equals no other.
    async fn maps_are_equal(&self, one: &str, other: &str) -> Result<bool> {
        let (len, other_len) = tokio::try_join!(self.object_map_len(one), self.object_map_len(other))?;
        if len == 0 || len != other_len {
            return Ok(false);
        }
        let step = MAP_CHUNK * STATES_PER_BYTE;
        for range in (0..len).step_by(step as usize).map(|first| first..len.min(first + step)) {
            let (one, other) = tokio::try_join!(self.states(one, range.clone()), self.states(other, range))?;
            if one != other {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_covers_its_objects_or_with_striping_its_object_sets() {
        let layout = |stripe_unit, stripe_count| Layout { object_size: 8, stripe_unit, stripe_count };
        assert_eq!(layout(8, 1).objects_of(7..16), 0..2);
        assert_eq!(layout(8, 1).objects_of(8..17), 1..3);
        assert_eq!(layout(2, 3).objects_of(24..25), 3..6);
    }
}
