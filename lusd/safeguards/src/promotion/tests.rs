use lusd_ceph::HistoryEdit::{self, Complete};
use lusd_ceph::{MirrorSnapshot, SnapshotEntry, SnapshotKind};

use super::DataState::{self, Consistent, Likely, Mixed, Outdated, Unknown};
use super::Record;
use super::plan::{after_foreign_promotion, after_pruning, base, plan, transferred_snapshots};
use crate::stamp::Stamp;

/// Builds snapshots with the IDs 1, 2 and so on, and the times 10, 20 and so on. A copy's source has the ID plus 100.
///
/// | word | snapshot |
/// |---|---|
/// | `u`, `sync` | of a user, and the sync point of a journal |
/// | `P`, `p`, `X` | primary with and without a peer, and its demotion |
/// | `C`, `I` | a complete and an incomplete transfer |
/// | `D`, `d` | a complete and an incomplete transfer of a demotion |
/// | `O`, `o` | a complete and an incomplete orphan |
pub(crate) fn history(words: &str) -> Vec<SnapshotEntry> {
    let entry = |(id, word): (u64, &str)| {
        let mirror = (word.len() == 1 && word != "u").then(|| MirrorSnapshot {
            is_primary: "PpX".contains(word),
            is_demotion: "XDd".contains(word),
            is_complete: !"Ido".contains(word),
            source_id: "CIDd".contains(word).then_some(id + 100),
        });
        SnapshotEntry {
            id,
            name: word.replace("sync", ".rbd-mirror.x"),
            kind: if mirror.is_some() { SnapshotKind::Mirror } else { SnapshotKind::User },
            mirror_peers: Vec::from_iter("PXD".contains(word).then(|| "peer".to_owned())),
            mirror,
            created_us: id * 10,
            ..SnapshotEntry::default()
        }
    };
    (1..).zip(words.split_whitespace()).map(entry).collect()
}

/// The stamp of a snapshot at the time 7, after a mirror snapshot at 5 and the user snapshot `u` at 6.
fn stamp(sequence: u64) -> Stamp {
    let mut stamp = Stamp::before_full_copy("other");
    (stamp.sequence, stamp.time_us, stamp.previous_us) = (sequence, 7, 5);
    stamp.user_snapshot = (6, "u".to_owned());
    stamp
}

fn orphans(ids: &[u64], is_complete: bool) -> Vec<HistoryEdit> {
    ids.iter().map(|&id| HistoryEdit::Orphan { id, is_complete }).collect()
}

#[track_caller]
fn check(snapshots: &str, is_full_copy: bool, data: DataState, edits: &[HistoryEdit]) {
    let entries = history(snapshots);
    let plan = plan(&entries, base(&entries).unwrap(), Some(&stamp(100)), is_full_copy);
    assert_eq!((plan.data, &plan.edits[..]), (data, edits));
    assert_eq!(plan.rolls_back, snapshots.contains(['I', 'd', 'o']) && data != Mixed);
    assert_eq!(plan.adds_orphan, is_full_copy && matches!(data, Likely(_)));
}

#[test]
fn idle_copy_keeps_its_data() {
    check("u C", false, Consistent(Some(7)), &[]);
    check("C O", false, Consistent(Some(7)), &orphans(&[2], true));
    check("C D", false, DataState::Complete, &[]);
    check("P O", false, Outdated, &orphans(&[2], true));
    check("P X", false, Outdated, &[]);
    // The transfer has created its user snapshot, and has written nothing.
    check("C u", false, Consistent(Some(7)), &orphans(&[2], true));
    check("D u", false, Consistent(Some(7)), &orphans(&[2], true));
}

#[test]
fn unfinished_transfer_is_rolled_back_whatever_was_interrupted() {
    check("C I", false, Likely(Some(5)), &orphans(&[2], false));
    check("C d", false, Likely(Some(5)), &orphans(&[2], false));
    check("C u I", false, Likely(Some(5)), &orphans(&[2, 3], false));
    check("C I O O", false, Likely(Some(5)), &orphans(&[2, 3, 4], false));
    check("C o O", false, Likely(Some(5)), &orphans(&[2, 3], false));
    check("X I", true, Outdated, &orphans(&[2], false));
    check("u C I", false, Likely(Some(6)), &orphans(&[3], false));
}

#[test]
fn full_copy_is_never_erased() {
    check("C I", true, Likely(Some(7)), &[Complete(2)]);
    check("C I O", true, Likely(Some(7)), &[Complete(2), orphans(&[3], false)[0]]);
    check("C u I", true, Mixed, &orphans(&[2, 3], true));
    assert_eq!(base(&history("u I O")), None);
}

#[test]
fn orphan_whose_transfer_was_pruned_keeps_the_data() {
    for (snapshots, is_pruned) in [
        ("O", true),
        ("u O O", true),
        ("X O", true),
        ("", false),
        ("X", false),
        ("C O", false),
        ("I O", false),
        ("X o O", false),
    ] {
        let plan = after_pruning(&history(snapshots), Some(&stamp(100)));
        let expected = is_pruned.then_some((Likely(Some(7)), false));
        assert_eq!(plan.map(|plan| (plan.data, plan.rolls_back)), expected, "{snapshots}");
    }
    assert!(after_pruning(&history("O"), None).is_some() && after_pruning(&history("X O"), None).is_none());
}

#[test]
fn stamp_of_a_later_snapshot_gives_no_time() {
    let entries = history("C I");
    assert_eq!(plan(&entries, 0, Some(&stamp(101)), false).data, Likely(None));
}

#[test]
fn foreign_promotion_is_trusted_only_if_its_last_transfer_is_left_and_complete() {
    for (snapshots, sequence, expected) in [
        ("P", 100, Unknown),
        ("D P", 100, DataState::Complete),
        ("D P", 101, Unknown),
        ("d P", 100, Unknown),
        ("D P X P", 100, Unknown),
        ("C O p", 100, Consistent(Some(7))),
        ("C I O O p", 100, Unknown),
    ] {
        assert_eq!(
            after_foreign_promotion(&history(snapshots), Some(&stamp(sequence))),
            expected,
            "{snapshots}"
        );
    }
}

#[test]
fn snapshot_of_an_unfinished_transfer_does_not_count() {
    for (snapshots, expected) in [
        ("u C u I", &[1][..]),
        ("u C u", &[1]),
        ("u C u O p u", &[1, 6]),
        ("u u C I", &[1, 2]),
        ("u X u", &[1]),
        ("u u", &[1, 2]),
    ] {
        let entries = history(snapshots);
        let ids = Vec::from_iter(transferred_snapshots(&entries).iter().map(|entry| entry.id));
        assert_eq!(ids, expected, "{snapshots}");
    }
}

#[test]
fn record_survives_its_text() {
    for data in [DataState::Complete, Consistent(None), Consistent(Some(7)), Likely(Some(7)), Mixed, Outdated]
    {
        for is_done in [false, true] {
            let record = Record { is_done, snapshot_id: 4, data, stamp_us: 7 };
            assert_eq!(Record::parse(&record.to_string()), Some(record));
        }
    }
    assert_eq!(Record::parse("done 4 newer-state 0 0"), None);
}
