//! Decides, without I/O, which data a promotion gives a copy.

use lusd_ceph::{HistoryEdit, MirrorSnapshot, SnapshotEntry, SnapshotKind};

use super::DataState;
use crate::stamp::Stamp;

/// The steps before librbd's promotion, and its result.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) data: DataState,
    /// The ID of the newest complete transfer after the edits.
    pub(super) base_id: u64,
    pub(super) edits: Vec<HistoryEdit>,
    /// Whether an incomplete orphan must be added too.
    pub(super) adds_orphan: bool,
    /// Whether librbd will roll the image back to the base.
    pub(super) rolls_back: bool,
}

/// The index of the newest complete transfer, or of the demotion of this image.
pub(super) fn base(entries: &[SnapshotEntry]) -> Option<usize> {
    let is_base = |entry: &SnapshotEntry| {
        entry.mirror.is_some_and(|it| it.is_complete && (it.is_primary || it.source_id.is_some()))
    };
    entries.iter().rposition(is_base)
}

/// Plans the promotion of a copy that has only complete orphans since it was last primary. An interrupted promotion of an
/// idle copy leaves that, because rbd-mirror takes the orphan for a newer transfer and removes the real one. A restarted
/// rbd-mirror may also have removed an unfinished transfer, so the data is not certain.
pub(super) fn after_pruning(entries: &[SnapshotEntry], stamp: Option<&Stamp>) -> Option<Plan> {
    let mirrors = entries.iter().rev().filter_map(|entry| Some((entry.id, entry.mirror?)));
    let since = Vec::from_iter(mirrors.take_while(|(_, mirror)| !mirror.is_primary));
    let (base_id, _) = *since.last()?;
    // Without the other site's stamp, nothing shows that a transfer has ever replaced this site's own data.
    if stamp.is_none() && base(entries).is_some() {
        return None;
    }
    since.iter().all(|(_, mirror)| mirror.is_complete && mirror.source_id.is_none()).then(|| Plan {
        data: DataState::Likely(stamp.map(|stamp| stamp.time_us).filter(|time_us| *time_us != 0)),
        base_id,
        edits: Vec::new(),
        adds_orphan: false,
        rolls_back: false,
    })
}

/// Whether librbd rolls back, or would do so if no promotion had been interrupted.
pub(super) fn is_unfinished(later: &[SnapshotEntry]) -> bool {
    later.iter().any(|entry| entry.mirror.is_some_and(|mirror| !mirror.is_complete))
}

/// Turns the snapshots of an unfinished transfer into orphans. Its user snapshots lack their data.
fn orphans(later: &[SnapshotEntry], is_complete: bool) -> Vec<HistoryEdit> {
    let kept = later.iter().filter(|entry| entry.kind != SnapshotKind::Trashed);
    kept.map(|entry| HistoryEdit::Orphan { id: entry.id, is_complete }).collect()
}

/// Plans the promotion of a non-primary image whose [`base`] has the index `at`. `stamp` must come from the other site.
/// `is_full_copy` is true if the base may be the copy's first transfer.
pub(super) fn plan(entries: &[SnapshotEntry], at: usize, stamp: Option<&Stamp>, is_full_copy: bool) -> Plan {
    let (base, later) = (&entries[at], &entries[at + 1..]);
    let source_id = base.mirror.and_then(|mirror| mirror.source_id);
    // A stamp of a later snapshot arrives a moment before that transfer counts as complete.
    let stamp = stamp.filter(|stamp| source_id.is_some_and(|id| stamp.sequence < id));
    let known = |time_us: u64| (time_us != 0).then_some(time_us);
    let transferred = stamp.and_then(|stamp| known(stamp.time_us));
    let with = |data, is_complete| Plan {
        data,
        base_id: base.id,
        edits: orphans(later, is_complete),
        adds_orphan: false,
        rolls_back: !is_complete,
    };
    if later.is_empty() && base.mirror.is_some_and(|mirror| mirror.is_demotion) && source_id.is_some() {
        return with(DataState::Complete, true);
    }
    if source_id.is_none() {
        // The base was taken here, so it has its own data.
        return with(DataState::Outdated, !is_unfinished(later));
    }
    if !is_unfinished(later) {
        return with(DataState::Consistent(transferred), true);
    }
    if !is_full_copy {
        // The base has the data of the snapshot that was transferred before it. If a restarted rbd-mirror has replaced the
        // base, it also has a part of its own transfer, and nothing shows that.
        let user = entries[..at].last().filter(|entry| entry.kind == SnapshotKind::User);
        let time = stamp.and_then(|stamp| {
            let (user_us, name) = &stamp.user_snapshot;
            known(stamp.previous_us.max(if user.is_some_and(|user| user.name == *name) {
                *user_us
            } else {
                0
            }))
        });
        return with(DataState::Likely(time), false);
    }
    // A rollback to the base would erase the disk. The next snapshot has the base's data, unless a user snapshot precedes it.
    match later.split_first() {
        Some((next, rest)) if next.mirror.is_some_and(|mirror| mirror.source_id.is_some()) => {
            let edits = [vec![HistoryEdit::Complete(next.id)], orphans(rest, false)].concat();
            Plan {
                data: DataState::Likely(transferred),
                base_id: next.id,
                edits,
                adds_orphan: true,
                rolls_back: true,
            }
        }
        _ => with(DataState::Mixed, true),
    }
}

/// Judges an image that somebody else has promoted, from the snapshots that librbd has left.
pub(super) fn after_foreign_promotion(entries: &[SnapshotEntry], stamp: Option<&Stamp>) -> DataState {
    let is_from_before = |entry: &SnapshotEntry| {
        entry.mirror.is_some_and(|it| it.source_id.is_some() || (it.is_primary && it.is_demotion))
    };
    let last = entries.iter().rfind(|entry| is_from_before(entry)).and_then(|entry| entry.mirror);
    let Some((last, source_id)) = last.filter(|it| it.is_complete).and_then(|it| Some((it, it.source_id?)))
    else {
        return DataState::Unknown;
    };
    match stamp {
        // Later transfers have arrived, and librbd has removed their snapshots.
        Some(stamp) if stamp.sequence >= source_id => DataState::Unknown,
        _ if last.is_demotion => DataState::Complete,
        _ => DataState::Consistent(stamp.map(|stamp| stamp.time_us).filter(|time_us| *time_us != 0)),
    }
}

/// The user snapshots that belong to no unfinished transfer.
pub(super) fn transferred_snapshots(entries: &[SnapshotEntry]) -> Vec<&SnapshotEntry> {
    let is_ended = |it: MirrorSnapshot| it.is_primary || (it.is_complete && it.source_id.is_some());
    let is_copy =
        entries.iter().rev().find_map(|it| it.mirror).is_some_and(|it| !it.is_primary || it.is_demotion);
    let is_transferred = |at: usize| entries[at..].iter().find_map(|it| it.mirror).map_or(!is_copy, is_ended);
    let users = entries.iter().enumerate().filter(|(_, entry)| entry.kind == SnapshotKind::User);
    users.filter(|(at, _)| is_transferred(*at)).map(|(_, entry)| entry).collect()
}
