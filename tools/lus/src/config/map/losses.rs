//! Tells the administrator how a restored configuration differs from the lost one.

use std::collections::BTreeSet;
use std::time::Duration;

use lus_map::change::restore::map_command;
use lus_map::snapshot_set::SNAPSHOTS_OBJECT;
use lus_map::upgrade::{NOTES_SINCE, is_older};
use lus_map::{LunMapping, LusMap};
use lus_map_store::Read;
use tokio::time::{sleep, timeout};

use crate::cli::output::print_stderr;
use crate::cluster::session::Session;

/// How long the command waits for the daemons to restart, so that it can name the LUNs that they unmap.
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
/// The warning for a restore that has changed mappings without a note.
pub(super) const UNNOTED: &str = "some images could not record that their mappings have changed; take a new backup, because \
                                  an older one could lead hosts to other disks";
const OLD_BACKUP: &str = "the backup is from a version that has kept no reservations and no mappings with the images. \
                          Unless a daemon has kept running, log out each host whose LUNs that version has changed since \
                          the backup, and keep fenced hosts away";

/// Describes a LUN of `restored` that stays unmapped, with the command that maps it.
pub(super) fn unmapped_lun(restored: &LusMap, lun: &LunMapping) -> String {
    let (name, number, again) = (restored.lu_name(&lun.lu), lun.lun, map_command(restored, lun));
    format!(
        "{name} is not mapped, because hosts that are logged in know another disk as LUN {number}; when they have logged out: {again}"
    )
}

/// Describes the state that the pool has lost with the map, and that `backup` lacks. Call this before the restore writes
/// anything.
pub(super) async fn lost_state(session: &Session, backup: &LusMap) -> Vec<String> {
    timeout(SURVEY_TIMEOUT, find_lost_state(session, backup)).await.unwrap_or_else(|_| {
        vec![
            "a part of the pool does not answer, so snapshot holds may be lost; see doc/backup.md".to_owned(),
        ]
    })
}

async fn find_lost_state(session: &Session, backup: &LusMap) -> Vec<String> {
    // The LU records do not show whether the pool has lost more than the map, because running owners store them again.
    let has_served = backup.lus().any(|lu| backup.placement(&lu.id).is_some());
    let mut notes = Vec::new();
    if backup.daemons().any(|daemon| daemon.state.is_up() && is_older(&daemon.version, NOTES_SINCE)) {
        notes.push(OLD_BACKUP.to_owned());
    }
    if has_served && session.remembered().await.is_ok_and(|all| all.iter().next().is_none()) {
        notes.push(
            "the restrictions that were remembered since the backup are lost, if there were any".to_owned(),
        );
    }
    let catalog =
        session.store().objects().read(SNAPSHOTS_OBJECT, Read { xattrs: true, ..Read::default() }).await;
    let may_have_had_one =
        has_served || backup.disk_groups().next().is_some() || backup.schedules().next().is_some();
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
    if restored.all_luns().next().is_none() || !has_daemons {
        return Vec::new();
    }
    print_stderr(format_args!("waiting for the daemons to restart ..."));
    let checked = async {
        loop {
            match session.store().latest().await {
                Ok(map) if map.daemons().any(|daemon| daemon.up_from > restored.epoch()) => return map,
                _ => sleep(CHECK_POLL).await,
            }
        }
    };
    let Ok(latest) = timeout(CHECK_TIMEOUT, checked).await else { return Vec::new() };
    // Daemons that had a deleted pool could not confirm the restore.
    let _ = session.confirm_everything().await;
    let kept: BTreeSet<_> = latest.all_luns().map(LunMapping::key).collect();
    let unmapped = restored.all_luns().filter(|lun| !kept.contains(&lun.key()));
    let mut notes = Vec::from_iter(unmapped.map(|lun| unmapped_lun(restored, lun)));
    notes.sort();
    notes.dedup();
    notes
}
