//! Detects a full copy by rbd-mirror that runs before the OSDs have trimmed a removed snapshot.
//!
//! Such a copy can lose data (see `mirror_guard`), and LUS cannot delay it. So each removal leaves a record in the image's
//! header. The owner watches the peers until the snapshot is trimmed, and marks the image for a resync if one makes a full
//! copy. The records are not image metadata, which clones and copies would inherit.
//!
//! A record lists the copies that existed at the removal. So the header itself shows a later first copy, even to an owner
//! that opens the image after the trim. Only the peer's status shows a resync.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use lusd_ceph::{Error, Image, ImageUpdates, MIRRORING, Pool, ReadOp, Result, SnapshotEntry, WriteOp};
use tokio::time::{Instant, sleep, timeout};

use crate::mirror_guard::{follows_kept_snapshot, sync_point};
use crate::resync::mark_for_resync;

/// Begins the omap key of a record. The snapshot's ID follows. The value comes from [`copies`], and is empty if the image
/// had none.
const RECORD_PREFIX: &str = "lus_untrimmed_";
/// The omap key that `rbd_mirroring` has while the pool's mirroring is enabled.
const MODE_KEY: &str = "mirror_mode";
/// How often the peers' status is read while there are records.
const PEER_POLL: Duration = Duration::from_secs(2);
/// How often the monitors are asked whether the snapshots are trimmed.
const TRIM_POLL: Duration = Duration::from_secs(30);
const CAUSE: &str = "a full copy with an untrimmed snapshot";

fn record_key(id: u64) -> String {
    format!("{RECORD_PREFIX}{id}")
}

/// Names each copy of snapshot-based mirroring with a word, `GLOBAL_ID/PEER`. Enabling mirroring draws a new global ID.
fn copies(entries: &[SnapshotEntry]) -> String {
    let mut words = BTreeSet::new();
    for entry in entries {
        // A mirror snapshot's name ends with `.GLOBAL_ID.UUID`.
        let global_id = entry.name.rsplit('.').nth(1).unwrap_or("");
        words.extend(entry.mirror_peers.iter().map(|peer| format!("{global_id}/{peer} ")));
    }
    String::from_iter(words)
}

/// Whether a record lacks one of the `current` copies.
fn has_new_copy(record: &[u8], current: &str) -> bool {
    let known = String::from_utf8_lossy(record);
    current.split_whitespace().any(|copy| !known.contains(copy))
}

/// The ID of the mirror snapshot at which a peer's full copy would end. With several peers, it may be too high.
fn end_of_full_copy(entries: &[SnapshotEntry]) -> Option<u64> {
    let oldest_of = |peer: &String| entries.iter().find(|it| it.mirror_peers.contains(peer)).map(|it| it.id);
    entries.iter().flat_map(|it| &it.mirror_peers).filter_map(oldest_of).max()
}

/// Whether the images of a pool or namespace can be mirrored.
pub(crate) async fn pool_has_mirroring(pool: &Pool) -> Result<bool> {
    match pool.read(MIRRORING, ReadOp::new().omap_vals_by_keys([MODE_KEY])).await {
        Err(error) if error.is_not_found() => Ok(false),
        reply => Ok(reply?.omap.contains_key(MODE_KEY)),
    }
}

/// Records that the snapshot `id` is about to be removed, if that could harm a full copy.
pub(crate) async fn record_removal(pool: &Pool, image_id: &str, id: u64) -> Result<()> {
    if !pool_has_mirroring(pool).await? {
        return Ok(());
    }
    let entries = pool.snapshot_entries(image_id).await?;
    if follows_kept_snapshot(&entries, &[id]) {
        let op = WriteOp::new().assert_exists().omap_set([(record_key(id), copies(&entries))]);
        pool.write(&Image::header_object_of(image_id), op).await?;
    }
    Ok(())
}

/// The monitors' latest list of pools, and when it was requested. All images share it, because the list is costly for
/// the monitors, and schedules remove snapshots of many images at once.
static POOL_LIST: Mutex<Option<(Instant, Arc<str>)>> = Mutex::new(None);

/// The IDs of the removed snapshots that the OSDs of an image's data pool had yet to trim, at some time after `since`.
async fn trim_queue(pool: &Pool, image_id: &str, since: Instant) -> Result<Vec<Range<u64>>> {
    let pool_id = pool.image_header(image_id, &[]).await?.data_pool_id.unwrap_or(pool.id());
    let shared = || POOL_LIST.lock().unwrap_or_else(PoisonError::into_inner);
    let recent = shared().clone().filter(|(requested, _)| *requested > since);
    let text = if let Some((_, text)) = recent {
        text
    } else {
        let requested = Instant::now();
        // As JSON, only `osd dump` has the queue, and its size grows with the number of OSDs.
        let (text, _) =
            pool.cluster().mon_command(r#"{"prefix": "osd pool ls", "detail": "detail"}"#).await?;
        let text = Arc::<str>::from(String::from_utf8_lossy(&text));
        *shared() = Some((requested, text.clone()));
        text
    };
    parse_trim_queue(&text, pool_id)
        .ok_or_else(|| Error::Malformed { object: "osd pool ls".to_owned(), what: "removed_snaps_queue" })
}

/// Finds a pool's queue in the output of `ceph osd pool ls detail`. Each interval is `START~LENGTH`, in hexadecimal.
fn parse_trim_queue(text: &str, pool_id: i64) -> Option<Vec<Range<u64>>> {
    let (heading, mut lines) = (format!("pool {pool_id} '"), text.lines());
    lines.find(|line| line.starts_with(&heading))?;
    let mut details = lines.take_while(|line| !line.starts_with("pool "));
    let queue = details.find_map(|line| line.trim().strip_prefix("removed_snaps_queue ")).unwrap_or("");
    let interval = |text: &str| {
        let (start, len) = text.trim().split_once('~')?;
        let start = u64::from_str_radix(start, 16).ok()?;
        Some(start..start.checked_add(u64::from_str_radix(len, 16).ok()?)?)
    };
    queue.trim_matches(['[', ']']).split_terminator(',').map(interval).collect()
}

/// Splits removed snapshots into the untrimmed and the trimmed ones. Without a queue, none is known to be trimmed.
fn split_by_queue(ids: impl Iterator<Item = u64>, queue: Option<&[Range<u64>]>) -> (Vec<u64>, Vec<u64>) {
    ids.partition(|id| queue.is_none_or(|queue| queue.iter().any(|range| range.contains(id))))
}

/// The removed snapshots of an image that have a record, and the state of its mirroring.
struct Removals<'a> {
    /// The records by snapshot ID.
    records: BTreeMap<u64, Bytes>,
    entries: &'a [SnapshotEntry],
    /// The image's present [`copies`].
    copies: String,
    /// The ID of the snapshot at which a full copy would end.
    end: u64,
    /// Whether a peer may be making a full copy. With snapshot-based mirroring, the peers' status can rule that out.
    is_copying: bool,
}

/// The result of [`Removals::decide`].
#[derive(Debug, Default, PartialEq, Eq)]
struct Decision {
    /// Set if the image needs a resync, to the ID of the snapshot at which the harmed copy ends.
    resync_up_to: Option<u64>,
    /// The snapshots whose records must list the present copies, so that each new copy is reported once.
    outdated: Vec<u64>,
    /// The snapshots that no longer need a record.
    trimmed: Vec<u64>,
}

impl<'a> Removals<'a> {
    fn of(omap: impl IntoIterator<Item = (String, Bytes)>, entries: &'a [SnapshotEntry]) -> Self {
        let records = omap
            .into_iter()
            .filter_map(|(key, record)| Some((key.strip_prefix(RECORD_PREFIX)?.parse::<u64>().ok()?, record)))
            // A removal that is still running ends with a header update. The snapshot is in the queue by then.
            .filter(|(id, _)| entries.iter().all(|entry| entry.id != *id))
            .collect();
        let end = end_of_full_copy(entries).or_else(|| sync_point(entries)).unwrap_or(0);
        Self { records, entries, copies: copies(entries), end, is_copying: true }
    }

    fn has_new_copy(&self, id: u64) -> bool {
        has_new_copy(&self.records[&id], &self.copies)
    }

    /// Whether a full copy passes the removed snapshot `id`, in a way that is harmful unless the snapshot is trimmed.
    fn is_copied(&self, id: u64) -> bool {
        (self.is_copying || self.has_new_copy(id))
            && id < self.end
            && follows_kept_snapshot(self.entries, &[id])
    }

    fn are_being_copied(&self) -> bool {
        self.records.keys().any(|id| self.is_copied(*id))
    }

    /// `queue` is the pool's trim queue, if it could be read. `was_watched` is false in an owner's first round.
    fn decide(&self, queue: Option<&[Range<u64>]>, was_watched: bool) -> Decision {
        let (untrimmed, trimmed) = split_by_queue(self.records.keys().copied(), queue);
        // Without an owner, nobody has seen whether the trim or a new copy came first. The peers' status proves nothing
        // then, because it looks like a full copy after each switchover.
        let is_new = |id: &u64| self.has_new_copy(*id) && self.is_copied(*id);
        let needs_resync =
            untrimmed.iter().any(|id| self.is_copied(*id)) || (!was_watched && trimmed.iter().any(is_new));
        Decision {
            resync_up_to: needs_resync.then_some(self.end),
            outdated: untrimmed.into_iter().filter(|id| self.has_new_copy(*id)).collect(),
            trimmed,
        }
    }
}

/// Marks the image for a resync whenever a full copy meets an untrimmed snapshot. The image's owner runs this, and drops
/// the future before it closes the image. `pool` is the image's pool. While the check keeps failing, `on_failure` is
/// called after each attempt but the first.
pub async fn watch_full_copies(image: &Image, pool: &Pool, on_failure: impl Fn(&Error)) {
    let (mut updates, mut has_failed) = (image.watch_update(), false);
    let mut note_result = move |error: Option<&Error>| {
        // A single failure is normal when the owner is fenced.
        if std::mem::replace(&mut has_failed, error.is_some())
            && let Some(error) = error
        {
            tracing::warn!("cannot check the mirror for an early full copy, retrying: {error}");
            on_failure(error);
        }
    };
    loop {
        let result = watch_until_trimmed(image, pool, &mut updates, &mut note_result).await;
        note_result(result.as_ref().err());
        if result.is_err() {
            sleep(TRIM_POLL).await;
        } else if updates.next().await.is_none() {
            return;
        }
    }
}

/// Calls `note_result` after each round that has queried the monitors, with the error of that query.
async fn watch_until_trimmed(
    image: &Image,
    pool: &Pool,
    updates: &mut ImageUpdates,
    note_result: &mut impl FnMut(Option<&Error>),
) -> Result<()> {
    let (header, mut next_query) = (image.header_object(), Instant::now() + TRIM_POLL);
    let mut was_watched = false;
    // The removals that were seen, and the time before which an answer of the monitors is of no use.
    let (mut seen, mut since) = (BTreeSet::new(), Instant::now());
    loop {
        let records = pool.snapshot(&header, RECORD_PREFIX).await?.omap;
        if records.is_empty() {
            return Ok(());
        }
        let entries = pool.snapshot_entries(image.id()).await?;
        let mut removals = Removals::of(records, &entries);
        if removals.records.is_empty() {
            return Ok(());
        }
        if end_of_full_copy(&entries).is_some() {
            removals.is_copying = image.peer_reports().await?.show_full_copy();
        }
        // An earlier answer would show a new removal as trimmed, or a removal that a copy has waited for as untrimmed.
        let ids = BTreeSet::from_iter(removals.records.keys().copied());
        if !ids.is_subset(&seen) || removals.are_being_copied() {
            since = Instant::now();
        }
        seen = ids;
        let mut pause = PEER_POLL;
        if removals.are_being_copied() || Instant::now() >= next_query {
            let queue = trim_queue(pool, image.id(), since).await;
            since = Instant::now();
            if let Err(error) = &queue {
                tracing::warn!("cannot tell whether removed snapshots are trimmed: {error}");
            }
            next_query = Instant::now() + TRIM_POLL;
            let Decision { resync_up_to, outdated, trimmed } =
                removals.decide(queue.as_deref().ok(), was_watched);
            if let Some(end) = resync_up_to {
                // The ID tells a resync that went wrong from the copy that it was to repair.
                mark_for_resync(pool, image.id(), &format!("{CAUSE} (up to snapshot ID {end})")).await?;
                pause = TRIM_POLL;
            }
            if !outdated.is_empty() {
                let records =
                    Vec::from_iter(outdated.into_iter().map(|id| (record_key(id), removals.copies.clone())));
                pool.write(&header, WriteOp::new().assert_exists().omap_set(records)).await?;
            }
            if !trimmed.is_empty() {
                let keys = Vec::from_iter(trimmed.into_iter().map(record_key));
                pool.write(&header, WriteOp::new().assert_exists().omap_rm_keys(keys)).await?;
            }
            note_result(queue.as_ref().err());
        }
        was_watched = true;
        if timeout(pause, updates.next()).await == Ok(None) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_peer_or_global_id_is_a_new_copy() {
        let of = |name: &str, peers: &str| copies(&entries(&[(1, (name, peers))]));
        let record = of(".mirror.primary.g.1", "ab");
        assert!(has_new_copy(b"", &record));
        assert!(!has_new_copy(record.as_bytes(), &of(".mirror.primary.g.2", "b")));
        assert!(has_new_copy(record.as_bytes(), &of(".mirror.primary.g.2", "bc")));
        assert!(has_new_copy(record.as_bytes(), &of(".mirror.primary.h.2", "a")));
    }

    const KEPT: (&str, &str) = ("user", "");
    const MIRRORED: (&str, &str) = (".mirror.primary.g.1", "a");
    const KNOWN_COPY: &str = "g/a ";
    const UNTRIMMED: Option<&[Range<u64>]> = Some(&[1..2, 5..6]);
    const TRIMMED: Option<&[Range<u64>]> = Some(&[]);

    /// Lists snapshots by ID, name and peers.
    fn entries(snapshots: &[(u64, (&str, &str))]) -> Vec<SnapshotEntry> {
        Vec::from_iter(snapshots.iter().map(|&(id, (name, peers))| SnapshotEntry {
            id,
            name: name.to_owned(),
            kind: if peers.is_empty() {
                lusd_ceph::SnapshotKind::User
            } else {
                lusd_ceph::SnapshotKind::Mirror
            },
            mirror_peers: peers.chars().map(String::from).collect(),
            ..SnapshotEntry::default()
        }))
    }

    #[test]
    fn resync_follows_a_full_copy_that_may_have_come_before_the_trim() {
        let entries = entries(&[(4, KEPT), (6, MIRRORED)]);
        let resync = || Decision { resync_up_to: Some(6), ..Decision::default() };
        let forget = || Decision { trimmed: vec![5], ..Decision::default() };
        for (record, is_copying, queue, was_watched, expected) in [
            (KNOWN_COPY, false, UNTRIMMED, false, Decision::default()),
            (KNOWN_COPY, false, TRIMMED, false, forget()),
            (KNOWN_COPY, true, UNTRIMMED, true, resync()),
            (KNOWN_COPY, true, None, true, resync()),
            (KNOWN_COPY, true, TRIMMED, true, forget()),
            (KNOWN_COPY, true, TRIMMED, false, forget()),
            ("", false, UNTRIMMED, true, Decision { outdated: vec![5], ..resync() }),
            ("", false, TRIMMED, true, forget()),
            ("", false, TRIMMED, false, Decision { trimmed: vec![5], ..resync() }),
        ] {
            let removals =
                Removals { is_copying, ..Removals::of([(record_key(5), record.into())], &entries) };
            let decision = removals.decide(queue, was_watched);
            assert_eq!(decision, expected, "{record:?} {is_copying} {queue:?} {was_watched}");
        }
    }

    #[test]
    fn only_a_completed_removal_between_a_kept_snapshot_and_the_end_of_the_copy_is_harmful() {
        for (snapshots, expected) in [
            (&[(4, KEPT), (6, MIRRORED)][..], Some(6)),
            (&[(4, KEPT), (7, (".rbd-mirror.x", ""))], Some(7)),
            (&[(4, KEPT), (5, KEPT), (6, MIRRORED)], None),
            (&[(6, KEPT), (7, MIRRORED)], None),
            (&[(3, KEPT), (4, MIRRORED), (6, MIRRORED)], None),
            (&[(4, KEPT)], None),
        ] {
            let entries = entries(snapshots);
            let removals = Removals::of([(record_key(5), KNOWN_COPY.into())], &entries);
            assert_eq!(removals.decide(UNTRIMMED, true).resync_up_to, expected, "{snapshots:?}");
            assert_eq!(removals.are_being_copied(), expected.is_some(), "{snapshots:?}");
        }
    }

    #[test]
    fn snapshot_counts_as_untrimmed_if_the_queue_is_unreadable() {
        assert_eq!(split_by_queue(4..7, Some(&[1..2, 5..6])), (vec![5], vec![4, 6]));
        assert_eq!(split_by_queue(4..7, None), (vec![4, 5, 6], vec![]));
    }

    #[test]
    fn trim_queue_is_hexadecimal_and_belongs_to_its_pool() {
        let text = "pool 1 'a' replicated\npool 12 'b' erasure\n\tremoved_snaps_queue [4~1,1a~10]\n\
                    pool 13 'c' replicated\n\tremoved_snaps_queue [4]\n\n";
        assert_eq!(parse_trim_queue(text, 1), Some(vec![]));
        assert_eq!(parse_trim_queue(text, 12), Some(vec![4..5, 26..42]));
        assert_eq!(parse_trim_queue(text, 13), None);
        assert_eq!(parse_trim_queue(text, 2), None);
    }
}
