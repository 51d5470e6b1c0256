//! Removes a schedule's expired snapshots, unless they are held, being read, or needed by rbd-mirror.

use std::time::Duration;

use lus_map::operation::Operation;
use lus_map::request::{BEING_MIRRORED, BEING_READ};
use lus_map::snapshot_set::SnapshotSet;
use lus_map::{LusMap, Schedule, Timestamp};
use lus_map_store::{MapStore, SnapshotError};

use super::{check_members, map_with};

/// A reader may delay a removal by the schedule's interval, within these limits, before health reports it.
const READER_GRACE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));
/// A hold may delay a removal by this long before health reports it. A daily backup holds its base for a day.
const HOLD_GRACE: Duration = Duration::from_secs(48 * 3600);

/// Removes the expired ones among `sets`. Returns true if a removal waits for a reader, and should be retried.
pub(super) async fn expire(
    store: &MapStore,
    schedule: &Schedule,
    sets: &[SnapshotSet],
    now: Timestamp,
) -> Result<bool, String> {
    let successors =
        Vec::from_iter(sets.iter().filter(|set| set.is_of(schedule)).skip(schedule.keep as usize));
    // One snapshot that cannot be removed must not keep the others.
    let mut result = Ok(false);
    for (set, successor) in schedule.expired(sets).into_iter().zip(successors) {
        let Some(map) = map_with(store, schedule).await? else { break };
        if let Err(why) = check_served(store, &map, set) {
            result = result.and(Err(why));
            continue;
        }
        let overdue = now.distance(successor.created);
        match store.expire_snapshot(&map, set).await {
            Ok(()) | Err(SnapshotError::InUse(_)) => {}
            Err(SnapshotError::Held(_)) if overdue < HOLD_GRACE => {}
            Err(SnapshotError::BeingRead { lu, why }) => {
                let grace = schedule.every.duration().clamp(READER_GRACE.0, READER_GRACE.1);
                // Older leaders know a wait for rbd-mirror only as one for a reader, so the owner's reply has that prefix.
                let mirror_wait = why.strip_prefix(BEING_READ).filter(|_| why.starts_with(BEING_MIRRORED));
                let text = format!("{lu}: {}", mirror_wait.unwrap_or(&why));
                result = result.and(if overdue < grace { Ok(true) } else { Err(text) });
                // Ceph does not show which snapshot another client reads, so the newer ones wait too.
                if mirror_wait.is_none() {
                    break;
                }
            }
            Err(error) => result = result.and(Err(error.to_string())),
        }
    }
    result
}

/// Checks that the owners of the members can remove a snapshot now.
fn check_served(store: &MapStore, map: &LusMap, set: &SnapshotSet) -> Result<(), String> {
    check_members(store, map, &set.members, Operation::RemoveSnapshot)?;
    let Some(lu) = set.members.iter().filter_map(|id| map.lu(id)).find(|lu| lu.released) else {
        return Ok(());
    };
    let state = if lu.trashed.is_some() { "in the trash" } else { "released" };
    Err(format!("snapshot '{}' includes {}, which is {state}", set.name, lu.name()))
}
