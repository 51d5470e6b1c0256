//! The stamp that tells the other site how old its copy of an image is.
//!
//! The snapshots of a copy have the times at which their transfers began, which can be much later than their data. So before
//! each snapshot, the owner writes a stamp into the image's metadata. librbd stores the metadata with a mirror snapshot, and
//! rbd-mirror applies it to the copy at the end of that transfer. If a snapshot has no stamp of its own, the copy gets an
//! older one. Each time in a stamp is therefore a lower bound.

use std::fmt;
use std::time::SystemTime;

use lusd_ceph::{Image, ImageHeader, PeerReports, Pool, Result, SnapshotEntry, SnapshotKind};

use crate::mirror_guard::sync_point;
use crate::untrimmed::pool_has_mirroring;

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
    /// The FSID of that image's cluster, or empty if it is unknown. Unlike the ID, it tells a mirror's copy from a clone.
    fsid: String,
    /// The ID of the newest snapshot that existed. The stamp belongs to a snapshot with a higher one.
    pub(crate) sequence: u64,
    /// The snapshot has every write that had completed at this time.
    pub(crate) time_us: u64,
    /// The time of a mirror snapshot that the other site gets before this one, or 0.
    pub(crate) previous_us: u64,
    /// The snapshot at which the first copy ends, or 0 if the owner has not seen mirroring begin.
    full_copy_id: u64,
    /// The time and the name of the newest user snapshot.
    pub(crate) user_snapshot: (u64, String),
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { image_id, fsid, sequence, time_us, previous_us, full_copy_id, user_snapshot } = self;
        let (user_us, name) = user_snapshot;
        write!(f, "{image_id}@{fsid} {sequence} {time_us} {previous_us} {full_copy_id} {user_us} {name}")
    }
}

impl Stamp {
    /// Reads the stamp from a header that was read with [`STAMP_KEY`].
    pub(crate) fn of(header: &ImageHeader) -> Option<Self> {
        Self::parse(header.metadata.get(STAMP_KEY)?)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.splitn(7, ' ');
        let origin = words.next()?;
        let (image_id, fsid) = origin.split_once('@').unwrap_or((origin, ""));
        let (image_id, fsid) = (image_id.to_owned(), fsid.to_owned());
        let mut number = || words.next()?.parse().ok();
        let (sequence, time_us, previous_us) = (number()?, number()?, number()?);
        let (full_copy_id, user_us) = (number()?, number()?);
        let user_snapshot = (user_us, words.next()?.to_owned());
        Some(Self { image_id, fsid, sequence, time_us, previous_us, full_copy_id, user_snapshot })
    }

    /// The stamp for a snapshot that follows `entries`. `last` is the image's present stamp.
    fn next(image_id: &str, entries: &[SnapshotEntry], last: Option<&Self>, time_us: u64) -> Self {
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
            fsid: String::new(),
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

    /// Whether the stamp was written in another cluster than that of `pool`.
    pub(crate) fn is_from_other_site(&self, pool: &Pool) -> bool {
        !self.fsid.is_empty() && self.fsid != pool.cluster().fsid()
    }

    /// Replaces the stamp of the image, which must be in `pool`.
    pub(crate) async fn store(mut self, pool: &Pool) -> Result<()> {
        pool.cluster().fsid().clone_into(&mut self.fsid);
        pool.set_image_metadata(&self.image_id, STAMP_KEY, Some(&self.to_string())).await
    }
}

/// Stamps the image before each snapshot, if it may have snapshot-based mirroring. The image's owner runs this, and drops the
/// future before it closes the image. `pool` is the image's pool.
pub async fn stamp_snapshots(image: &Image, pool: &Pool) {
    let mut notices = image.snapshot_notices();
    while let Some(notice) = notices.recv().await {
        if let Err(error) = stamp(pool, image.id()).await {
            tracing::debug!(%error, "cannot record the time of a snapshot; the other site will show an earlier one");
        }
        drop(notice);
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

/// Why a mirrored image would not survive the loss of its site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unprotected {
    /// No other site is set up to copy the image.
    NoPeer,
    /// No other site has reported on the image, and its first copy is not known to have ended.
    NoReport,
    /// A first copy or a resync has not ended.
    FullCopy,
    /// The other site has at most a full copy, which an interrupted transfer can destroy.
    OneTransfer,
}

/// Returns why a primary image has no dependable copy. `header` must have been read with [`STAMP_KEY`].
pub fn unprotected(
    image_id: &str,
    header: &ImageHeader,
    entries: &[SnapshotEntry],
    reports: &PeerReports,
) -> Option<Unprotected> {
    let stamp = Stamp::of(header).filter(|stamp| stamp.image_id == image_id);
    let reported = match (reports.show_full_copy(), reports.are_missing()) {
        (true, _) => Some(Unprotected::FullCopy),
        (false, are_missing) => are_missing.then_some(Unprotected::NoReport),
    };
    judge(entries, stamp.map_or(0, |stamp| stamp.full_copy_id), reported)
}

/// `reported` is the verdict that the other sites' reports alone would give.
fn judge(entries: &[SnapshotEntry], full_copy_id: u64, reported: Option<Unprotected>) -> Option<Unprotected> {
    let Some(newest) = entries.iter().rev().find_map(|entry| entry.mirror) else {
        return sync_point(entries).map(|_| Unprotected::FullCopy);
    };
    if !newest.is_primary || newest.is_demotion {
        return None;
    }
    let Some(oldest) = entries.iter().find(|entry| is_awaited(entry)) else {
        return Some(Unprotected::NoPeer);
    };
    // After a switchover, the other site's first status looks like that of a full copy.
    let has_switched =
        entries.iter().filter_map(|entry| entry.mirror).any(|it| it.is_demotion && !it.is_primary);
    // Ceph may drop the report of a stopped rbd-mirror, so a missing one matters only if the stamp knows no better.
    let reported =
        reported.filter(|why| !has_switched && (*why != Unprotected::NoReport || full_copy_id == 0));
    reported.or((oldest.id <= full_copy_id).then_some(Unprotected::OneTransfer))
}

/// Whether this is a mirror snapshot of the primary that a peer still needs. Demotions do not count, because those of
/// earlier switchovers can stay for ever.
fn is_awaited(entry: &SnapshotEntry) -> bool {
    !entry.mirror_peers.is_empty()
        && entry.mirror.is_some_and(|mirror| mirror.is_primary && mirror.is_complete && !mirror.is_demotion)
}

#[cfg(test)]
mod tests {
    use super::Unprotected::{FullCopy, NoPeer, NoReport, OneTransfer};
    use super::*;
    use crate::promotion::tests::history;

    #[test]
    fn stamp_survives_its_text_with_any_snapshot_name() {
        let mut entries = history("P u");
        entries[1].name = "the day after".to_owned();
        let mut stamp = Stamp::next("12ab", &entries, None, 99);
        assert_eq!(Stamp::parse("12ab 2 99 10 0 20 the day after").as_ref(), Some(&stamp));
        stamp.fsid = "c0-ff".to_owned();
        assert_eq!(stamp.to_string(), "12ab@c0-ff 2 99 10 0 20 the day after");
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

    #[test]
    fn image_is_protected_once_a_transfer_has_followed_the_first_copy() {
        let mut stamp = Stamp::next("a", &history("u"), None, 0);
        assert_eq!(judge(&history("u P"), stamp.full_copy_id, None), Some(OneTransfer));
        stamp = Stamp::next("a", &history("u P"), Some(&stamp), 0);
        assert_eq!(judge(&history("u P P"), stamp.full_copy_id, None), Some(OneTransfer));
        assert_eq!(judge(&history("u p P"), stamp.full_copy_id, Some(NoReport)), None);
        assert_eq!(Stamp::next("a", &history("u p P"), Some(&stamp), 0).full_copy_id, 2);
        assert_eq!(Stamp::next("clone", &history("u p P"), Some(&stamp), 0).full_copy_id, 0);
    }

    #[test]
    fn only_a_primary_without_a_complete_copy_is_reported() {
        for (snapshots, reported, expected) in [
            ("p", None, Some(NoPeer)),
            ("P", None, None),
            ("P", Some(FullCopy), Some(FullCopy)),
            ("P", Some(NoReport), Some(NoReport)),
            ("D P", Some(FullCopy), None),
            ("C", Some(FullCopy), None),
            ("P X", Some(FullCopy), None),
            ("u", None, None),
            ("u sync", None, Some(FullCopy)),
        ] {
            assert_eq!(judge(&history(snapshots), 0, reported), expected, "{snapshots}");
        }
    }
}
