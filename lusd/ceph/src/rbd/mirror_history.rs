//! Reads and edits the snapshots of a non-primary image, from which librbd decides whether a forced promotion rolls the
//! image back. `lusd_safeguards::promotion` explains the edits.

use std::collections::BTreeMap;

use bytes::Bytes;
use lusd_ceph_sys as sys;

use crate::error::check;
use crate::rados::pool_limit::blocking_in;
use crate::rbd::header::{Decoder, SNAPSHOT_PREFIX, SNAPSHOT_VERSION};
use crate::{Error, Features, Image, Pool, Result, SnapshotEntry, WriteOp};

/// `CEPH_NOSNAP`, the ID of an image's current data.
const NO_SNAPSHOT: u64 = u64::MAX - 1;

/// The snapshots of an image and the attributes of its header, read at one moment.
pub struct MirrorHistory {
    /// The snapshots, oldest first.
    pub entries: Vec<SnapshotEntry>,
    /// The header's extended attributes.
    pub xattrs: BTreeMap<String, Bytes>,
    object: String,
    version: u64,
    raw: BTreeMap<String, Bytes>,
}

/// A change of a [`MirrorHistory`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryEdit {
    /// Turns a snapshot of any kind into an orphan, which librbd removes after the promotion.
    Orphan {
        /// The snapshot.
        id: u64,
        /// If the newest mirror snapshot is incomplete, librbd rolls back to the newest complete one.
        is_complete: bool,
    },
    /// Marks a mirror snapshot as complete.
    Complete(u64),
    /// Adds an incomplete orphan with an ID from [`Pool::allocate_snapshot_id`].
    AddOrphan(u64),
}

fn sized(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_le_bytes()[..], body].concat()
}

/// Encodes the `SnapshotNamespace` of an orphan. It claims one copied object, because rbd-mirror would remove an incomplete
/// snapshot that has none, and then trust the older ones.
fn orphan_namespace(is_complete: bool) -> Vec<u8> {
    const MIRROR: u32 = 3;
    const NON_PRIMARY: u8 = 2;
    let (no_peers, no_site, no_mappings) = ([0; 4], [0; 4], [0; 4]);
    let body = [
        &MIRROR.to_le_bytes()[..],
        &[NON_PRIMARY, is_complete.into()],
        &no_peers,
        &no_site,
        &NO_SNAPSHOT.to_le_bytes(),
        &1u64.to_le_bytes(),
        &no_mappings,
    ];
    [&[1, 1][..], &sized(&body.concat())].concat()
}

/// Returns a snapshot's entry with the namespace of an orphan, and without protection.
fn as_orphan(raw: &[u8], is_complete: bool) -> Option<Vec<u8>> {
    let (version, compatible, mut body) = Decoder(raw).versioned()?;
    if compatible != SNAPSHOT_VERSION {
        return None;
    }
    let (id, name, size) = (body.bytes(8)?, body.sized()?, body.bytes(8)?);
    let (_protection, flags, _namespace) = (body.bytes(1)?, body.bytes(8)?, body.versioned()?);
    let edited = [id, &sized(name), size, &[0], flags, &orphan_namespace(is_complete), body.0].concat();
    Some([&[version, compatible][..], &sized(&edited)].concat())
}

impl Pool {
    /// Reads the snapshots of an image for [`edit_mirror_history`](Self::edit_mirror_history).
    ///
    /// # Errors
    /// As [`image_header`](Self::image_header).
    pub async fn mirror_history(&self, image_id: &str) -> Result<MirrorHistory> {
        let object = Image::header_object_of(image_id);
        let read = self.snapshot(&object, SNAPSHOT_PREFIX).await?;
        let entries = read.omap.values().map(|raw| SnapshotEntry::decode(raw)).collect::<Option<_>>();
        let entries = entries.ok_or_else(|| Error::Malformed { object: object.clone(), what: "snapshot" })?;
        Ok(MirrorHistory { entries, xattrs: read.xattrs, object, version: read.version, raw: read.omap })
    }

    /// Applies `edits` and sets an attribute of the header, in one atomic operation. No client may use the image.
    ///
    /// # Errors
    /// ERANGE or EOVERFLOW if the header has changed since it was read; [`Error::Malformed`] for an unknown encoding.
    pub async fn edit_mirror_history(
        &self,
        history: &MirrorHistory,
        edits: &[HistoryEdit],
        (name, value): (&str, String),
    ) -> Result<()> {
        let mut op = WriteOp::new().assert_version(history.version).setxattr(name, value);
        for edit in edits {
            op = match *edit {
                HistoryEdit::Orphan { id, is_complete } => {
                    let key = format!("{SNAPSHOT_PREFIX}{id:016x}");
                    let entry = history.raw.get(&key).and_then(|raw| as_orphan(raw, is_complete));
                    let malformed = || Error::Malformed { object: history.object.clone(), what: "snapshot" };
                    op.omap_set([(key, entry.ok_or_else(malformed)?)])
                }
                HistoryEdit::Complete(id) => {
                    let input = [&id.to_le_bytes()[..], &[1], &0u64.to_le_bytes()].concat();
                    op.exec(c"rbd", c"mirror_image_snapshot_set_copy_progress", input)
                }
                HistoryEdit::AddOrphan(id) => {
                    let name = sized(format!(".mirror.non_primary.orphan.{id}").as_bytes());
                    op.exec(
                        c"rbd",
                        c"snapshot_add",
                        [&name[..], &id.to_le_bytes(), &orphan_namespace(false)].concat(),
                    )
                }
            };
        }
        self.write(&history.object, op).await.map(drop)
    }

    /// Allocates a snapshot ID in this pool, which must be an image's data pool.
    ///
    /// # Errors
    /// Any RADOS error.
    pub async fn allocate_snapshot_id(&self) -> Result<u64> {
        const OP: &str = "rados_ioctx_selfmanaged_snap_create";
        let (inner, name) = (self.inner.clone(), self.name().to_owned());
        blocking_in(self.id(), OP, move || {
            let mut id = 0;
            // SAFETY: the ioctx is live and `id` is a valid out pointer.
            let rc = unsafe { sys::rados_ioctx_selfmanaged_snap_create(inner.raw(), &mut id) };
            check(OP, &name, rc).map(|_| id)
        })
        .await
    }

    /// Makes a primary image writable. This is the last step of a promotion, which librbd does not repeat after an
    /// interruption.
    ///
    /// # Errors
    /// ENOENT for a missing image.
    pub async fn clear_non_primary_feature(&self, image_id: &str) -> Result<()> {
        let input = [0, Features::NON_PRIMARY.0].map(u64::to_le_bytes).concat();
        let op = WriteOp::new().assert_exists().exec(c"rbd", c"set_features", input);
        self.write(&Image::header_object_of(image_id), op).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MirrorSnapshot, SnapshotKind};

    #[test]
    fn orphan_keeps_the_rest_of_its_entry() {
        let user = [&[1, 1][..], &sized(&0u32.to_le_bytes())].concat();
        let (size_and_protection, created) = ([0, 0, 0, 0, 0, 0, 0, 0, 2], [9, 0, 0, 0, 0, 0, 0, 0]);
        let body = [
            &5u64.to_le_bytes()[..],
            &sized(b"monday"),
            &size_and_protection,
            &[0; 8],
            &user,
            &created,
            &[0; 5],
        ];
        let raw = [&[8, 8][..], &sized(&body.concat())].concat();
        let before = SnapshotEntry::decode(&raw).unwrap();
        assert!(before.is_in_use && before.created_us == 9_000_000);
        for is_complete in [false, true] {
            let mirror =
                Some(MirrorSnapshot { is_primary: false, is_demotion: false, is_complete, source_id: None });
            let expected = SnapshotEntry {
                kind: SnapshotKind::Mirror,
                is_in_use: false,
                is_protected: false,
                mirror,
                ..before.clone()
            };
            assert_eq!(SnapshotEntry::decode(&as_orphan(&raw, is_complete).unwrap()), Some(expected));
        }
        assert!((0..raw.len()).all(|len| as_orphan(&raw[..len], true).is_none()));
    }
}
