//! The mark on a mirrored image whose copy at another site may be wrong.
//!
//! `lus` usually replaces a copy instead. The mark remains for journal-based mirroring, for a site that has yet to resync, and for
//! a transfer that has raced with a replacement or with the removal of a snapshot. Releases up to 1.0.0-rc.1 set it for every such change.
//!
//! The mark is image metadata, so rbd-mirror takes it to the copy together with the change that caused it. It names the image's
//! global ID, so it does not apply to a clone, or once mirroring was disabled and enabled again.

use lusd_ceph::{ImageHeader, Pool, Result};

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
