//! Refuses a request that gives or ends access beyond what it names. API clients do not show the message of a request
//! that succeeds, so a warning would reach nobody.

use lus_map::access::{Access, Ended, Remembered, Restriction, widenings};
use lus_map::{Change, GroupName, Iqn, LuName, LusMap, change, command};
use lusd_ceph::Errno;

use super::info;
use super::mappings::is_placeholder;
use super::request::Fields;
use crate::cli::error::{Failure, Result};
use crate::cli::output::first_few;
use crate::cluster::commit::OnEnd;
use crate::cluster::protection;
use crate::cluster::session::Session;

/// The request field that confirms the side effects.
pub(super) const REALLY: &str = "yes_i_really_mean_it";

const HEADING: &str = "the request needs the field yes_i_really_mean_it=true, because it widens access";

pub(super) fn is_confirmed(fields: &Fields) -> bool {
    fields.flag(REALLY) == Ok(Some(true))
}

/// The guard for the map changes of a request.
pub(super) fn guard(fields: &Fields) -> OnEnd {
    OnEnd::Request(if is_confirmed(fields) { |_| Ok(()) } else { check })
}

fn check(ended: &[Ended]) -> Result<()> {
    // Only `action=disable_acl` opens a target.
    refuse(protection::list_ended(HEADING, ended.iter().filter(|it| it.restriction != Restriction::HostList)))
}

/// Checks that a new host gets no disk. In ceph-iscsi it has none, so its clients expect none. Cinder cannot
/// confirm, and its nodes use only the LUNs that it names.
///
/// # Errors
/// EPERM if the target admits only its listed hosts, and has a disk for all of them.
pub(super) async fn check_new_host(
    session: &Session,
    target: &Iqn,
    host: &Iqn,
    fields: &Fields,
) -> Result<()> {
    let map = session.map_if_any().await?.filter(|map| !map.admits(target, host));
    let Some(map) = map.filter(|_| !is_confirmed(fields) && !fields.is_from_cinder) else { return Ok(()) };
    let shared =
        Vec::from_iter(map.luns(target).filter(|it| it.host.is_none()).map(|it| map.lu_name(&it.lu)));
    refuse(shared.first().map(|first| {
        format!(
            "{HEADING}: the host would get the disks that are mapped for all hosts of this target: {}\n\
             to add it with those disks: {}\nto give a disk only to a host group: {}",
            first_few(shared.iter().map(ToString::to_string)),
            command!("lus host add {} {}", target, host),
            command!("lus lun map {} {} --group GROUP --replace", target, first)
        )
    }))
}

/// Checks that no listed host or group has `disk`, which is about to leave `target`. An open target has no other request
/// that takes a disk from its hosts. Cinder sends the request at each detach, also while another node has the volume.
///
/// # Errors
/// EBUSY if a host or group would keep the disk, or if a listed host would lose it with a mapping for all hosts.
pub(super) async fn check_disk_is_unused(
    session: &Session,
    target: &Iqn,
    disk: &LuName,
    fields: &Fields,
) -> Result<()> {
    let Some(map) = session.map_if_any().await? else { return Ok(()) };
    let (Some(found), Some(lu)) = (map.target(target), map.lu_named(disk)) else { return Ok(()) };
    let mappings = || map.luns(target).filter(|mapping| mapping.lu == lu.id);
    let groups = map.groups(target).filter(|group| group.luns.iter().any(|it| it.lu == lu.id));
    let hosts = mappings().filter(|it| it.group.is_none()).filter_map(|it| it.host.as_ref());
    let hosts = hosts.filter(|host| !is_placeholder(host)).map(|host| format!("host '{host}'"));
    let users = Vec::from_iter(groups.map(|group| format!("host group '{}'", group.name)).chain(hosts));
    let has_hosts = !found.open && map.hosts(target).any(|host| !is_placeholder(&host.initiator));
    let why = if !users.is_empty() && !fields.is_from_cinder {
        format!("{}; take it from them first", first_few(users.into_iter()))
    } else if has_hosts && mappings().any(|it| it.host.is_none()) && !is_confirmed(fields) {
        let unmap = command!("lus lun unmap {} {}", target, disk);
        format!("all its hosts, which would lose the disk; send {REALLY}=true, or run: {unmap}")
    } else {
        return Ok(());
    };
    Err(Failure::new(Errno::EBUSY, format!("logical unit '{disk}' is mapped in target '{target}' for {why}")))
}

/// Checks that the portal restriction of a group, which clients do not show, ends no session of the joining `hosts`.
///
/// # Errors
/// EBUSY if the restriction would be new for a host that is logged in.
pub(super) async fn check_joining_hosts(
    session: &Session,
    (target, name): (&Iqn, &GroupName),
    hosts: &[Iqn],
    fields: &Fields,
) -> Result<()> {
    let Some(map) = session.map_if_any().await?.filter(|_| !is_confirmed(fields)) else { return Ok(()) };
    let Some(group) = map.group(target, name).filter(|it| !it.portals.is_empty()) else { return Ok(()) };
    for host in hosts.iter().filter_map(|host| map.host(target, host)) {
        let takes_rule = host.portals.is_empty() || host.portals_of_group;
        let initiator = &host.initiator;
        if takes_rule
            && map.portals_of(host) != group.portals
            && info::is_logged_in(session, target, initiator).await?
        {
            let why = format!(
                "host '{initiator}' is logged in, and may lose paths by the {} of host group '{name}': log it out first, or \
                 send {REALLY}=true",
                Restriction::Portals(group.portals.clone())
            );
            return Err(Failure::new(Errno::EBUSY, why));
        }
    }
    Ok(())
}

/// Checks the removal of a host together with that of its keys, which the [`guard`] does not see.
///
/// # Errors
/// EPERM if an open target would leave the host a disk, or admit it with fewer restrictions or with the target's secret.
pub(super) async fn check_host_removal(
    session: &Session,
    target: &Iqn,
    host: &Iqn,
    fields: &Fields,
) -> Result<()> {
    let is_open = |map: &LusMap| map.target(target).is_some_and(|it| it.open);
    let map = session.map_if_any().await?.filter(|map| is_open(map) && !is_confirmed(fields));
    let Some(before) = map else { return Ok(()) };
    if !fields.is_from_cinder
        && before.host(target, host).is_some()
        && before.luns(target).any(|it| it.host.is_none())
    {
        let why = format!(
            "target '{target}' is open, so host '{host}' would keep the disks that are mapped for all hosts; to accept \
             that, send the field {REALLY}=true"
        );
        return Err(Failure::new(Errno::EPERM, why));
    }
    let removal = change::host::remove(&before, &session.store().origin(), target, host, true)?;
    let Change::Make { increment, .. } = removal else { return Ok(()) };
    let after = before.apply(&increment).map_err(|error| Failure::new(Errno::EIO, error.to_string()))?;
    let stored = session.secrets_if_permitted().await?;
    let left = stored.as_ref().map(|it| it.remove_host(target, host)).transpose()?.flatten();
    let left = left.as_ref().or(stored.as_ref());
    let (before, after) = (Access::new(&before, stored.as_ref()), Access::new(&after, left));
    refuse(protection::list(HEADING, widenings(&before, &after, &Remembered::default())))
}

fn refuse(list: Option<String>) -> Result<()> {
    list.map_or(Ok(()), |text| Err(Failure::new(Errno::EPERM, text)))
}
