//! Locations: those that a daemon announces, and `lus location set|unset`. The leader's rebalancing does the moves.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use super::daemon::current_up;
use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::model::key::InstanceKey;
use crate::model::location::POOL_LOCATIONS_MAX;
use crate::model::portal::FloatingPortal;
use crate::model::{DaemonInstance, Lu, Placement, PlacementReason};
use crate::value::id::{ImageSpec, LuName};
use crate::value::location::{DAEMON_LOCATIONS_MAX, Location};

/// An object that can prefer a location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocationScope {
    /// One LU.
    Lu(LuName),
    /// The LUs of a pool that have no preference of their own.
    Pool(String),
    /// A floating portal.
    Portal(IpAddr),
}

impl fmt::Display for LocationScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lu(name) => write!(f, "logical unit '{name}'"),
            Self::Pool(pool) => write!(f, "pool '{pool}'"),
            Self::Portal(ip) => write!(f, "portal {ip}"),
        }
    }
}

/// Records the locations of the daemon instance `me`. Older versions can still read and rewrite its entry.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`], [`Refusal::TooMany`].
pub fn announce(
    map: &LusMap,
    origin: &Origin,
    me: &InstanceKey,
    locations: &BTreeSet<Location>,
) -> Result<Change, Refusal> {
    if locations.len() > DAEMON_LOCATIONS_MAX {
        return Err(Refusal::TooMany { what: "locations of a daemon", limit: DAEMON_LOCATIONS_MAX });
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&DaemonInstance {
        locations: locations.clone(),
        ..current_up(map, &me.id, me.up_from)?.clone()
    });
    let message = match locations.is_empty() {
        true => format!("lus.{} has no location", me.id),
        false => format!("lus.{} is at {}", me.id, Location::join(locations)),
    };
    draft.finish(message.clone(), message)
}

/// Sets or clears a preferred location. No daemon needs to be there yet. Setting it for an LU or a portal ends the
/// effect of an earlier manual move.
///
/// # Errors
/// [`Refusal::NoSuchLu`], [`Refusal::NoSuchPortal`], [`Refusal::Invalid`], [`Refusal::TooMany`];
/// [`Refusal::FeatureNeedsUpgrade`] or [`Refusal::Upgrading`] while an older daemon may read the map.
pub fn prefer(
    map: &LusMap,
    origin: &Origin,
    scope: &LocationScope,
    location: Option<&Location>,
) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    let movable = |reason| match reason {
        PlacementReason::Moved if location.is_some() => PlacementReason::Created,
        other => other,
    };
    match scope {
        LocationScope::Lu(name) => {
            let lu = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
            let lu = lu.edited(|lu| lu.location = location.cloned());
            draft.put(&lu);
            if let Some(at) = map.placement(&lu.id) {
                // An LU that the same commit adds is not served yet, and can start at its location.
                let is_new = at.since == draft.epoch() && at.pin.is_none();
                let owner = map.choose_owner(&lu).filter(|_| is_new).unwrap_or(&at.owner).clone();
                draft.put(&Placement { owner, reason: movable(at.reason), ..at.clone() });
            }
        }
        LocationScope::Pool(pool) => prefer_for_pool(&mut draft, pool, location)?,
        LocationScope::Portal(ip) => {
            let portal = map.floating_portal(*ip).ok_or(Refusal::NoSuchPortal(*ip))?;
            let (location, reason) = (location.cloned(), movable(portal.reason));
            draft.put(&FloatingPortal { location, reason, ..portal.clone() });
        }
    }
    let message = match location {
        Some(location) => format!("{scope} prefers {location}"),
        None => format!("{scope} has no preferred location"),
    };
    draft.finish(message.clone(), message)
}

fn prefer_for_pool(draft: &mut Draft<'_>, pool: &str, location: Option<&Location>) -> Result<(), Refusal> {
    if ImageSpec::new(pool, "", "image").is_err() {
        let why = "expected 1 to 255 printable bytes, without a namespace, an image or a snapshot".to_owned();
        return Err(Refusal::Invalid { what: "pool name", why });
    }
    let mut meta = draft.map.meta().clone();
    match location {
        Some(location) => meta.pool_locations.insert(pool.to_owned(), location.clone()),
        None => meta.pool_locations.remove(pool),
    };
    if meta.pool_locations.len() > POOL_LOCATIONS_MAX {
        return Err(Refusal::TooMany { what: "pools with a location", limit: POOL_LOCATIONS_MAX });
    }
    draft.put(&meta);
    Ok(())
}

/// Carries the preference of a renamed pool over to its new name, unless that name has one. `renamed` are the LUs that
/// `draft` updates. The old name keeps its entry for as long as an LU has that name.
pub(super) fn follow_renamed_pools(draft: &mut Draft<'_>, renamed: &[Lu]) {
    let (map, mut meta) = (draft.map, draft.map.meta().clone());
    let new_names: BTreeMap<&str, &str> = renamed
        .iter()
        .filter_map(|lu| {
            let before = map.lu(&lu.id).filter(|before| before.pool_id == lu.pool_id)?;
            Some((before.backend.pool()?, lu.backend.pool()?)).filter(|(old, new)| old != new)
        })
        .collect();
    for (old, new) in new_names {
        let Some(location) = map.meta().pool_locations.get(old) else { continue };
        let unchanged = map.lus().filter(|lu| !draft.changes.contains_key(&Key::Lu(lu.id)));
        if unchanged.chain(renamed).all(|lu| lu.backend.pool() != Some(old)) {
            meta.pool_locations.remove(old);
        }
        if meta.pool_locations.len() < POOL_LOCATIONS_MAX {
            meta.pool_locations.entry(new.to_owned()).or_insert_with(|| location.clone());
        }
    }
    if meta != *map.meta() {
        draft.put(&meta);
    }
}
