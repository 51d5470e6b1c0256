//! Finds the mirror snapshots that would leave wrong data at another site.
//!
//! A *transfer* copies the changes between two mirror snapshots, and the user snapshots between them. It loses data if a
//! snapshot that follows one of those user snapshots is removed, and is [not trimmed](crate::rbd::untrimmed) in time.
//! librbd itself removes two kinds of mirror snapshots whenever it has taken another (`CreatePrimaryRequest::unlink_peer`):
//!
//! * An incomplete one, which the death of a lock holder has left.
//! * The last one that fits into a peer's limit. Its transfer then becomes a part of the next.
//!
//! The owner refuses already the snapshot that would take that last place after a user snapshot, because it cannot
//! refuse a later one while the disk has no owner. If that snapshot is taken without an owner, the next one removes it,
//! and takes no other before the OSDs have trimmed it.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::notification::RequestId;
use super::refusal::SnapshotRefusal;
use crate::{FirstCopy, Image, ImageHeader, OwnerNote, Pool, Result, SnapshotEntry, SnapshotKind};

/// How long a request counts without a completion. Its requester repeats it every 30 s while it is queued.
const REQUEST_LIFETIME: Duration = Duration::from_secs(120);
/// The least value of `rbd_mirroring_max_mirroring_snapshots`.
const LIMIT_MIN: usize = 3;

/// The unfinished requests for mirror snapshots, each with the time of its last repetition. A quiesce does not name the
/// kind of its snapshot, so each snapshot counts as a mirror snapshot while there is such a request.
#[derive(Default)]
pub(super) struct MirrorRequests(Mutex<HashMap<RequestId, Instant>>);

impl MirrorRequests {
    pub(super) fn begin(&self, id: RequestId) {
        let mut requests = self.0.lock();
        requests.retain(|_, seen| seen.elapsed() < REQUEST_LIFETIME);
        requests.insert(id, Instant::now());
    }

    pub(super) fn end(&self, id: RequestId) {
        self.0.lock().remove(&id);
    }

    pub(super) fn any(&self) -> bool {
        self.0.lock().values().any(|seen| seen.elapsed() < REQUEST_LIFETIME)
    }
}

/// Returns why the owner's handle must take no mirror snapshot now. Removes the incomplete ones that would be in the way
/// for ever.
pub(super) async fn refusal(image: &Image) -> Result<Option<SnapshotRefusal>> {
    let (pool, id) = (image.header_pool()?, image.id());
    let (header, entries) = tokio::try_join!(pool.image_header(id, &[]), pool.snapshot_entries(id))?;
    let Some(base) = entries.iter().rposition(|entry| entry.mirror.is_some_and(|it| it.is_complete)) else {
        // Clones that are mirrored already keep getting snapshots, and health names them.
        if header.head_parent().is_some() {
            return Ok(Some(SnapshotRefusal::Clone));
        }
        if pool.has_untrimmed_snapshots(id).await? {
            return Ok(Some(SnapshotRefusal::Untrimmed));
        }
        pool.set_owner_note(id, OwnerNote::FirstCopy, &FirstCopy::allowed(&entries).to_string()).await?;
        return Ok(None);
    };
    if is_at_limit(&entries, LIMIT_MIN) && is_at_limit(&entries, limit(pool, &header).await?) {
        return Ok(Some(SnapshotRefusal::Backlog));
    }
    let transfer = &entries[base + 1..];
    let Some(oldest) = transfer.iter().find(|entry| entry.kind != SnapshotKind::Mirror) else {
        return Ok(None);
    };
    for incomplete in transfer.iter().filter(|entry| entry.mirror.is_some() && entry.id > oldest.id) {
        pool.set_owner_note(id, OwnerNote::RemovedSnapshot, &incomplete.id.to_string()).await?;
        image.finish_snapshot_removal(incomplete.id).await?;
    }
    // Without the note's bound, other images' snapshots could stop the mirroring while the OSDs are behind.
    let removed = pool.owner_notes(id).await?.get(OwnerNote::RemovedSnapshot).and_then(|id| id.parse().ok());
    let is_untrimmed = pool.has_untrimmed_after(id, oldest.id, removed.unwrap_or(0)).await?;
    Ok(is_untrimmed.then_some(SnapshotRefusal::Untrimmed))
}

impl Image {
    /// Removes the newest mirror snapshot if an owner would have refused it for a peer's backlog. A new holder of the lock
    /// must call this before it writes.
    ///
    /// # Errors
    /// Any error from librbd or RADOS.
    pub async fn remove_backlog_snapshot(&self) -> Result<()> {
        let (pool, id) = (self.header_pool()?, self.id());
        let entries = pool.snapshot_entries(id).await?;
        let Some(newest) = entries.iter().rposition(|entry| entry.mirror.is_some()) else { return Ok(()) };
        let (earlier, entry) = (&entries[..newest], &entries[newest]);
        // A peer that is not behind may be copying it, and keeps librbd from removing it.
        let are_all_behind = |limit| {
            let behind = peers_at_limit(earlier, limit);
            !behind.is_empty() && entry.mirror_peers.iter().all(|peer| behind.contains(peer))
        };
        if entry.mirror.is_some_and(|it| it.is_primary && !it.is_demotion)
            && are_all_behind(LIMIT_MIN)
            && are_all_behind(limit(pool, &pool.image_header(id, &[]).await?).await?)
        {
            tracing::info!(id = entry.id, "removing a mirror snapshot that was taken without an owner");
            pool.set_owner_note(id, OwnerNote::RemovedSnapshot, &entry.id.to_string()).await?;
            self.finish_snapshot_removal(entry.id).await?;
        }
        Ok(())
    }
}

/// The number of mirror snapshots that librbd keeps for each peer.
async fn limit(pool: &Pool, header: &ImageHeader) -> Result<usize> {
    let limit = pool.image_options().await?.with_overrides(header).mirror_snapshot_limit();
    Ok(limit.unwrap_or(LIMIT_MIN).max(LIMIT_MIN))
}

/// Whether a new mirror snapshot would be the last within a peer's `limit`, and would have a user snapshot in its transfer.
fn is_at_limit(entries: &[SnapshotEntry], limit: usize) -> bool {
    !peers_at_limit(entries, limit).is_empty()
}

fn peers_at_limit(entries: &[SnapshotEntry], limit: usize) -> HashSet<&String> {
    let own = SnapshotEntry::since_promotion(entries);
    let Some(user) = own.iter().rposition(|entry| entry.kind != SnapshotKind::Mirror) else {
        return HashSet::new();
    };
    let complete = || own[..user].iter().filter(|entry| entry.mirror.is_some_and(|it| it.is_complete));
    let linked = |peer| complete().filter(|entry| entry.mirror_peers.contains(peer)).count();
    complete().flat_map(|entry| &entry.mirror_peers).filter(|peer| linked(*peer) + 1 >= limit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MirrorSnapshot;

    /// `history` has a word for each snapshot. `u` is a user's. The others are `m` for a mirror snapshot, `i` for an
    /// incomplete one and `d` for a demotion, each with the letters of its peers.
    fn entries(history: &str) -> Vec<SnapshotEntry> {
        let entry = |word: &str| {
            let (kind, peers) = word.split_at(1);
            let (is_demotion, is_complete) = (kind == "d", kind != "i");
            let mirror = MirrorSnapshot { is_primary: true, is_demotion, is_complete, source_id: None };
            SnapshotEntry {
                kind: if kind == "u" { SnapshotKind::User } else { SnapshotKind::Mirror },
                mirror: (kind != "u").then_some(mirror),
                mirror_peers: peers.chars().map(String::from).collect(),
                ..SnapshotEntry::default()
            }
        };
        history.split(' ').map(entry).collect()
    }

    #[test]
    fn backlog_counts_only_with_a_user_snapshot_after_the_last_one_that_librbd_keeps() {
        for (history, limit, expected) in [
            ("ma ma ma ma ma", 5, false),
            ("u ma u ma u ma u ma ma", 5, false),
            ("ma ma ma u", 5, false),
            ("ma ma ma ma u", 5, true),
            ("ma ma ma ma u ma", 5, true),
            ("ma ma ma ma ma u", 5, true),
            ("ma ma ma ma u", 6, false),
            ("ma ma u", 3, true),
            ("mb mb mb mab u", 5, true),
            ("m m m ma u", 5, false),
            ("ma ma ma ia u", 5, false),
            ("ma ma da ma ma u", 5, false),
        ] {
            assert_eq!(is_at_limit(&entries(history), limit), expected, "{history}");
        }
    }
}
