//! Refuses a request that ends a restriction of access as a side effect. API clients do not show the message of a
//! request that succeeds, so only health can carry a warning.

use lus_map::access::{Access, Ended, Remembered, Restriction, widenings};
use lus_map::{Change, GroupName, Iqn, LusMap, change};
use lusd_ceph::Errno;

use super::request::Fields;
use crate::cli::error::{Failure, Result};
use crate::cluster::commit::{ApiGuard, OnEnd};
use crate::cluster::session::Session;
use crate::cluster::{dropped, protection};

/// The request field that confirms the side effects.
const REALLY: &str = "yes_i_really_mean_it";

const HEADING: &str = "the request needs the field yes_i_really_mean_it=true, because it widens access";

fn is_confirmed(fields: &Fields) -> bool {
    fields.flag(REALLY) == Ok(Some(true))
}

/// The guard for the map changes of a request. Cinder removes and adds nodes and disks all the time, and edits none.
pub(super) fn guard(fields: &Fields, is_cinder: bool) -> OnEnd {
    OnEnd::Reinstate(match is_confirmed(fields) {
        true => ApiGuard { check: |_| Ok(()), may_be_edit: false },
        false => ApiGuard { check, may_be_edit: !is_cinder },
    })
}

fn check(ended: &[Ended]) -> Result<()> {
    // Only `action=disable_acl` opens a target.
    let list =
        protection::list_ended(HEADING, ended.iter().filter(|it| it.restriction != Restriction::HostList));
    let advice = "\nlus restriction ls lists the restrictions of removed hosts and disks, and lus restriction rm drops them";
    refuse(
        list.map(
            |list| if ended.iter().any(|it| it.is_return && !it.is_foreign) { list + advice } else { list },
        ),
    )
}

/// Checks the removal of a host together with that of its keys, which the [`guard`] does not see.
///
/// # Errors
/// EPERM if an open target would admit the host with fewer restrictions, or with the target's secret.
pub(super) async fn check_host_removal(
    session: &Session,
    target: &Iqn,
    host: &Iqn,
    fields: &Fields,
) -> Result<()> {
    let is_open = |map: &LusMap| map.target(target).is_some_and(|it| it.open);
    let map = session.map_if_any().await?.filter(|map| is_open(map) && !is_confirmed(fields));
    let Some(before) = map else { return Ok(()) };
    let removal = change::host::remove(&before, &session.store().origin(), target, host, true)?;
    let Change::Make { increment, .. } = removal else { return Ok(()) };
    let after = before.apply(&increment).map_err(|error| Failure::new(Errno::EIO, error.to_string()))?;
    let stored = session.secrets_if_permitted().await?;
    let left = stored.as_ref().map(|it| it.remove_host(target, host)).transpose()?.flatten();
    let left = left.as_ref().or(stored.as_ref());
    let (before, after) = (Access::new(&before, stored.as_ref()), Access::new(&after, left));
    refuse(protection::list(HEADING, widenings(&before, &after, &Remembered::default())))
}

/// Has health report the removal of a restricted host group, which may be one half of its rename. Returns the warning.
///
/// # Errors
/// The warning cannot be stored, and no member keeps the restrictions.
pub(super) async fn report_group_removal(
    session: &Session,
    (target, name): (&Iqn, &GroupName),
    fields: &Fields,
) -> Result<Option<String>> {
    let Some(map) = session.map_if_any().await?.filter(|_| !is_confirmed(fields)) else { return Ok(None) };
    let Some(notice) = dropped::of_group(&map, (target, name)) else { return Ok(None) };
    let notices = std::slice::from_ref(&notice);
    match map.members(target, name).next() {
        Some(_) => drop(dropped::store_or_log(session, notices).await),
        None => dropped::require_stored(session, notices).await?,
    }
    Ok(Some(notice.text))
}

fn refuse(list: Option<String>) -> Result<()> {
    list.map_or(Ok(()), |text| Err(Failure::new(Errno::EPERM, text)))
}
