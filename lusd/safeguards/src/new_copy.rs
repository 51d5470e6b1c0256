//! Replaces the copy of an image with snapshot-based mirroring, around a change that rbd-mirror would copy wrongly.
//!
//! ```text
//! doubt_copy: note ─► mark    no transfer? ─► disable mirroring    the change    start_copy: trimmed? ─► enable ─► close the note
//! ```
//!
//! The other site deletes its copy when mirroring is disabled, and makes a new one under a new global ID. A site that is
//! cut off meanwhile keeps the old copy, which never gets the change.
//!
//! A transfer that begins after the last check gets the [mark](crate::resync), so nobody vouches for its result.
//!
//! After a forced promotion, the lost site needs the old global ID for its resync. So until that site follows, mirroring stays
//! enabled, and the mirror snapshots from before the change are removed instead. A resync begins at the oldest one.
//!
//! Invariant: the note is open from before the first step until after the last, and each function can be repeated.

use std::fmt;
use std::time::Duration;

use lusd_ceph::{
    Errno, Error, FirstCopy, Image, ImageHeader, MirrorState, Pool, ReadOp, Result, SnapshotEntry,
    SnapshotKind, WriteOp,
};

use crate::promotion::{MirroredImage, forget_promotion};
use crate::protection::{may_be_in_transfer, was_peer_seen_after};
use crate::resync::{RESYNC_KEY, mark_for_resync, resync_mark};
use crate::stamp::{Stamp, stamp};

/// The metadata key of the note. Its value is `SUBJECT FORMER_ID...`, and a second line with the schedule.
pub const NEW_COPY_KEY: &str = "lus_new_copy";
/// Maximum number of former global IDs. They are needed only until the next backup of the map.
const FORMER_IDS_MAX: usize = 32;
/// The object with the manager's schedules of mirror snapshots, in a pool's default namespace.
const SCHEDULES: &str = "rbd_mirror_snapshot_schedule";

/// The note in an image's metadata. Clones and copies inherit it, so it names the image to which it applies.
#[derive(Debug, Default, PartialEq, Eq)]
struct Note {
    /// The image's ID while the note is open, and then the new global ID.
    subject: String,
    /// The global IDs under which the image was mirrored, newest first.
    former_ids: Vec<String>,
    /// The image's own schedule of mirror snapshots, which the manager deletes while mirroring is disabled.
    schedule: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}\n{}", self.subject, self.former_ids.join(" "), self.schedule)
    }
}

impl Note {
    fn parse(text: &str) -> Option<Self> {
        let (ids, schedule) = text.split_once('\n')?;
        let mut ids = ids.split_whitespace().map(str::to_owned);
        let subject = ids.next()?;
        Some(Self { subject, former_ids: ids.take(FORMER_IDS_MAX).collect(), schedule: schedule.to_owned() })
    }

    fn of(header: &ImageHeader, subject: &str) -> Option<Self> {
        Self::parse(header.metadata.get(NEW_COPY_KEY)?).filter(|note| note.subject == subject)
    }

    async fn store(&self, pool: &Pool, image_id: &str) -> Result<()> {
        pool.set_image_metadata(image_id, NEW_COPY_KEY, Some(&self.to_string())).await
    }
}

/// Whether [`doubt_copy`] has begun, and [`start_copy`] has not ended. `header` must have been read with [`NEW_COPY_KEY`].
pub fn awaits_new_copy(header: &ImageHeader, image_id: &str) -> bool {
    Note::of(header, image_id).is_some()
}

/// The global IDs that a mirrored image had before its copy was replaced.
///
/// # Errors
/// Any RADOS error.
pub async fn former_mirror_ids(pool: &Pool, image_id: &str, global_id: &str) -> Result<Vec<String>> {
    let header = pool.image_header(image_id, &[NEW_COPY_KEY]).await?;
    Ok(Note::of(&header, global_id).map(|note| note.former_ids).unwrap_or_default())
}

/// How the copy of an image is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// Mirroring is disabled and enabled again.
    NewCopy,
    /// The image was promoted by force, and the other site has yet to resync.
    AwaitedResync,
}

/// Returns `None` unless a peer may copy the image with snapshot-based mirroring. `pool` is the image's pool.
///
/// # Errors
/// Any error from librbd or RADOS.
pub async fn replacement(image: &Image, pool: &Pool) -> Result<Option<Replacement>> {
    let Some(mirrored) = MirroredImage::read(pool, image.id()).await? else { return Ok(None) };
    if mirrored.has_journal() {
        return Ok(None);
    }
    if image.mirror_state().await? == MirrorState::Disabling {
        return Ok(Some(Replacement::NewCopy));
    }
    if pool.snapshot_entries(image.id()).await?.iter().all(|entry| entry.mirror_peers.is_empty()) {
        return Ok(None);
    }
    let is_awaited = mirrored.may_await_resync() && !is_followed(image, pool).await?;
    Ok(Some(if is_awaited { Replacement::AwaitedResync } else { Replacement::NewCopy }))
}

/// Whether another site may have begun its resync. One that was interrupted can leave no report, so every site that was in
/// contact since the promotion counts, unless it reports that it still has its own image.
async fn is_followed(image: &Image, pool: &Pool) -> Result<bool> {
    let reports = image.peer_reports().await?;
    if pool.is_watched_by_mirror(image.id()).await? || reports.show_following() {
        return Ok(true);
    }
    let entries = pool.snapshot_entries(image.id()).await?;
    let oldest = SnapshotEntry::since_promotion(&entries).iter().find(|entry| entry.mirror.is_some());
    let since = Duration::from_micros(oldest.map_or(0, |entry| entry.created_us));
    Ok(!reports.show_diverged_sites() && was_peer_seen_after(pool, since).await?)
}

/// Marks the present copy of a primary image as spoiled by the change that `cause` names. For a [`Replacement::NewCopy`], the
/// caller must then wait while [`may_be_in_transfer`], and disable mirroring. [`start_copy`] must follow the change.
///
/// # Errors
/// Any RADOS error.
pub async fn doubt_copy(pool: &Pool, id: &str, cause: &str) -> Result<()> {
    let Some(global_id) = pool.mirror_id(id).await? else { return Ok(()) };
    let header = pool.image_header(id, &[NEW_COPY_KEY]).await?;
    let mut note = Note::of(&header, id).or_else(|| Note::of(&header, &global_id)).unwrap_or_default();
    note.subject = id.to_owned();
    note.former_ids.retain(|former| *former != global_id);
    note.former_ids.insert(0, global_id.clone());
    note.schedule = read_schedule(pool, id).await?.unwrap_or(note.schedule);
    note.store(pool, id).await?;
    mark_for_resync(pool, id, cause).await
}

/// Lets the other site copy the changed image. Returns `None`, and must be repeated, if the OSDs first have to trim.
///
/// # Errors
/// EBUSY if the owner refuses the mirror snapshot, or during a transfer to the old copy; ENOSPC in a full pool; any other
/// error from librbd or RADOS.
pub async fn start_copy(image: &Image, pool: &Pool) -> Result<Option<Replacement>> {
    let id = image.id();
    let header = pool.image_header(id, &[NEW_COPY_KEY, RESYNC_KEY]).await?;
    let Some(mut note) = Note::of(&header, id) else { return Ok(Some(Replacement::NewCopy)) };
    if pool.mirror_id(id).await?.is_some_and(|global_id| note.former_ids.contains(&global_id)) {
        let is_awaited = replacement(image, pool).await? == Some(Replacement::AwaitedResync);
        if is_awaited {
            remove_mirror_snapshots(image, pool, 1).await?;
            take_mirror_snapshot(image, pool).await?;
            remove_mirror_snapshots(image, pool, 1).await?;
        } else if may_be_in_transfer(image, pool).await? {
            let op = "disable mirroring during a transfer of";
            return Err(Error::Os { op, object: image.name().to_owned(), errno: Errno::EBUSY });
        }
        if !is_awaited || is_followed(image, pool).await? {
            image.disable_mirroring().await?;
        }
    }
    if pool.mirror_id(id).await?.is_none() {
        // An interrupted enable leaves its snapshot, at which the copy would begin.
        remove_mirror_snapshots(image, pool, 0).await?;
        if pool.has_untrimmed_snapshots(id).await? {
            return Ok(None);
        }
        pool.require_room().await?;
        forget_promotion(pool, id).await?;
        stamp(pool, id).await?;
        let before = pool.first_copy(id).await?;
        image.enable_mirroring().await?;
        // A disk without an owner has only the check above. An owner has changed the note.
        if let Some(global_id) = pool.mirror_id(id).await? {
            pool.replace_first_copy(id, before.as_ref(), &FirstCopy::Known(global_id)).await?;
        }
    }
    let Some(global_id) = pool.mirror_id(id).await? else { return Ok(None) };
    restore_schedule(pool, id, std::mem::take(&mut note.schedule)).await?;
    if resync_mark(&header, &global_id).is_none_or(|mark| mark.image_id == id) {
        pool.set_image_metadata(id, RESYNC_KEY, None).await?;
    }
    let how =
        if note.former_ids.contains(&global_id) { Replacement::AwaitedResync } else { Replacement::NewCopy };
    note.former_ids.retain(|former| *former != global_id);
    Note { subject: global_id, ..note }.store(pool, id).await?;
    // The closed note reaches the copy with the second transfer, which also makes the copy dependable.
    if let Err(error) = take_mirror_snapshot(image, pool).await {
        tracing::debug!(%error, "the second transfer waits for the next mirror snapshot");
    }
    Ok(Some(how))
}

async fn take_mirror_snapshot(image: &Image, pool: &Pool) -> Result<()> {
    pool.require_room().await?;
    // A disk without an owner would keep a stamp from before the change.
    stamp(pool, image.id()).await?;
    image.create_mirror_snapshot().await
}

/// Removes all mirror snapshots but the newest `kept` ones.
async fn remove_mirror_snapshots(image: &Image, pool: &Pool, kept: usize) -> Result<()> {
    let mut entries = pool.snapshot_entries(image.id()).await?;
    entries.retain(|entry| entry.kind == SnapshotKind::Mirror);
    for entry in &entries[..entries.len().saturating_sub(kept)] {
        image.finish_snapshot_removal(entry.id).await?;
        // Otherwise the stamp would say that a peer has given the snapshot up.
        Stamp::before_full_copy(image.id()).store(pool).await?;
    }
    Ok(())
}

/// The pool of [`SCHEDULES`], and the image's key there.
async fn schedule_key(pool: &Pool, image_id: &str) -> Result<(Pool, String)> {
    let key = format!("{}/{}/{image_id}", pool.id(), pool.namespace());
    Ok((pool.cluster().pool_by_id(pool.id(), None).await?, key))
}

async fn read_schedule(pool: &Pool, image_id: &str) -> Result<Option<String>> {
    let (pool, key) = schedule_key(pool, image_id).await?;
    match pool.read(SCHEDULES, ReadOp::new().omap_vals_by_keys([key.clone()])).await {
        // A user may be confined to the image's namespace.
        Err(error) if error.is_not_found() || error.errno() == Errno::EPERM => Ok(None),
        reply => Ok(reply?.omap.get(&key).map(|raw| String::from_utf8_lossy(raw).into_owned())),
    }
}

async fn restore_schedule(pool: &Pool, image_id: &str, schedule: String) -> Result<()> {
    if schedule.is_empty() || read_schedule(pool, image_id).await?.is_some() {
        return Ok(());
    }
    let (pool, key) = schedule_key(pool, image_id).await?;
    pool.write(SCHEDULES, WriteOp::new().omap_set([(key, schedule)])).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_survives_its_text() {
        for (former_ids, schedule) in [(&["g2", "g1"][..], "[\n {\"interval\": \"5m\"}\n]"), (&[], "")] {
            let former_ids = Vec::from_iter(former_ids.iter().map(|id| (*id).to_owned()));
            let note = Note { subject: "12ab".to_owned(), former_ids, schedule: schedule.to_owned() };
            assert_eq!(Note::parse(&note.to_string()), Some(note));
        }
        assert_eq!(Note::parse("\n"), None);
    }
}
