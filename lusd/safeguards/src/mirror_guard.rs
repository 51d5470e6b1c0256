//! Keeps the removal of a snapshot from corrupting the image's copy at another site.
//!
//! A *transfer* copies the changes between two mirror snapshots, and the user snapshots between them. The first transfer,
//! and a resync, begin at the image's creation. rbd-mirror reads each version of an object through the newest snapshot of
//! the transfer that the OSD lists for it (`calc_snap_set_diff`). The OSD lists a removed snapshot until it has trimmed the
//! object, but answers the read with ENOENT, which counts as a hole. So the copy silently loses data if a removed snapshot
//!
//! * is part of a transfer that has begun, even an interrupted one, or
//! * follows a user snapshot in a transfer that is still to come.

use std::collections::BTreeMap;

use lusd_ceph::{Image, Pool, Result, SnapshotEntry, SnapshotKind};

use crate::resync::mark_for_resync;

/// Begins the name of the snapshot up to which journal-based mirroring is making a full copy.
const SYNC_POINT_PREFIX: &str = ".rbd-mirror.";

/// Why a snapshot must stay for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MirrorWait {
    /// All peers are idle, and the next mirror snapshot would take the snapshot to them.
    #[error("it reaches the other site only with the next mirror snapshot")]
    MirrorSnapshot,
    /// A peer is still copying, or one of several is down.
    #[error("rbd-mirror has not reported that every other site has it")]
    Transfer,
    /// No rbd-mirror has the image open, so the wait may be long.
    #[error("rbd-mirror may still need it, and is not replicating the image")]
    Peer,
}

/// The ID of the snapshot up to which journal-based mirroring is making a full copy.
pub(crate) fn sync_point(entries: &[SnapshotEntry]) -> Option<u64> {
    entries.iter().rfind(|it| it.name.starts_with(SYNC_POINT_PREFIX)).map(|it| it.id)
}

/// The progress of an image's peers.
struct Peers<'a> {
    entries: &'a [SnapshotEntry],
    /// The mirror snapshots that each peer still needs, oldest first. A peer gives one up once it has copied the next,
    /// and before it begins another transfer.
    linked: BTreeMap<&'a str, Vec<u64>>,
    sync_point: Option<u64>,
    /// Whether each peer has reported that its first transfer is complete.
    have_copies: bool,
    /// Whether an rbd-mirror has the image open.
    is_attached: bool,
}

impl<'a> Peers<'a> {
    fn of(entries: &'a [SnapshotEntry]) -> Option<Self> {
        let mut linked = BTreeMap::<_, Vec<u64>>::new();
        for entry in entries {
            entry
                .mirror_peers
                .iter()
                .for_each(|peer| linked.entry(peer.as_str()).or_default().push(entry.id));
        }
        let sync_point = sync_point(entries);
        let has_peers = !linked.is_empty() || sync_point.is_some();
        has_peers.then_some(Self { entries, linked, sync_point, have_copies: false, is_attached: false })
    }

    /// Whether `id` may be removed, after the older ones among `ids`.
    fn allows(&self, id: u64, ids: &[u64]) -> bool {
        let stays = |it: &SnapshotEntry| it.kind != SnapshotKind::Mirror && !ids.contains(&it.id);
        let peer_allows = |linked: &Vec<u64>| {
            // No transfer has begun beyond this mirror snapshot. librbd may prune later ones, and so join their transfers.
            let begun = *linked.get(1).unwrap_or(&linked[0]);
            // This case lets a schedule expire its snapshots during a long outage.
            let is_unknown_to_peer = !self.is_attached
                && id > begun
                && !self.entries.iter().any(|it| (begun..id).contains(&it.id) && stays(it));
            (id < linked[0] && self.have_copies) || is_unknown_to_peer
        };
        self.sync_point.is_none_or(|end| id > end) && self.linked.values().all(peer_allows)
    }

    fn wait(&self, ids: &[u64]) -> Option<MirrorWait> {
        let newest = ids.iter().filter(|id| !self.allows(**id, ids)).max()?;
        let is_idle = |linked: &Vec<u64>| matches!(linked[..], [only] if only < *newest);
        Some(match () {
            () if !self.is_attached => MirrorWait::Peer,
            () if self.sync_point.is_none() && self.linked.values().all(is_idle) => {
                MirrorWait::MirrorSnapshot
            }
            () => MirrorWait::Transfer,
        })
    }
}

/// Returns why the snapshots `ids` must stay for now, or `None` if they may be removed, oldest first. `pool` is the
/// image's pool.
///
/// # Errors
/// Any error from librbd or RADOS.
pub async fn mirror_wait(image: &Image, pool: &Pool, ids: &[u64]) -> Result<Option<MirrorWait>> {
    let entries = pool.snapshot_entries(image.id()).await?;
    let Some(peers) = Peers::of(&entries) else { return Ok(None) };
    let have_copies = image.peer_reports().await?.show_complete_copies(peers.linked.len());
    let is_attached = pool.is_watched_by_mirror(image.id()).await?;
    Ok(Peers { have_copies, is_attached, ..peers }.wait(ids))
}

/// Removes a user snapshot or a half-removed one, unless rbd-mirror needs it. Returns the reason if it stays. With
/// `force`, it is removed anyway, and a copy that the caller has not dropped is marked for a resync. `pool` is the image's pool.
///
/// # Errors
/// As [`Image::remove_snapshot`].
pub async fn remove_unless_mirror_needs(
    image: &Image,
    pool: &Pool,
    entry: &SnapshotEntry,
    force: bool,
) -> Result<Option<MirrorWait>> {
    const CAUSE: &str = "the removal of a snapshot";
    let had_peers = Peers::of(&pool.snapshot_entries(image.id()).await?).is_some();
    match mirror_wait(image, pool, &[entry.id]).await? {
        Some(wait) if !force => return Ok(Some(wait)),
        Some(_) => mark_for_resync(pool, image.id(), CAUSE).await?,
        None => {}
    }
    match entry.kind {
        SnapshotKind::Trashed => image.finish_snapshot_removal(entry.id).await?,
        _ => image.remove_snapshot(&entry.name).await?,
    }
    // The check and the removal are not atomic, so a transfer, or the mirroring itself, may have begun between them.
    let after = mirror_wait(image, pool, &[entry.id]).await;
    if matches!(after, Ok(Some(MirrorWait::Transfer)) | Err(_))
        || (!had_peers && matches!(after, Ok(Some(_))))
    {
        mark_for_resync(pool, image.id(), CAUSE).await?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::MirrorWait::{MirrorSnapshot, Peer, Transfer};
    use super::*;

    /// `history` has a word for each snapshot: `u` for a user's, `X` for one to remove, `sync` for a sync point, and `m`
    /// with the letters of its peers for a mirror snapshot.
    fn wait(history: &str, have_copies: bool, is_attached: bool) -> Option<MirrorWait> {
        let entries = Vec::from_iter((1..).zip(history.split(' ')).map(|(id, word)| SnapshotEntry {
            id,
            name: word.replace("sync", SYNC_POINT_PREFIX),
            kind: if word.starts_with('m') { SnapshotKind::Mirror } else { SnapshotKind::User },
            mirror_peers: word.strip_prefix('m').unwrap_or("").chars().map(String::from).collect(),
            ..SnapshotEntry::default()
        }));
        let ids = Vec::from_iter(entries.iter().filter(|it| it.name == "X").map(|it| it.id));
        Peers { have_copies, is_attached, ..Peers::of(&entries)? }.wait(&ids)
    }

    #[test]
    fn snapshot_stays_until_every_running_peer_has_it() {
        for (history, expected) in [
            ("u X", None),
            ("m u X", None),
            ("m u X ma u ma", None),
            ("ma X", Some(MirrorSnapshot)),
            ("X mab u X", Some(MirrorSnapshot)),
            ("ma X ma", Some(Transfer)),
            ("ma ma X", Some(Transfer)),
            ("mb X mab", Some(Transfer)),
            ("X sync", Some(Transfer)),
            ("u sync X", None),
        ] {
            assert_eq!(wait(history, true, true), expected, "{history}");
        }
    }

    #[test]
    fn old_snapshot_stays_during_a_full_copy() {
        assert_eq!(wait("X ma", false, true), Some(Transfer));
        assert_eq!(wait("X ma", false, false), Some(Peer));
    }

    #[test]
    fn without_a_running_peer_only_the_oldest_snapshots_beyond_its_transfer_may_go() {
        for (history, expected) in [
            ("u ma X u", None),
            ("ma u ma ma X X u ma", None),
            ("ma X ma", Some(Peer)),
            ("ma u X", Some(Peer)),
            ("ma ma u ma X", Some(Peer)),
            ("mb mab X mab", Some(Peer)),
        ] {
            assert_eq!(wait(history, false, false), expected, "{history}");
        }
    }
}
