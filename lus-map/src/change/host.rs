//! Hosts, the initiators that a target allows to log in: `lus host add|limit|rm`.

use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::limits::{Limits, LimitsUpdate};
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::nvme::check_protocol;
use crate::model::{BASE_WRITER, Host};
use crate::value::id::Iqn;

/// Maximum number of hosts across all targets.
pub const HOSTS_MAX: usize = 65_536;

/// Lets `initiator` log in to `target`.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::Subsystem`], [`Refusal::TooMany`].
pub fn add(map: &LusMap, origin: &Origin, target: &Iqn, initiator: &Iqn) -> Result<Change, Refusal> {
    if map.target(target).is_none() {
        return Err(Refusal::NoSuchTarget(target.clone()));
    }
    check_protocol(target, initiator)?;
    if map.host(target, initiator).is_some() {
        return Ok(Change::Already {
            message: format!("host '{initiator}' already exists in target '{target}'"),
        });
    }
    if map.hosts.len() >= HOSTS_MAX {
        return Err(Refusal::TooMany { what: "hosts", limit: HOSTS_MAX });
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&Host {
        min_writer: BASE_WRITER,
        target: target.clone(),
        initiator: initiator.clone(),
        created: origin.when,
        limits: Limits::default(),
        group: None,
        portals: Vec::new(),
        portals_of_group: false,
        allow: Vec::new(),
    });
    draft.finish(
        format!("host add {target} {initiator}"),
        format!("host '{initiator}' added to target '{target}'"),
    )
}

/// Sets the QoS limits of `initiator`. Each daemon enforces them separately.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`], [`Refusal::Invalid`].
pub fn limit(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    initiator: &Iqn,
    new: &LimitsUpdate,
) -> Result<Change, Refusal> {
    if map.target(target).is_none() {
        return Err(Refusal::NoSuchTarget(target.clone()));
    }
    let no_such = || Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() };
    let host = map.host(target, initiator).ok_or_else(no_such)?;
    let limits = new.apply_to(host.limits)?;
    let mut draft = Draft::new(map, origin);
    draft.put(&Host { limits, ..host.clone() });
    draft.finish(
        format!("host limit {target} {initiator}: {limits}"),
        format!("limits of host '{initiator}' in target '{target}': {limits}"),
    )
}

/// Removes `initiator` from `target` and from its group. `force` also removes the LUNs mapped individually to the host.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`]; without `force`, [`Refusal::HostInUse`].
pub fn remove(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    initiator: &Iqn,
    force: bool,
) -> Result<Change, Refusal> {
    if map.target(target).is_none() {
        return Err(Refusal::NoSuchTarget(target.clone()));
    }
    let Some(host) = map.host(target, initiator) else {
        return Err(Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() });
    };
    let mut draft = Draft::new(map, origin);
    draft.remove(Key::Host(host.key()));
    let mut luns = 0;
    for mapping in map.luns(target).filter(|mapping| mapping.host.as_ref() == Some(initiator)) {
        draft.remove(Key::Lun(mapping.key()));
        luns += usize::from(mapping.group.is_none());
    }
    if !force && luns > 0 {
        return Err(Refusal::HostInUse { target: target.clone(), initiator: initiator.clone(), luns });
    }
    draft.finish(
        format!("host rm {target} {initiator}"),
        format!("host '{initiator}' removed from target '{target}'"),
    )
}
