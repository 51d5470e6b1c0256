//! Refuses a request that ends a restriction of access as a side effect. API clients do not show the message of a
//! request that succeeds, so a warning would reach nobody.

use lus_map::{Change, Iqn, LusMap, change};
use lusd_ceph::Errno;

use super::request::Fields;
use crate::access::effective::Access;
use crate::access::widening::{self, Widening, widenings};
use crate::cli::error::{Failure, Result};
use crate::cluster::protection;
use crate::cluster::session::{ChangeGuard, Session};

/// The request field that confirms the side effects.
const REALLY: &str = "yes_i_really_mean_it";

/// The guard for the map changes of a request, unless the request is confirmed.
pub(super) fn guard(fields: &Fields) -> Option<ChangeGuard> {
    let check: ChangeGuard = |before, after| refuse(protection::ended(before, after, None));
    (fields.flag(REALLY) != Ok(Some(true))).then_some(check)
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
    let map = session.map_if_any().await?.filter(|map| is_open(map) && guard(fields).is_some());
    let Some(before) = map else { return Ok(()) };
    let removal = change::host::remove(&before, &session.store().origin(), target, host, true)?;
    let Change::Make { increment, .. } = removal else { return Ok(()) };
    let after = before.apply(&increment).map_err(|error| Failure::new(Errno::EIO, error.to_string()))?;
    let stored = session.secrets_if_permitted().await?;
    let left = stored.as_ref().map(|it| it.remove_host(target, host)).transpose()?.flatten();
    let left = left.as_ref().or(stored.as_ref());
    refuse(widenings(&Access::new(&before, stored.as_ref()), &Access::new(&after, left)))
}

fn refuse(mut found: Vec<Widening>) -> Result<()> {
    // Only `action=disable_acl` opens a target.
    found.retain(|it| !matches!(it, Widening::Opened(_)));
    let heading = format!("the request needs the field {REALLY}=true, because it widens access");
    widening::list(&heading, &found).map_or(Ok(()), |text| Err(Failure::new(Errno::EPERM, text)))
}
