//! The mark on a mirrored image whose copy at another site may be wrong.
//!
//! `lus` usually replaces a copy instead. The mark remains for journal-based mirroring, for an unchecked first copy, for a
//! site that has yet to resync, and for a transfer that was interrupted, or has raced with a replacement or with the removal
//! of a snapshot.
//! Releases up to 1.0.0-rc.1 set it for every such change.
//!
//! The mark is image metadata, so rbd-mirror takes it to the copy together with the change that caused it. It names the image's
//! global ID, so it does not apply to a clone, or once mirroring was disabled and enabled again.

use lusd_ceph::{FirstCopy, ImageHeader, Pool, Result, SnapshotKind};

/// The metadata key of the mark. Its value is `GLOBAL_ID IMAGE_ID CAUSE`.
pub const RESYNC_KEY: &str = "lus_resync";

/// The content of the mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResyncMark<'a> {
    /// The ID of the image that was changed. Its copy has another ID.
    pub image_id: &'a str,
    /// The change, such as "a rollback".
    pub cause: &'a str,
}

/// The mark of the image with this global ID. The header must have been read with [`RESYNC_KEY`].
pub fn resync_mark<'a>(header: &'a ImageHeader, global_id: &str) -> Option<ResyncMark<'a>> {
    let (marked, rest) = header.metadata.get(RESYNC_KEY)?.split_once(' ')?;
    let (image_id, cause) = rest.split_once(' ')?;
    (marked == global_id).then_some(ResyncMark { image_id, cause })
}

/// Marks an image whose mirroring has begun without [the owner's check](FirstCopy), unless the first copy cannot have been
/// harmed. An image that was mirrored before its first owner is left alone. The owner calls this at its start, and before
/// each snapshot.
pub(crate) async fn mark_unchecked_first_copy(pool: &Pool, image_id: &str, is_start: bool) -> Result<()> {
    let note = pool.first_copy(image_id).await?;
    let entries = pool.snapshot_entries(image_id).await?;
    let Some(first) = entries.iter().position(|entry| entry.mirror.is_some()) else {
        if is_start && note != Some(FirstCopy::Unmirrored) {
            pool.replace_first_copy(image_id, note.as_ref(), &FirstCopy::Unmirrored).await?;
        }
        return Ok(());
    };
    let Some(known) = pool.mirror_id(image_id).await?.map(FirstCopy::Known) else { return Ok(()) };
    if note.as_ref() == Some(&known) {
        return Ok(());
    }
    if note.is_some()
        && (entries[..first].iter().any(|entry| entry.kind != SnapshotKind::Mirror)
            || pool.image_header(image_id, &[]).await?.head_parent().is_some())
    {
        tracing::warn!("mirroring has begun without the owner's check, so the copy may be wrong");
        mark_for_resync(pool, image_id, "an unchecked start of mirroring").await?;
    }
    pool.replace_first_copy(image_id, note.as_ref(), &known).await
}

/// Marks an image, if it is mirrored. Call this before the change that `cause` names. An earlier mark stays, because it
/// may say that this image is the wrong one.
///
/// # Errors
/// Any RADOS error.
pub async fn mark_for_resync(pool: &Pool, image_id: &str, cause: &str) -> Result<()> {
    let Some(global_id) = pool.mirror_id(image_id).await? else { return Ok(()) };
    if resync_mark(&pool.image_header(image_id, &[RESYNC_KEY]).await?, &global_id).is_some() {
        return Ok(());
    }
    pool.set_image_metadata(image_id, RESYNC_KEY, Some(&format!("{global_id} {image_id} {cause}"))).await
}
