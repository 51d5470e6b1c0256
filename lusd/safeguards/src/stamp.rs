//! The stamp that tells the other site how old its copy of an image is.
//!
//! The snapshots of a copy have the times at which their transfers began, which can be much later than their data. So before
//! each snapshot, the owner writes a stamp into the image's metadata. librbd stores the metadata with a mirror snapshot, and
//! rbd-mirror applies it to the copy at the end of that transfer. If a snapshot has no stamp of its own, the copy gets an
//! older one. Each time in a stamp is therefore a lower bound.

use std::fmt;
use std::time::SystemTime;

use lusd_ceph::{Image, ImageHeader, MIRRORING, Pool, ReadOp, Result, SnapshotEntry, SnapshotKind};

use crate::promotion::record_arrival;
use crate::resumed::{ReplayerWatch, send_marks};
use crate::resync::mark_unchecked_first_copy;

/// The omap key that `rbd_mirroring` has while the pool's mirroring is enabled.
const MODE_KEY: &str = "mirror_mode";
/// The metadata key of the stamp.
pub const STAMP_KEY: &str = "lus_mirror_stamp";
/// With this many mirror snapshots, librbd may remove the newest one when it takes another. It is the least value of
/// `rbd_mirroring_max_mirroring_snapshots`.
const PRUNED_FROM: usize = 3;
/// The value of [`Stamp::full_copy_id`] until the snapshot exists.
const NOT_TAKEN: u64 = u64::MAX;

/// The content of the stamp. Times are in microseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The ID of the primary image. Its copy has another one.
    pub(crate) image_id: String,
    /// The ID of the newest snapshot that existed. The stamp belongs to a snapshot with a higher one.
    pub(crate) sequence: u64,
    /// The snapshot has every write that had completed at this time.
    pub(crate) time_us: u64,
    /// The time of a mirror snapshot that the other site gets before this one, or 0.
    pub(crate) previous_us: u64,
    /// The snapshot at which the first copy ends, or 0 if the owner has not seen mirroring begin.
    pub(crate) full_copy_id: u64,
    /// The time and the name of the newest user snapshot.
    pub(crate) user_snapshot: (u64, String),
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { image_id, sequence, time_us, previous_us, full_copy_id, user_snapshot } = self;
        let (user_us, name) = user_snapshot;
        write!(f, "{image_id} {sequence} {time_us} {previous_us} {full_copy_id} {user_us} {name}")
    }
}

impl Stamp {
    /// Reads the stamp from a header that was read with [`STAMP_KEY`].
    pub(crate) fn of(header: &ImageHeader) -> Option<Self> {
        Self::parse(header.metadata.get(STAMP_KEY)?)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.splitn(7, ' ');
        // Version 0.9 appends `@FSID`.
        let image_id = words.next()?.split('@').next()?.to_owned();
        let mut number = || words.next()?.parse().ok();
        let (sequence, time_us, previous_us) = (number()?, number()?, number()?);
        let (full_copy_id, user_us) = (number()?, number()?);
        let user_snapshot = (user_us, words.next()?.to_owned());
        Some(Self { image_id, sequence, time_us, previous_us, full_copy_id, user_snapshot })
    }

    /// The stamp for a snapshot that follows `entries`. `last` is the image's present stamp.
    pub(crate) fn next(image_id: &str, entries: &[SnapshotEntry], last: Option<&Self>, time_us: u64) -> Self {
        let linked = Vec::from_iter(entries.iter().filter(|entry| is_awaited(entry)));
        let previous_for = |peer: &String| {
            let own = Vec::from_iter(linked.iter().filter(|entry| entry.mirror_peers.contains(peer)));
            own.iter().rev().nth(usize::from(own.len() >= PRUNED_FROM)).map(|entry| entry.created_us)
        };
        let previous_us = linked.iter().flat_map(|entry| &entry.mirror_peers).filter_map(previous_for).min();
        let user = entries.iter().rfind(|entry| entry.kind == SnapshotKind::User);
        let known_id = last.filter(|last| last.image_id == image_id).map_or(0, |last| last.full_copy_id);
        Self {
            image_id: image_id.to_owned(),
            sequence: entries.last().map_or(0, |entry| entry.id),
            time_us,
            previous_us: previous_us.unwrap_or(0),
            full_copy_id: match linked.first() {
                None => NOT_TAKEN,
                Some(oldest) if known_id == NOT_TAKEN => oldest.id,
                Some(_) => known_id,
            },
            user_snapshot: user.map(|entry| (entry.created_us, entry.name.clone())).unwrap_or_default(),
        }
    }

    /// The stamp of an image that was promoted by force, so that the other site needs a full copy.
    pub(crate) fn before_full_copy(image_id: &str) -> Self {
        Self { image_id: image_id.to_owned(), full_copy_id: NOT_TAKEN, ..Self::default() }
    }

    /// Whether the stamp was written after the first mirror snapshot, when the owner had judged that.
    pub(crate) fn follows_first_copy(&self) -> bool {
        self.full_copy_id != NOT_TAKEN
    }

    /// Replaces the stamp of the image, which must be in `pool`.
    pub(crate) async fn store(self, pool: &Pool) -> Result<()> {
        pool.set_image_metadata(&self.image_id, STAMP_KEY, Some(&self.to_string())).await
    }
}

/// Stamps the image before each snapshot, if it may have snapshot-based mirroring, and follows its rbd-mirror daemons.
/// The image's owner runs this, and drops the future before it closes the image. `pool` is the image's pool.
pub async fn stamp_snapshots(image: &Image, pool: &Pool) {
    let replayers = ReplayerWatch::new(pool, image.id());
    let marks = replayers.marks();
    tokio::join!(follow_snapshots(image, pool, replayers), send_marks(image, pool, marks));
}

async fn follow_snapshots(image: &Image, pool: &Pool, mut replayers: ReplayerWatch<'_>) {
    let mut notices = image.snapshot_notices();
    // The first stamp replaces the other site's, which shows that the image has come from there.
    if let Err(error) = record_arrival(pool, image.id()).await {
        tracing::warn!(%error, "cannot check how the image was promoted");
    }
    if let Err(error) = mark_unchecked_first_copy(pool, image.id(), true).await {
        tracing::debug!(%error, "cannot check how mirroring has begun; the next snapshot repeats that");
    }
    let mut has_mirroring = pool_has_mirroring(pool).await.unwrap_or(true);
    loop {
        let notice = tokio::select! {
            notice = notices.recv() => notice,
            never = replayers.follow(), if has_mirroring => match never {},
        };
        let Some(notice) = notice else { return };
        let stamped = async {
            has_mirroring = pool_has_mirroring(pool).await?;
            if !has_mirroring {
                return Ok(());
            }
            // A stamp makes the other site trust its first copy, so the mark must precede it.
            mark_unchecked_first_copy(pool, image.id(), false).await?;
            let (stamped, observed) = tokio::join!(stamp(pool, image.id()), replayers.observe(true));
            stamped.and(observed)
        };
        if let Err(error) = stamped.await {
            tracing::debug!(%error, "cannot record the time of a snapshot; the other site will show an earlier one");
        }
        drop(notice);
    }
}

/// Whether the images of a pool or namespace can be mirrored.
///
/// # Errors
/// Any RADOS error.
pub async fn pool_has_mirroring(pool: &Pool) -> Result<bool> {
    match pool.read(MIRRORING, ReadOp::new().omap_vals_by_keys([MODE_KEY])).await {
        Err(error) if error.is_not_found() => Ok(false),
        reply => Ok(reply?.omap.contains_key(MODE_KEY)),
    }
}

pub(crate) async fn stamp(pool: &Pool, image_id: &str) -> Result<()> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // librbd takes the first mirror snapshot before it lists the image as mirrored.
    if !pool_has_mirroring(pool).await? {
        return Ok(());
    }
    let (header, entries) =
        tokio::try_join!(pool.image_header(image_id, &[STAMP_KEY]), pool.snapshot_entries(image_id))?;
    if header.features.contains(lusd_ceph::Features::JOURNALING)
        && entries.iter().all(|entry| entry.mirror.is_none())
    {
        return Ok(());
    }
    Stamp::next(image_id, &entries, Stamp::of(&header).as_ref(), now.as_micros() as u64).store(pool).await
}

/// Whether this is a mirror snapshot of the primary that a peer still needs. Demotions do not count, because those of
/// earlier switchovers can stay for ever.
pub(crate) fn is_awaited(entry: &SnapshotEntry) -> bool {
    !entry.mirror_peers.is_empty()
        && entry.mirror.is_some_and(|mirror| mirror.is_primary && mirror.is_complete && !mirror.is_demotion)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promotion::tests::history;

    #[test]
    fn stamp_survives_its_text_with_any_snapshot_name() {
        let mut entries = history("P u");
        entries[1].name = "the day after".to_owned();
        let stamp = Stamp::next("12ab", &entries, None, 99);
        assert_eq!(Stamp::parse("12ab@c0-ff 2 99 10 0 20 the day after").as_ref(), Some(&stamp));
        assert_eq!(stamp.to_string(), "12ab 2 99 10 0 20 the day after");
        assert_eq!(Stamp::parse(&stamp.to_string()), Some(stamp));
        let bare = Stamp::before_full_copy("12ab");
        assert_eq!(Stamp::parse(&bare.to_string()), Some(bare));
        assert_eq!(Stamp::parse("12ab 2 99"), None);
    }

    #[test]
    fn previous_snapshot_is_one_that_librbd_will_not_prune() {
        for (snapshots, previous_us) in [("", 0), ("u P", 20), ("P P u", 20), ("P P P", 20), ("p p P", 30)] {
            assert_eq!(
                Stamp::next("a", &history(snapshots), None, 99).previous_us,
                previous_us,
                "{snapshots}"
            );
        }
    }
}
