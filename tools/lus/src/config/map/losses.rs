//! Tells the administrator how a restored configuration differs from the lost one.

use std::collections::BTreeSet;
use std::time::Duration;

use lus_map::change::restore::map_command;
use lus_map::snapshot_set::SNAPSHOTS_OBJECT;
use lus_map::{LunMapping, LusMap};
use lus_map_store::Read;
use tokio::time::{sleep, timeout};

use crate::cli::output::{count, print_stderr};
use crate::cluster::session::Session;

/// How long the command waits for the daemons' check of the LUNs. A daemon that lacks the old map registers only after 15 s,
/// so one that registers within this time has made the check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// A placement group that is still down must not block the restore for the sake of a note.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(20);
const CHECK_POLL: Duration = Duration::from_millis(250);

/// The effects of a restore on another cluster.
pub(super) const ON_ANOTHER_CLUSTER: [&str; 2] = [
    "a backup has no reservations, so a fenced host can write to a shared disk again; keep such a host away until its \
     cluster has registered and fenced it again",
    "a backup has no snapshot catalog, so the other cluster's group snapshots are ordinary snapshots of the single disks \
     here, and its holds are not listed. The restrictions that it has remembered since the backup are lost too",
];
const UNCHECKED: &str = "no daemon has checked the restored LUNs yet. If none has kept running, a host can write to another \
                         disk: before a daemon starts, log out each host whose LUNs have changed since the backup. A daemon \
                         that has kept running unmaps those LUNs; once it serves again, list them with: lus events --kind config";

/// Describes a LUN of `restored` that stays unmapped, with the command that maps it.
pub(super) fn unmapped_lun(restored: &LusMap, lun: &LunMapping) -> String {
    let (name, number, again) = (restored.lu_name(&lun.lu), lun.lun, map_command(restored, lun));
    format!(
        "{name} is not mapped, because hosts that are logged in know another disk as LUN {number}; when they have logged out: {again}"
    )
}

/// Describes the state that the pool has lost with the map, and that `backup` lacks. Call this before the daemons get the
/// restored map, because they then create new records.
pub(super) async fn lost_state(session: &Session, backup: &LusMap) -> Vec<String> {
    timeout(SURVEY_TIMEOUT, find_lost_state(session, backup)).await.unwrap_or_else(|_| {
        vec!["a part of the pool does not answer, so reservations and snapshot holds may be lost; see doc/backup.md".to_owned()]
    })
}

async fn find_lost_state(session: &Session, backup: &LusMap) -> Vec<String> {
    let mut missing = 0;
    for lu in backup.lus().filter(|lu| backup.placement(&lu.id).is_some()) {
        missing += usize::from(matches!(session.record(&lu.id).await, Ok(None)));
    }
    let mut notes = Vec::new();
    if missing > 0 {
        notes.push(format!(
            "the pool has lost the records of {}, and a backup has no reservations. They return only if the disk's owner has \
             kept running; otherwise a fenced host can write again. Check each shared disk with lus lu info",
            count(missing, "disk")
        ));
        if session.remembered().await.is_ok_and(|all| all.iter().next().is_none()) {
            notes.push(
                "the restrictions that were remembered since the backup are lost, if there were any"
                    .to_owned(),
            );
        }
    }
    let catalog =
        session.store().objects().read(SNAPSHOTS_OBJECT, Read { xattrs: true, ..Read::default() }).await;
    let may_have_had_one =
        missing > 0 || backup.disk_groups().next().is_some() || backup.schedules().next().is_some();
    if may_have_had_one && catalog.is_err_and(|error| error.is_not_found()) {
        notes.push(
            "the pool has no snapshot catalog, and a backup has none either. Earlier group snapshots and scheduled snapshots \
             are now ordinary snapshots of the single disks, which no schedule removes, and their holds are no longer listed"
                .to_owned(),
        );
    }
    notes
}

/// Describes the LUNs that the daemons have unmapped from `restored`, a map that has replaced a lost one. Waits for their check
/// if `has_daemons`.
pub(super) async fn await_checked_luns(
    session: &Session,
    restored: &LusMap,
    has_daemons: bool,
) -> Vec<String> {
    if restored.all_luns().next().is_none() {
        return Vec::new();
    }
    if !has_daemons {
        return vec![UNCHECKED.to_owned()];
    }
    print_stderr(format_args!("waiting for the daemons to check the restored LUNs ..."));
    let checked = async {
        loop {
            match session.store().latest().await {
                Ok(map) if map.daemons().any(|daemon| daemon.up_from > restored.epoch()) => return map,
                _ => sleep(CHECK_POLL).await,
            }
        }
    };
    let Ok(latest) = timeout(CHECK_TIMEOUT, checked).await else { return vec![UNCHECKED.to_owned()] };
    // Daemons that had a deleted pool could not confirm the restore.
    let _ = session.confirm_everything().await;
    let kept: BTreeSet<_> = latest.all_luns().map(LunMapping::key).collect();
    let unmapped = restored.all_luns().filter(|lun| !kept.contains(&lun.key()));
    let mut notes = Vec::from_iter(unmapped.map(|lun| unmapped_lun(restored, lun)));
    notes.sort();
    notes.dedup();
    notes
}
