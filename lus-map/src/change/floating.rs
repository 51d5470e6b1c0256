//! Changes to floating portals: `lus portal add|move|rm`, and what daemons report about them. [`placement`] decides
//! which daemon holds each portal.

pub mod placement;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::num::NonZeroU16;

use self::placement::Plan;
use super::daemon::current_up;
use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::model::key::InstanceKey;
use crate::model::portal::{
    FLOATING_PORTALS, FLOATING_PORTALS_MAX, FloatingPortal, PORTAL_WRITER, PortalAddress, PortalKey,
};
use crate::model::{DaemonInstance, PlacementReason, REFUSED_MAX};
use crate::value::id::{DaemonId, Epoch};
use crate::value::network::Network;

/// The lowest portal group tag of a floating portal. Daemons take the lowest free tags, which stay below this.
const FIRST_TAG: u16 = 0x1001;

/// The arguments of `lus portal add`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddPortal {
    /// The address, with the prefix length of its subnet.
    pub address: PortalAddress,
    /// The TCP port.
    pub port: NonZeroU16,
    /// The daemon that should hold the portal whenever it can.
    pub prefer: Option<DaemonId>,
}

/// Adds a floating portal, which the leader then places. If the portal exists, only its preferred daemon is updated.
///
/// # Errors
/// [`Refusal::NoSuchDaemon`], [`Refusal::PortalDiffers`], [`Refusal::AddressOfDaemon`], [`Refusal::TooMany`];
/// [`Refusal::PortalNeedsUpgrade`] or [`Refusal::Upgrading`] while an older daemon may read the map.
pub fn add(map: &LusMap, origin: &Origin, request: &AddPortal) -> Result<Change, Refusal> {
    let AddPortal { address, port, ref prefer } = *request;
    if let Some(id) = prefer.as_ref().filter(|id| map.daemon(id).is_none()) {
        return Err(Refusal::NoSuchDaemon(id.clone()));
    }
    let mut draft = Draft::new(map, origin);
    let why = format!("portal add {address} --port {port}")
        + &prefer.as_ref().map(|id| format!(" --prefer {id}")).unwrap_or_default();
    if let Some(portal) = map.floating_portal(address.ip()) {
        if (portal.address, portal.port) != (address, port) {
            return Err(Refusal::PortalDiffers { address: portal.address, port: portal.port.get() });
        }
        if portal.prefer == *prefer {
            return Ok(Change::Already { message: format!("portal {} already exists", portal.socket()) });
        }
        // A manual move would keep the portal where it is, whereas the new preference should take effect.
        let reason = Some(portal.reason).filter(|reason| *reason != PlacementReason::Moved);
        let reason = reason.unwrap_or(PlacementReason::Created);
        draft.put(&FloatingPortal { prefer: prefer.clone(), reason, ..portal.clone() });
        let preferred = prefer.as_ref().map_or("no daemon".to_owned(), |id| format!("lus.{id}"));
        return draft.finish(why, format!("portal {} now prefers {preferred}", portal.socket()));
    }
    all_daemons_support_portals(map)?;
    if let Some(daemon) = map.daemons().find(|daemon| uses_address(daemon, address.ip())) {
        return Err(Refusal::AddressOfDaemon { address: address.ip(), daemon: daemon.id.clone() });
    }
    let is_free = |tag: &NonZeroU16| map.floating_portals().all(|portal| portal.portal_group_tag != *tag);
    let mut tags = (FIRST_TAG..).take(FLOATING_PORTALS_MAX).filter_map(NonZeroU16::new);
    let too_many = Refusal::TooMany { what: "floating portals", limit: FLOATING_PORTALS_MAX };
    let portal = FloatingPortal {
        min_writer: PORTAL_WRITER,
        address,
        port,
        portal_group_tag: tags.find(is_free).ok_or(too_many)?,
        created: origin.when,
        prefer: prefer.clone(),
        location: None,
        holder: None,
        since: draft.epoch(),
        moved: origin.when,
        reason: PlacementReason::Created,
        activated: Epoch(0),
        refused: Vec::new(),
    };
    let mut meta = map.meta().clone();
    meta.required_features.insert(FLOATING_PORTALS.to_owned());
    draft.put(&meta);
    draft.put(&portal);
    draft.finish(why, format!("portal {} added", portal.socket()))
}

/// Checks that every daemon can read a map with floating portals. Daemons that are down count too, because they could
/// not start again.
pub(crate) fn all_daemons_support_portals(map: &LusMap) -> Result<(), Refusal> {
    let old = map.daemons().filter(|daemon| daemon.writer < PORTAL_WRITER);
    let old: Vec<DaemonId> = old.map(|daemon| daemon.id.clone()).collect();
    match map.upgrade_writer_limit() {
        Some(limit) if limit < PORTAL_WRITER => Err(Refusal::Upgrading),
        _ if !old.is_empty() => Err(Refusal::PortalNeedsUpgrade(old)),
        _ => Ok(()),
    }
}

/// Whether `ip` is the address of one of the daemon's own portals, of its peer links or of its RADOS clients.
fn uses_address(daemon: &DaemonInstance, ip: IpAddr) -> bool {
    let clients = daemon.unfenced().filter_map(|client| client.as_str().rsplit_once('/')?.0.parse().ok());
    daemon.portals.iter().copied().chain(daemon.peer).chain(clients).any(|socket| socket.ip() == ip)
}

fn find(map: &LusMap, ip: IpAddr) -> Result<&FloatingPortal, Refusal> {
    map.floating_portal(ip).ok_or(Refusal::NoSuchPortal(ip))
}

/// Removes a floating portal. Its holder then removes the address and ends the sessions, which hosts notice by timeout.
///
/// # Errors
/// [`Refusal::NoSuchPortal`].
pub fn rm(map: &LusMap, origin: &Origin, ip: IpAddr) -> Result<Change, Refusal> {
    let portal = find(map, ip)?;
    let mut draft = Draft::new(map, origin);
    draft.remove(Key::Portal(PortalKey(ip)));
    if map.floating_portals().count() == 1 {
        let mut meta = map.meta().clone();
        meta.required_features.remove(FLOATING_PORTALS);
        draft.put(&meta);
    }
    draft.finish(format!("portal rm {ip}"), format!("portal {} removed", portal.socket()))
}

/// Moves a floating portal to the daemon `to`. It stays there for as long as that daemon is up and in.
///
/// # Errors
/// [`Refusal::NoSuchPortal`], [`Refusal::NoSuchDaemon`], [`Refusal::DaemonNotUp`], [`Refusal::DaemonOutForPortals`],
/// [`Refusal::NotInSubnet`].
pub fn move_to(map: &LusMap, origin: &Origin, ip: IpAddr, to: &DaemonId) -> Result<Change, Refusal> {
    let mut portal = find(map, ip)?.clone();
    let daemon = map.daemon(to).ok_or_else(|| Refusal::NoSuchDaemon(to.clone()))?;
    if !daemon.state.is_up() {
        return Err(Refusal::DaemonNotUp(to.clone()));
    }
    if !daemon.is_eligible() {
        return Err(Refusal::DaemonOutForPortals(to.clone()));
    }
    if !portal.is_reachable_from(daemon) {
        return Err(Refusal::NotInSubnet { daemon: to.clone(), subnet: portal.address.subnet() });
    }
    let mut draft = Draft::new(map, origin);
    // Let the daemon try again, even if it failed to activate the portal before.
    portal.refused.retain(|instance| instance.id != *to);
    portal.reason = PlacementReason::Moved;
    let mut message = format!("portal {} stays on lus.{to}", portal.socket());
    if portal.holder != Some(daemon.key()) {
        (portal.holder, portal.since, portal.moved) = (Some(daemon.key()), draft.epoch(), origin.when);
        message = format!("portal {} is moving to lus.{to}", portal.socket());
        if portal.is_settling_on(daemon) {
            message += ", whose link has only just come up and may not forward yet";
        }
    }
    draft.put(&portal);
    draft.finish(format!("portal move {ip} lus.{to}"), message)
}

/// Records the subnets in which the daemon instance `me` can hold floating portals. `settling` lists those whose link
/// has only just come back.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`], [`Refusal::TooMany`].
pub fn report_subnets(
    map: &LusMap,
    origin: &Origin,
    me: &InstanceKey,
    subnets: &[Network],
    settling: &[Network],
) -> Result<Change, Refusal> {
    if subnets.len().max(settling.len()) > FLOATING_PORTALS_MAX {
        return Err(Refusal::TooMany { what: "subnets", limit: FLOATING_PORTALS_MAX });
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&DaemonInstance {
        portal_subnets: subnets.to_vec(),
        settling_subnets: settling.to_vec(),
        ..current_up(map, &me.id, me.up_from)?.clone()
    });
    // An activation may have failed only because the interface was going down, so forget such failures.
    let before = current_up(map, &me.id, me.up_from)?;
    for portal in map.floating_portals().filter(|portal| portal.refused.contains(me)) {
        if portal.is_reachable_from(before) != subnets.contains(&portal.address.subnet()) {
            let refused = portal.refused.iter().filter(|other| *other != me).cloned().collect();
            draft.put(&FloatingPortal { refused, ..portal.clone() });
        }
    }
    let note = |subnet| if settling.contains(subnet) { " (link just up)" } else { "" };
    let list: Vec<String> = subnets.iter().map(|subnet| format!("{subnet}{}", note(subnet))).collect();
    let list = if list.is_empty() { "no subnet".to_owned() } else { list.join(", ") };
    let message = format!("lus.{} can hold floating portals in {list}", me.id);
    draft.finish(message.clone(), message)
}

/// Records whether the holder could activate the placement that was made in epoch `since`. After a failure, the leader
/// moves the portal if another daemon can take it. Does nothing if the portal has moved in the meantime.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn report_activation(
    map: &LusMap,
    origin: &Origin,
    (ip, since): (IpAddr, Epoch),
    succeeded: bool,
) -> Result<Change, Refusal> {
    let portal = map.floating_portal(ip).filter(|portal| portal.since == since);
    let Some((portal, holder)) = portal.and_then(|portal| Some((portal, portal.holder.as_ref()?))) else {
        return Ok(Change::Already { message: format!("portal {ip} has moved") });
    };
    let mut next = portal.clone();
    next.refused.retain(|other| other != holder && map.instance(&other.id, other.up_from).is_some());
    let outcome = if succeeded {
        next.activated = since;
        "is active on"
    } else {
        next.refused.truncate(REFUSED_MAX - 1);
        next.refused.push(holder.clone());
        "cannot be activated on"
    };
    let mut draft = Draft::new(map, origin);
    draft.put(&next);
    let message = format!("portal {} {outcome} lus.{}", portal.socket(), holder.id);
    draft.finish(message.clone(), message)
}

/// Moves the floating portals of the daemon `id` to other daemons, where that is possible. Unless the daemon
/// `is_leaving`, a portal waits for a settling link, and the leader moves it later.
pub(super) fn evacuate(map: &LusMap, draft: &mut Draft<'_>, id: &DaemonId, is_leaving: bool) {
    let mut plan = Plan::new(map);
    for portal in
        map.floating_portals().filter(|portal| portal.holder.as_ref().is_some_and(|at| at.id == *id))
    {
        let to = plan.best(portal, |daemon| daemon.id != *id && portal.can_move_to(daemon));
        if let Some(to) = to.filter(|to| is_leaving || !portal.is_settling_on(to)) {
            plan.assign(draft, portal, Some(to), PlacementReason::Drained);
        }
    }
}

/// Removes all references to the daemon `id`, which is being removed. The leader places its portals again.
pub(super) fn forget_daemon(map: &LusMap, draft: &mut Draft<'_>, id: &DaemonId) {
    for portal in map.floating_portals() {
        let mut next = portal.clone();
        next.prefer.take_if(|prefer| prefer == id);
        if next.holder.take_if(|holder| holder.id == *id).is_some() {
            (next.since, next.moved, next.reason) = (draft.epoch(), draft.when(), PlacementReason::Drained);
        }
        if next != *portal {
            draft.put(&next);
        }
    }
}
