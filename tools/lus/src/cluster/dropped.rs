//! Has health warn of the protections that a request of the REST API may drop. API clients edit by removing and adding,
//! and do not show the message of a request that succeeds.

use lus_map::access::{Ended, Restriction};
use lus_map::{GroupName, Iqn, LusMap, SnapshotScope, command};
use lus_map_store::Notice;

use super::session::Session;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{count, print_stderr};

fn notice(target: Option<&Iqn>, subject: String, problem: &str, is_once: bool) -> Notice {
    let option = target.map(|target| command!(" --target {}", target)).unwrap_or_default();
    let ended = if target.is_some() { "this warning" } else { "this warning, and with it all the others" };
    let text = format!("{problem}; to end {ended}: lus restriction ack{option}");
    Notice { target: target.cloned(), subject, text, is_once }
}

/// The notice of a restriction that another host or target lacks. `map` has the entry that lacks it.
pub(crate) fn of_guess(end: &Ended, map: &LusMap) -> Notice {
    let Ended { entry, successor, restriction, .. } = end;
    let lacked = format!("the {restriction} of {entry}");
    let remedy = end.command_to_set(map).map(|it| format!("; if it was renamed: {it}")).unwrap_or_default();
    let problem =
        format!("{successor} lacks {lacked}, which it may have replaced through the REST API{remedy}");
    let host = successor.host().filter(|host| entry.host() != Some(host));
    // An acknowledgement covers one replacement, and not a later host of the same name.
    let created =
        successor.target().zip(host).and_then(|(target, host)| Some(map.host(target, host)?.created.0));
    let subject =
        lacked + &host.map(|host| format!(" for {host} {}", created.unwrap_or(0))).unwrap_or_default();
    notice(successor.target(), subject, &problem, true)
}

/// The notice for the removal of a host group, if a new group of its members would lack any of its restrictions.
/// Members pass a read-only mode on to their next group, but not a portal restriction.
pub(crate) fn of_group(map: &LusMap, (target, name): (&Iqn, &GroupName)) -> Option<Notice> {
    let group = map.group(target, name)?;
    let is_empty = map.members(target, name).next().is_none();
    let read_only = group.luns.iter().filter(|it| it.read_only && is_empty).filter_map(|it| map.lu(&it.lu));
    let read_only = read_only.map(|lu| format!("the read-only mapping of {}", lu.name()));
    let portals =
        (!group.portals.is_empty()).then(|| format!("the {}", Restriction::Portals(group.portals.clone())));
    let lost = Vec::from_iter(read_only.chain(portals)).join(", ");
    let problem = format!(
        "the REST API has removed host group '{name}' of target '{target}' with {lost}; if it was renamed, restrict the new \
         group with lus lun map --group NEW --replace --read-only, or lus host group portals"
    );
    (!lost.is_empty()).then(|| notice(Some(target), format!("group {name}"), &problem, false))
}

/// The notices for what the change from `before` to `after` removes, and nothing remembers: the read-only LUNs of groups
/// without members, and the snapshot schedules of disks.
pub(crate) fn of_removals(before: &LusMap, after: &LusMap) -> Vec<Notice> {
    let mut found = Vec::new();
    for old in before.all_groups() {
        let (target, name) = (&old.target, &old.name);
        let Some(new) = after.group(target, name) else { continue };
        let gone = old.luns.iter().filter(|it| it.read_only && new.luns.iter().all(|new| new.lu != it.lu));
        for disk in
            gone.filter(|_| after.members(target, name).next().is_none()).map(|it| before.lu_name(&it.lu))
        {
            let problem = format!(
                "the REST API has removed the read-only mapping of {disk} from host group '{name}' of target '{target}'; if \
                 the group gets the disk again: {}",
                command!("lus lun map {} {} --group {} --replace --read-only", target, disk, name)
            );
            found.push(notice(Some(target), format!("group {name} {disk}"), &problem, false));
        }
    }
    for schedule in before.schedules() {
        if let SnapshotScope::Lu(lu) = &schedule.scope
            && after.lu(lu).is_none()
        {
            let (disk, every) = (before.lu_name(lu), schedule.every);
            let problem = format!(
                "the REST API has removed {disk} with its {every} snapshot schedule, and kept the image; if the disk was \
                 added again: {}",
                command!("lus lu schedule add {} --every {} --keep {}", disk, every, schedule.keep)
            );
            found.push(notice(None, format!("schedule {disk} {every}"), &problem, false));
        }
    }
    found
}

/// Stores `notices` for a request that must not go on without them.
///
/// # Errors
/// The notices cannot be stored, so nobody would learn of the request's effect.
pub(crate) async fn require_stored(session: &Session, notices: &[Notice]) -> Result<()> {
    session.store().add_notices(notices).await.map(drop).map_err(|error| {
        let failure = Failure::from(error);
        let why = format!(
            "cannot store a warning of dropped restrictions, so make this change with lus: {}",
            failure.message
        );
        Failure::new(failure.errno, why)
    })
}

/// Stores `notices`, or logs them if that fails. Returns a note for the reply.
pub(crate) async fn store_or_log(session: &Session, notices: &[Notice]) -> Option<String> {
    match session.store().add_notices(notices).await {
        Ok(0) => None,
        Ok(added) => {
            Some(format!("{} of dropped restrictions added; see lus health detail", count(added, "warning")))
        }
        Err(error) => {
            notices.iter().for_each(|notice| print_stderr(&notice.text));
            Some(format!(
                "this may drop restrictions, and health cannot warn of them ({error}); see the API's log"
            ))
        }
    }
}
