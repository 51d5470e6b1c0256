//! Records whether an owner has checked the first mirror snapshot of an image.
//!
//! The first copy is right only if that snapshot has passed the [owner's check](super::mirror_snapshots), and no other was
//! removed while it was being taken. `rbd` can also enable mirroring while the image has no owner. A global ID that
//! [the note](OwnerNote::FirstCopy) does not vouch for therefore has an unchecked copy.
//!
//! ```text
//!   Unmirrored, or Known ─► allowed by the owner: Allowed ─► taken safely: Known
//! ```

use std::fmt;

use crate::{Errno, Image, OwnerNote, Pool, Result, SnapshotEntry, SnapshotKind, WriteOp};

/// Begins the name of a primary mirror snapshot. The global ID and a dot follow (`CreatePrimaryRequest`).
const PRIMARY_PREFIX: &str = ".mirror.primary.";

/// The value of [`OwnerNote::FirstCopy`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FirstCopy {
    /// The image had no mirror snapshot.
    Unmirrored,
    /// The owner has allowed a first mirror snapshot while the image had these other snapshots.
    Allowed(String),
    /// Nothing is left to check for this global ID.
    Known(String),
}

impl fmt::Display for FirstCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unmirrored => f.write_str("unmirrored"),
            Self::Allowed(snapshots) => write!(f, "allowed {snapshots}"),
            Self::Known(global_id) => f.write_str(global_id),
        }
    }
}

impl FirstCopy {
    fn parse(text: &str) -> Self {
        match (text, text.strip_prefix("allowed ")) {
            (_, Some(snapshots)) => Self::Allowed(snapshots.to_owned()),
            ("unmirrored", _) => Self::Unmirrored,
            _ => Self::Known(text.to_owned()),
        }
    }

    /// The note for an image with `entries`. A removal first moves its snapshot to the trash, which changes the value too.
    pub(super) fn allowed(entries: &[SnapshotEntry]) -> Self {
        let others = entries.iter().filter(|entry| entry.kind != SnapshotKind::Mirror);
        Self::Allowed(Vec::from_iter(others.map(|entry| format!("{}{:?}", entry.id, entry.kind))).join(" "))
    }
}

impl Pool {
    /// Reads an image's note. `None` if no owner has written one.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn first_copy(&self, image_id: &str) -> Result<Option<FirstCopy>> {
        Ok(self.owner_notes(image_id).await?.get(OwnerNote::FirstCopy).map(FirstCopy::parse))
    }

    /// Replaces an image's note, if it is still `old`.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn replace_first_copy(
        &self,
        image_id: &str,
        old: Option<&FirstCopy>,
        new: &FirstCopy,
    ) -> Result<()> {
        let (key, old) = (OwnerNote::FirstCopy.key(), old.map(FirstCopy::to_string).unwrap_or_default());
        let write = WriteOp::new().assert_exists().omap_cmp_eq(key, old).omap_set([(key, new.to_string())]);
        match self.write(&Image::header_object_of(image_id), write).await {
            Err(error) if error.errno() != Errno::ECANCELED => Err(error),
            _ => Ok(()),
        }
    }

    /// Ends the check after a mirror snapshot that the owner has allowed.
    pub(super) async fn confirm_first_copy(&self, image_id: &str) -> Result<()> {
        let Some(allowed @ FirstCopy::Allowed(_)) = self.first_copy(image_id).await? else { return Ok(()) };
        let entries = self.snapshot_entries(image_id).await?;
        let Some(first) = entries.iter().position(|entry| entry.mirror.is_some()) else { return Ok(()) };
        // librbd lists the global ID only after this snapshot.
        let global_id =
            entries[first].name.strip_prefix(PRIMARY_PREFIX).and_then(|rest| rest.split('.').next());
        match global_id.filter(|_| FirstCopy::allowed(&entries[..first]) == allowed) {
            Some(id) => {
                self.replace_first_copy(image_id, Some(&allowed), &FirstCopy::Known(id.to_owned())).await
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_survives_its_text_and_changes_with_a_removal() {
        let entry = |id, kind| SnapshotEntry { id, kind, ..SnapshotEntry::default() };
        let allowed = FirstCopy::allowed(&[entry(4, SnapshotKind::User), entry(7, SnapshotKind::User)]);
        assert_ne!(
            allowed,
            FirstCopy::allowed(&[entry(4, SnapshotKind::User), entry(7, SnapshotKind::Trashed)])
        );
        assert_ne!(allowed, FirstCopy::allowed(&[entry(4, SnapshotKind::User)]));
        let others = [FirstCopy::Unmirrored, FirstCopy::Known("6e1f".to_owned())];
        for note in others.into_iter().chain([allowed, FirstCopy::allowed(&[])]) {
            assert_eq!(FirstCopy::parse(&note.to_string()), note);
        }
    }
}
