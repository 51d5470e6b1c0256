//! Tells whether a primary image has a dependable and recent copy at another site.

use std::time::Duration;

use lusd_ceph::{Image, ImageHeader, PeerReports, Pool, Result, SnapshotEntry};

use crate::mirror_guard::sync_point;
use crate::stamp::{STAMP_KEY, Stamp, is_awaited};

/// The metadata key with which an administrator sets the age, in seconds, from which a copy counts as behind.
pub const MAX_AGE_KEY: &str = "lus_mirror_max_age";
/// The default for that age. It suits daily mirror snapshots.
const MAX_AGE: Duration = Duration::from_secs(26 * 3600);
/// How long a mirror snapshot may wait for the end of its transfer, unless the image has [`MAX_AGE_KEY`].
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// How long an rbd-mirror may have run after its last contact with the pool.
const CONTACT_GAP: Duration = Duration::from_secs(45);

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

/// A peer stays linked to the newest mirror snapshot that it has, and to those that it lacks.
pub(crate) fn linked_since_promotion(entries: &[SnapshotEntry]) -> Vec<&SnapshotEntry> {
    Vec::from_iter(SnapshotEntry::since_promotion(entries).iter().filter(|entry| is_awaited(entry)))
}

/// Whether an rbd-mirror may be in a transfer of a primary image. If its mirror snapshots are removed, that transfer goes
/// on, copies holes, and still counts as complete. So does one that was cut off, when its link returns. `pool` is the
/// image's pool.
///
/// # Errors
/// Any error from librbd or RADOS.
pub async fn may_be_in_transfer(image: &Image, pool: &Pool) -> Result<bool> {
    let id = image.id();
    let is_watched = pool.is_watched_by_mirror(id).await?;
    let (reports, header) = (image.peer_reports().await?, pool.image_header(id, &[STAMP_KEY]).await?);
    let entries = pool.snapshot_entries(id).await?;
    let next = match linked_since_promotion(&entries)[..] {
        // A full copy, too, has only one.
        [only]
            if !reports.show_complete_copies(only.mirror_peers.len())
                && unprotected(id, &header, &entries, &reports).is_some() =>
        {
            only
        }
        [_, next, ..] => next,
        _ => return Ok(false),
    };
    if is_watched || reports.show_idle_sites() {
        return Ok(is_watched);
    }
    was_peer_seen_after(pool, Duration::from_micros(next.created_us).saturating_sub(CONTACT_GAP)).await
}

/// Whether another site's rbd-mirror may have been in contact with the pool after `time`, since the Unix epoch.
pub(crate) async fn was_peer_seen_after(pool: &Pool, time: Duration) -> Result<bool> {
    match pool.peers_last_seen().await {
        Err(error) if error.is_permission_denied() => Ok(true),
        seen => Ok(seen? > time),
    }
}

/// Why the copy of an image has stopped advancing. Times are in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lag {
    /// No mirror snapshot has followed the one of this time.
    NoSnapshot(u64),
    /// A site has not received the mirror snapshots that follow the one of this time.
    NoTransfer(u64),
    /// No site replays the journal.
    NoReplay,
}

/// Returns why the copy of a primary image is too old. `header` must have been read with [`MAX_AGE_KEY`].
pub fn lag(
    header: &ImageHeader,
    entries: &[SnapshotEntry],
    reports: &PeerReports,
    now_us: u64,
) -> Option<Lag> {
    if entries.iter().all(|entry| entry.mirror.is_none()) {
        return reports.show_stopped_journal().then_some(Lag::NoReplay);
    }
    let max_age = header.metadata.get(MAX_AGE_KEY).and_then(|text| text.parse().ok());
    snapshot_lag(entries, max_age.map(Duration::from_secs), now_us)
}

fn snapshot_lag(entries: &[SnapshotEntry], max_age: Option<Duration>, now_us: u64) -> Option<Lag> {
    let linked = linked_since_promotion(entries);
    let age = |entry: &SnapshotEntry| Duration::from_micros(now_us.saturating_sub(entry.created_us));
    linked.iter().flat_map(|entry| &entry.mirror_peers).find_map(|peer| {
        let mut own = linked.iter().filter(|entry| entry.mirror_peers.contains(peer));
        let (copied, waiting) = (own.next()?, own.next());
        let is_old = age(copied) > max_age.unwrap_or(MAX_AGE);
        match waiting {
            None => is_old.then_some(Lag::NoSnapshot(copied.created_us)),
            Some(waiting) => (is_old || (max_age.is_none() && age(waiting) > MAX_WAIT))
                .then_some(Lag::NoTransfer(copied.created_us)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::Unprotected::{FullCopy, NoPeer, NoReport, OneTransfer};
    use super::*;
    use crate::promotion::tests::history;

    #[test]
    fn copy_is_behind_if_a_snapshot_waits_too_long_or_none_is_taken() {
        for (snapshots, max_hours, hours, expected) in [
            ("p P u", None, 25, None),
            ("p P u", None, 27, Some(Lag::NoSnapshot(20))),
            ("P P", None, 0, None),
            ("P P", None, 2, Some(Lag::NoTransfer(10))),
            ("P P", Some(200), 100, None),
            ("P", Some(1), 2, Some(Lag::NoSnapshot(10))),
            ("P X", None, 27, None),
            ("P X C", None, 27, None),
            ("P X D P", None, 2, None),
        ] {
            let max_age = max_hours.map(|hours: u64| Duration::from_secs(hours * 3600));
            let found = snapshot_lag(&history(snapshots), max_age, hours * 3_600_000_000);
            assert_eq!(found, expected, "{snapshots} after {hours} h");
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
