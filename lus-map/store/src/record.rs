//! Stores each LU's persistent record (its owner and SCSI reservations) in a RADOS object named `lu.<id>`. Every update
//! is a compare-and-set on the LU epoch (the count of changes of owner) and the record version.

use std::sync::Arc;

use bytes::Bytes;
use lus_map::record::{LU_EPOCH_XATTR, VERSION_XATTR, record_object};
use lus_map::{Corrupt, ENTITY_BYTES_MAX, LuId, LuRecord, RecordError};

use crate::error::StoreError;
use crate::objects::{Objects, Read, Write};

/// Maximum attempts to update an LU's ownership record. Limits both the resends of a write whose outcome is unknown and
/// the retries after another writer came first.
const ATTEMPTS: u32 = 8;

/// Access to the LUs' ownership records in a pool. Cheap to clone.
#[derive(Clone)]
pub struct RecordStore {
    pub(crate) objects: Arc<dyn Objects>,
}

/// Outcome of a compare-and-set on an LU's ownership record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "callers match it at once and do not store it")]
pub enum RecordWrite {
    /// The write was applied.
    Written,
    /// Another writer changed the record first. Contains the current record, or `None` if it was removed.
    Lost(Option<LuRecord>),
}

/// An error from [`RecordStore::transition`].
#[derive(Debug, thiserror::Error)]
pub enum TransitionError {
    /// The record's current state does not allow the transition.
    #[error(transparent)]
    Refused(#[from] RecordError),
    /// The record could not be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl RecordStore {
    /// Creates a record store on `objects`; see [`MapStore::objects`](crate::MapStore::objects).
    pub fn new(objects: Arc<dyn Objects>) -> Self {
        Self { objects }
    }

    /// Reads an LU's ownership record. Returns `None` if the LU has no record.
    ///
    /// # Errors
    /// [`StoreError::Record`] if the record is corrupt, [`StoreError::Ceph`].
    pub async fn read(&self, lu: &LuId) -> Result<Option<LuRecord>, StoreError> {
        let object = record_object(lu);
        let read = Read { xattrs: true, data: Some(ENTITY_BYTES_MAX + 1), ..Read::default() };
        let reply = match self.objects.read(&object, read).await {
            Err(error) if error.is_not_found() => return Ok(None),
            reply => reply?,
        };
        let record = LuRecord::decode(lu, &reply.data)
            .map_err(|source| StoreError::Record { object: object.clone(), source })?;
        for (name, value) in guard_xattrs(&record) {
            if reply.xattrs.get(name) != Some(&value) {
                let why = format!("xattr '{name}' is missing or does not agree with the data");
                let source = Corrupt::Undecodable { key: object.clone(), why };
                return Err(StoreError::Record { object, source });
            }
        }
        Ok(Some(record))
    }

    /// Reads an LU's ownership record, creating an initial record if there is none.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_or_create(&self, lu: &LuId) -> Result<LuRecord, StoreError> {
        for _ in 0..ATTEMPTS {
            if let Some(record) = self.read(lu).await? {
                return Ok(record);
            }
            let record = LuRecord::new(*lu);
            let write = Write { create: true, ..write_of(&record) };
            match self.objects.write(&record_object(lu), write).await {
                Ok(()) => return Ok(record),
                // If another client created the record first, it wrote the same initial contents, so just read the
                // record again.
                Err(error) if error.is_exists() || error.is_unknown_outcome() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Unstable { object: record_object(lu), attempts: ATTEMPTS })
    }

    /// Reads the record of an LU for its holder, which has last seen `known`. If the pool has lost the record, and nobody has
    /// claimed the LU since, stores `known` again. The LU thus keeps its reservations, and its next owner fences this holder.
    ///
    /// # Errors
    /// As [`write`](Self::write). ENOENT if the pool is gone.
    pub async fn read_or_reinstate(&self, known: &LuRecord) -> Result<LuRecord, StoreError> {
        let object = record_object(&known.lu);
        for _ in 0..ATTEMPTS {
            let write = match self.read(&known.lu).await? {
                None => Write { create: true, ..write_of(known) },
                Some(found) if is_blank(&found) => {
                    Write { compare: guard_xattrs(&found).to_vec(), ..write_of(known) }
                }
                Some(found) => return Ok(found),
            };
            match self.objects.write(&object, write).await {
                Ok(()) => {
                    tracing::warn!(object, "the LU record was lost, and is stored again");
                    return Ok(known.clone());
                }
                Err(error)
                    if error.is_exists() || error.is_compare_mismatch() || error.is_unknown_outcome() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Unstable { object, attempts: ATTEMPTS })
    }

    /// Like [`write`](Self::write), for the LU's holder: a lost record is [reinstated](Self::read_or_reinstate) first.
    ///
    /// # Errors
    /// As [`read_or_reinstate`](Self::read_or_reinstate).
    pub async fn write_as_holder(
        &self,
        current: &LuRecord,
        next: &LuRecord,
    ) -> Result<RecordWrite, StoreError> {
        match self.write(current, next).await? {
            RecordWrite::Lost(found) if found.as_ref().is_none_or(is_blank) => {
                self.read_or_reinstate(current).await?;
                self.write(current, next).await
            }
            written => Ok(written),
        }
    }

    /// Replaces `current` with its successor `next`, unless the stored record has changed in the meantime.
    ///
    /// # Errors
    /// [`StoreError::Unknown`] if RADOS does not respond, [`StoreError::Record`], [`StoreError::Ceph`].
    ///
    /// # Panics
    /// If `next` is not the next version of the same LU's record.
    pub async fn write(&self, current: &LuRecord, next: &LuRecord) -> Result<RecordWrite, StoreError> {
        assert!(
            current.lu == next.lu && current.version.checked_add(1) == Some(next.version),
            "the new record must be the next version of the current one"
        );
        let write = Write { compare: guard_xattrs(current).to_vec(), ..write_of(next) };
        self.compare_and_set(current, Some(next), write).await
    }

    /// Removes an LU's ownership record, unless it no longer matches `current`.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub async fn remove(&self, current: &LuRecord) -> Result<RecordWrite, StoreError> {
        let write = Write { compare: guard_xattrs(current).to_vec(), remove: true, ..Write::default() };
        self.compare_and_set(current, None, write).await
    }

    async fn compare_and_set(
        &self,
        current: &LuRecord,
        next: Option<&LuRecord>,
        write: Write,
    ) -> Result<RecordWrite, StoreError> {
        let object = record_object(&current.lu);
        for _ in 0..ATTEMPTS {
            match self.objects.write(&object, write.clone()).await {
                Ok(()) => return Ok(RecordWrite::Written),
                // The LU's record has changed. Either another writer changed it, or an earlier attempt of ours timed
                // out but was applied.
                Err(error) if error.is_compare_mismatch() || error.is_not_found() => {}
                Err(error) if !error.is_unknown_outcome() => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(%error, object, "no response to an LU record update; checking whether it was applied")
                }
            }
            let found = match self.read(&current.lu).await {
                // The earlier write may still arrive. Resending is safe: whichever write comes second fails the version
                // comparison.
                Err(StoreError::Ceph(error)) if error.is_unknown_outcome() => continue,
                found => found?,
            };
            if found.as_ref() == next {
                return Ok(RecordWrite::Written);
            }
            if found.as_ref() != Some(current) {
                return Ok(RecordWrite::Lost(found));
            }
        }
        Err(StoreError::Unknown { object, why: "no response from RADOS" })
    }

    /// Updates an LU's ownership record. Calls `step` on the current record and writes the result, retrying on
    /// conflict.
    ///
    /// # Errors
    /// [`TransitionError::Refused`] if `step` rejects the transition; [`TransitionError::Store`].
    pub async fn transition<F>(&self, lu: &LuId, mut step: F) -> Result<LuRecord, TransitionError>
    where
        F: FnMut(&LuRecord) -> Result<LuRecord, RecordError>,
    {
        let mut current = self.read_or_create(lu).await?;
        for _ in 0..ATTEMPTS {
            let next = step(&current)?;
            current = match self.write(&current, &next).await? {
                RecordWrite::Written => return Ok(next),
                RecordWrite::Lost(Some(found)) => found,
                RecordWrite::Lost(None) => self.read_or_create(lu).await?,
            };
        }
        Err(StoreError::Unstable { object: record_object(lu), attempts: ATTEMPTS }.into())
    }
}

/// Whether `record` has only been created, and never changed.
fn is_blank(record: &LuRecord) -> bool {
    *record == LuRecord::new(record.lu)
}

/// The LUs' ownership records are padded to a multiple of this many bytes, BlueStore's minimum allocation size. A full
/// pool accepts only writes that do not grow the object, and the padding lets an LU change owner even in a full pool.
const PADDING_UNIT_BYTES: usize = 4096;

/// Pads an encoded record to a multiple of `PADDING_UNIT_BYTES` by appending protobuf field 20 of `LuRecord`, which
/// every version of LUS ignores. Leaves the record unpadded if padding would exceed the maximum record size.
fn padded(mut record: Vec<u8>) -> Vec<u8> {
    /// Protobuf tag of field 20, length-delimited: `20 << 3 | 2` as a varint.
    const KEY: [u8; 2] = [0xa2, 0x01];
    /// Size of the tag plus the length, which is always encoded as a two-byte varint.
    const HEAD_BYTES: usize = 4;
    let end = (record.len() + HEAD_BYTES).next_multiple_of(PADDING_UNIT_BYTES);
    if end <= ENTITY_BYTES_MAX {
        let len = end - record.len() - HEAD_BYTES;
        record.extend(KEY);
        record.extend([(len & 0x7f) as u8 | 0x80, (len >> 7) as u8]);
        record.resize(end, 0);
    }
    record
}

/// Returns the xattrs that must be unchanged for an update of `record` to succeed: the LU epoch (the count of changes
/// of owner) and the version (the count of writes).
fn guard_xattrs(record: &LuRecord) -> [(&'static str, Bytes); 2] {
    [
        (LU_EPOCH_XATTR, Bytes::from(record.lu_epoch.to_string())),
        (VERSION_XATTR, Bytes::from(record.version.to_string())),
    ]
}

fn write_of(record: &LuRecord) -> Write {
    Write {
        set_xattrs: guard_xattrs(record).to_vec(),
        data: Some(Bytes::from(padded(record.encode()))),
        ..Write::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_padded_to_a_multiple_of_the_padding_size_and_still_decode() {
        let lu = LuId(uuid::Uuid::from_u128(7));
        let record = LuRecord::new(lu);
        let encoded = record.encode();
        assert_eq!(padded(encoded.clone()).len(), PADDING_UNIT_BYTES);
        assert_eq!(LuRecord::decode(&lu, &padded(encoded)).unwrap(), record);
        for len in 0..=2 * PADDING_UNIT_BYTES {
            let padded = padded(vec![7; len]);
            let (steps, rest) = (padded.len() / PADDING_UNIT_BYTES, padded.len() % PADDING_UNIT_BYTES);
            assert_eq!((steps, rest), ((len + 3) / PADDING_UNIT_BYTES + 1, 0), "{len}");
            let stated = usize::from(padded[len + 2] & 0x7f) | usize::from(padded[len + 3]) << 7;
            assert_eq!(len + 4 + stated, padded.len());
        }
        assert_eq!(padded(vec![7; ENTITY_BYTES_MAX - 3]).len(), ENTITY_BYTES_MAX - 3);
    }
}
