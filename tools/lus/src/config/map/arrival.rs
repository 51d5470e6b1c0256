//! Brings this cluster's own state of the disks up to date when they arrive from another site. The map is still disabled,
//! so no daemon uses that state.

use std::collections::{BTreeMap, HashMap};

use lus_map::change::lu::FoundImage;
use lus_map::snapshot_set::SnapshotSet;
use lus_map::{LuId, LuRecord, LusMap, Schedule, SnapshotScope};
use lus_map_store::TransitionError;
use lusd_ceph::Errno;

use crate::cli::error::{Failure, Result};
use crate::cli::output::{count, first_few};
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::config::progress::Progress;
use crate::lu::reservation::Note;

/// The names of each disk's RBD snapshots.
type Snapshots = HashMap<LuId, Vec<String>>;

/// Clears old reservations, and gives the schedules the other site's snapshots. Returns notes for the administrator.
pub(super) async fn prepare(session: &Session, map: &LusMap, images: &[FoundImage]) -> Result<Vec<String>> {
    let mut notes = Vec::from_iter(clear_reservations(session, map, images).await?);
    let mut scopes = BTreeMap::<&SnapshotScope, Vec<&Schedule>>::new();
    map.schedules().for_each(|schedule| scopes.entry(&schedule.scope).or_default().push(schedule));
    let images: HashMap<LuId, &FoundImage> = images.iter().map(|found| (found.lu, found)).collect();
    let (mut adopted, mut left) = (0, Vec::new());
    let mut progress = Progress::new("checking schedules", scopes.len());
    for (scope, schedules) in scopes {
        let mut snapshots = Snapshots::new();
        for found in map.members_of(scope).unwrap_or_default().iter().filter_map(|lu| images.get(lu)) {
            let pool = image::pool_by_id_or_name(&session.cluster, Some(found.pool_id), &found.image).await?;
            let entries = pool.snapshot_entries(&found.image_id).await?;
            snapshots.insert(found.lu, entries.into_iter().map(|entry| entry.name).collect());
        }
        let catalog = session.store().snapshots();
        let changes = compare(map, &schedules, &catalog.complete(scope).await?, &snapshots);
        for set in &changes.gone {
            catalog.forget(set).await?;
        }
        for set in &changes.new {
            adopted += usize::from(catalog.adopt(set).await?);
        }
        left.extend(changes.left.iter().map(|name| format!("{name} of {}", map.describe_scope(scope))));
        progress.advance(1);
    }
    if adopted > 0 {
        notes.push(format!(
            "the schedules have taken over {} of the other site; its holds do not apply here",
            count(adopted, "snapshot")
        ));
    }
    if !left.is_empty() {
        notes.push(format!(
            "no schedule will remove these snapshots, which exceed their schedules' counts: {}; the other site may have \
             kept them for a hold or a transfer; if nothing needs them, use lus lu snap rm",
            first_few(left.into_iter())
        ));
    }
    Ok(notes)
}

/// Clears the reservations from the time when this site last served the disks. The hosts have changed them since.
async fn clear_reservations(
    session: &Session,
    map: &LusMap,
    images: &[FoundImage],
) -> Result<Option<String>> {
    for found in images {
        let pool = image::pool_by_id_or_name(&session.cluster, Some(found.pool_id), &found.image).await?;
        if let Some(note) = Note::read(pool, &found.image_id).await? {
            note.remove().await?;
        }
    }
    let mut cleared = Vec::new();
    for lu in session.store().recorded_lus().await?.iter().filter_map(|id| map.lu(id)) {
        if session.record(&lu.id).await?.is_none_or(|record| record.reservations.registrations.is_empty()) {
            continue;
        }
        session.records().transition(&lu.id, LuRecord::clear_reservations).await.map_err(
            |error| match error {
                TransitionError::Refused(refused) => Failure::new(Errno::EIO, refused.to_string()),
                TransitionError::Store(error) => error.into(),
            },
        )?;
        cleared.push(lu.name().to_string());
    }
    Ok((!cleared.is_empty())
        .then(|| format!("cleared this site's old reservations of {}", first_few(cleared.into_iter()))))
}

/// How the catalog of one disk or group differs from the images.
#[derive(Debug, Default)]
struct Changes {
    /// Scheduled sets whose snapshots the other site has removed, or has never received.
    gone: Vec<SnapshotSet>,
    /// The sets to adopt, oldest first.
    new: Vec<SnapshotSet>,
    /// The snapshot names of the sets that are not adopted, because the other site has kept them longer than their schedule does.
    left: Vec<String>,
}

fn compare(map: &LusMap, schedules: &[&Schedule], known: &[SnapshotSet], snapshots: &Snapshots) -> Changes {
    let is_gone = |set: &&SnapshotSet| {
        let name = set.image_snapshot();
        set.schedule.is_some()
            && set.members.iter().all(|lu| snapshots.get(lu).is_some_and(|names| !names.contains(&name)))
    };
    let mut changes = Changes { gone: known.iter().filter(is_gone).cloned().collect(), ..Changes::default() };
    for schedule in schedules {
        let mut found = BTreeMap::new();
        for (lu, names) in snapshots {
            for set in names.iter().filter_map(|name| schedule.recognize(map, name)) {
                found.entry((set.created, set.id)).or_insert(set).members.push(*lu);
            }
        }
        let beyond_count = found.len().saturating_sub(schedule.keep as usize);
        for (index, mut set) in found.into_values().enumerate() {
            set.members.sort();
            if known.iter().any(|other| other.id == set.id) {
                continue;
            }
            if index < beyond_count { changes.left.push(set.image_snapshot()) } else { changes.new.push(set) }
        }
    }
    changes.new.sort_by_key(|set| set.created);
    let last = known.iter().map(|set| set.sequence).max().unwrap_or(0);
    changes.new.iter_mut().zip(last + 1..).for_each(|(set, sequence)| set.sequence = sequence);
    changes
}

#[cfg(test)]
mod tests {
    use lus_map::Timestamp;

    use super::*;
    use crate::testing::{empty, lu_id};

    #[test]
    fn schedule_adopts_as_many_snapshots_as_it_keeps_and_forgets_the_missing_ones() {
        let (map, scope) = (empty(), SnapshotScope::Lu(lu_id(1)));
        let schedule =
            Schedule { min_writer: 7, scope, every: "1h".parse().unwrap(), keep: 2, created: Timestamp(0) };
        let name = |hour: u64| format!("auto-1h-19700101T{hour:02}0000Z.{hour:012x}");
        let set = |hour| SnapshotSet {
            members: vec![lu_id(1)],
            sequence: hour,
            ..schedule.recognize(&map, &name(hour)).unwrap()
        };
        let snapshots =
            Snapshots::from([(lu_id(1), vec![name(2), "monday".to_owned(), name(3), name(7), name(8)])]);
        let changes = compare(&map, &[&schedule], &[set(1), set(2)], &snapshots);
        assert_eq!(changes.gone, [set(1)]);
        assert_eq!(
            changes.new,
            [SnapshotSet { sequence: 3, ..set(7) }, SnapshotSet { sequence: 4, ..set(8) }]
        );
        assert_eq!(changes.left, [name(3)]);
        assert!(
            compare(&map, &[&schedule], &[set(1)], &Snapshots::new()).gone.is_empty(),
            "the image is missing"
        );
    }
}
