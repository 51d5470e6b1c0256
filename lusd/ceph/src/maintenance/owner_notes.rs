//! The notes that the owners of an LU leave in its image's header, for the next owner and for `lus`.
//!
//! The notes are omap keys that librbd does not know. Unlike image metadata, they are not copied to clones or mirrors.

use crate::{Errno, Image, Pool, ReadOp, Result, WriteOp};

/// The key of a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnerNote {
    /// The ID of the LU as which the image is in service. A release removes it.
    ServedAs,
    /// A copy of the LU's persistent reservations.
    Reservations,
    /// The client outside LUS that was last asked for the lock, until an owner has checked what that client has left.
    Asked,
    /// Present from the moment when the owner of a clone has lost its watch, until the next owner has checked the object map.
    UnwatchedClone,
    /// Present while the object map is being repaired after an interrupted rollback.
    RepairingMap,
    /// The ID of the last mirror snapshot that an owner has removed.
    RemovedSnapshot,
    /// How far an owner has checked the beginning of snapshot-based mirroring: see [`FirstCopy`](crate::FirstCopy).
    FirstCopy,
    /// The rbd-mirror daemons that may have left a transfer unfinished.
    Replayers,
    /// The global ID of the last client that has requested a flatten, until the flatten completes.
    FlattenRequester,
}

const KEYS: [(OwnerNote, &str); 9] = [
    (OwnerNote::ServedAs, "lus_served_as"),
    (OwnerNote::Reservations, "lus_reservations"),
    (OwnerNote::Asked, "lus_asked"),
    (OwnerNote::UnwatchedClone, "lus_unwatched_clone"),
    (OwnerNote::RepairingMap, "lus_repairing_map"),
    (OwnerNote::RemovedSnapshot, "lus_removed_snapshot"),
    (OwnerNote::FirstCopy, "lus_first_copy"),
    (OwnerNote::Replayers, "lus_replayers"),
    (OwnerNote::FlattenRequester, "lus_request_flatten"),
];

impl OwnerNote {
    pub(super) fn key(self) -> &'static str {
        KEYS.iter().find(|(note, _)| *note == self).map_or("lus_unknown", |(_, key)| key)
    }
}

/// The notes of one image, with their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerNotes(pub Vec<(OwnerNote, String)>);

impl OwnerNotes {
    /// Returns the value of a note.
    pub fn get(&self, note: OwnerNote) -> Option<&str> {
        self.0.iter().find(|(key, _)| *key == note).map(|(_, value)| value.as_str())
    }
}

impl Pool {
    /// Reads the notes of an image.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn owner_notes(&self, image_id: &str) -> Result<OwnerNotes> {
        let read = ReadOp::new().omap_vals_by_keys(KEYS.map(|(_, key)| key));
        let omap = self.read(&Image::header_object_of(image_id), read).await?.omap;
        let value = |key: &str| Some(String::from_utf8_lossy(omap.get(key)?).into_owned());
        Ok(OwnerNotes(KEYS.iter().filter_map(|(note, key)| Some((*note, value(key)?))).collect()))
    }

    /// Sets a note.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn set_owner_note(&self, image_id: &str, note: OwnerNote, value: &str) -> Result<()> {
        let write = WriteOp::new().assert_exists().omap_set([(note.key(), value.to_owned())]);
        self.write(&Image::header_object_of(image_id), write).await.map(drop)
    }

    /// Removes a note if it still has `value`.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn remove_owner_note(&self, image_id: &str, note: OwnerNote, value: &str) -> Result<()> {
        let write = WriteOp::new().omap_cmp_eq(note.key(), value.to_owned()).omap_rm_keys([note.key()]);
        match self.write(&Image::header_object_of(image_id), write).await {
            Err(error) if error.errno() != Errno::ECANCELED => Err(error),
            _ => Ok(()),
        }
    }
}
