//! `lus host register-by-name`, and its checks for `lus apply` and `lus map restore`.

use std::collections::BTreeSet;

use lus_map::record::ANY_ISID;
use lus_map::{Change, Iqn, LusMap, Origin, change, command};
use lusd_ceph::Errno;

use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, first_few};
use crate::cluster::session::Session;

pub(super) const EXAMPLES: &str = "\
Examples:
    lus host register-by-name iqn.2026-11.com.example:store iqn.2026-11.com.example:vm1 on

A persistent registration normally belongs to the session identifier (ISID) that made it. QEMU's iSCSI driver takes a new ISID \
at each login, so its guest loses its key at a failover or a live migration. With this setting, the key belongs to all \
sessions of the host's name at that portal. Two machines with one name then cannot fence each other.

The setting cannot change while the host has registrations on its disks.";

/// Changes the setting of `host`.
///
/// # Errors
/// As [`check`], or the map refuses the change.
pub(super) async fn set(session: &Session, target: &Iqn, host: &Iqn, is_on: bool) -> Result<Reply> {
    let set =
        |map: &LusMap, origin: &Origin| change::host::register_by_name(map, origin, target, host, is_on);
    let map = session.load_or_create_map().await?;
    let is_change = matches!(set(&map, &session.store().origin())?, Change::Make { .. });
    // A setting that is already on has no effect on a disk with older keys, so a repeated command names those too.
    if is_change || is_on {
        check(session, &map, target, host, is_on).await?;
    }
    Ok(session.change(set).await?.into_reply())
}

/// Checks that `host` has no registration of the other kind on its disks. The setting would not apply to such a disk.
///
/// # Errors
/// EBUSY, with the disks. Also fails if a disk's record cannot be read.
pub(crate) async fn check(
    session: &Session,
    map: &LusMap,
    target: &Iqn,
    host: &Iqn,
    is_on: bool,
) -> Result<()> {
    let seen = map.luns(target).filter(|it| it.host.as_ref().is_none_or(|own| own == host));
    let mut names = Vec::new();
    for lu in BTreeSet::from_iter(seen.map(|it| it.lu)) {
        let all = session.record(&lu).await?.map(|it| it.reservations.registrations).unwrap_or_default();
        if all.iter().any(|it| it.initiator == host.as_str() && (it.isid == ANY_ISID) != is_on) {
            names.push(map.lu_name(&lu).to_string());
        }
    }
    let Some(first) = names.first() else { return Ok(()) };
    let clear = command!("lus lu unreserve {}", first);
    let why = format!(
        "host '{host}' has registrations on {}; first let it unregister, or stop its cluster and clear each disk: {clear}",
        first_few(names.into_iter())
    );
    Err(Failure::new(Errno::EBUSY, why))
}

/// Names the hosts whose setting a restore changes. Their present registrations stay as they are.
pub(crate) fn changed_by_restore(current: Option<&LusMap>, restored: &LusMap) -> Option<String> {
    let changed = current?.all_hosts().filter(|old| {
        restored
            .host(&old.target, &old.initiator)
            .is_some_and(|new| new.register_by_name != old.register_by_name)
    });
    let undo = Vec::from_iter(changed.map(|old| {
        let state = if old.register_by_name { "on" } else { "off" };
        command!("lus host register-by-name {} {} {}", old.target, old.initiator, state)
    }));
    (!undo.is_empty()).then(|| {
        format!(
            "the restore turns registration by name on or off for some hosts; to undo that: {}",
            first_few(undo.into_iter())
        )
    })
}
