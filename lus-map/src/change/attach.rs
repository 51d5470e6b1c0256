//! LUN allocation for a cloud, whose hosts attach and detach disks for years without logging out.
//!
//! ```text
//!   free ─► mapped ─► reserved ─► reused, hidden ─ the host scans the LUN ─► served at that portal
//!                        ▲───────────────┴────────────── unmap ──────────────────────┘
//! ```
//!
//! A detach does not prove that the host has deleted its device, because it can be forced. A scan does: Linux probes
//! only the LUNs for which it has no device.

use std::collections::HashSet;
use std::net::IpAddr;

use super::lun::{self, MapLun};
use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::logins::Logins;
use crate::map::LusMap;
use crate::map::features::LUN_REUSE;
use crate::model::LunMapping;
use crate::model::key::LunKey;
use crate::model::lun_quarantine::{REUSE_WRITER, SCANNED_MAX};
use crate::value::id::{LuId, Lun};

/// A host's oldest reserved LUN is reused once it has this many. The delay lets a forced detach be cleaned up.
pub const RESERVED_PER_HOST: usize = 32;
/// Higher suggestions are ignored, so that a host's LUNs do not grow with the number of disks in the whole target.
const SUGGESTED_LUN_MAX: u16 = 127;

/// Maps an LU to a host that will scan exactly the LUN that it is told. `request.lun` is only a suggestion.
///
/// # Errors
/// As [`lun::map`].
pub fn map(map: &LusMap, origin: &Origin, request: &MapLun, logins: &Logins) -> Result<Change, Refusal> {
    let under = |lun, deleted| lun::map(map, origin, &MapLun { lun, deleted, ..request.clone() }, logins);
    if let Some(reserved) = reusable(map, request)
        && let Some(lu) = map.lu_named(&request.lu)
        && let Ok(Change::Make { increment, message }) = under(Some(reserved.lun), true)
    {
        let mut draft = Draft::new(map, origin);
        draft.put(&LunMapping {
            min_writer: REUSE_WRITER,
            lu: lu.id,
            created: origin.when,
            read_only: request.read_only,
            gone: None,
            scanned: Some(Vec::new()),
            ..reserved.clone()
        });
        return draft.finish(increment.why, format!("{message}; the host sees it once it scans that LUN"));
    }
    let is_held = |lun| map.quarantined_luns(&request.target).any(|it| it.lun == lun && it.is_held());
    under(request.lun.filter(|lun| lun.number() <= SUGGESTED_LUN_MAX && !is_held(*lun)), false)
        .or_else(|_| under(None, false))
}

/// Returns the host's oldest reserved LUN, if it is due for reuse and every daemon would wait for the scan.
fn reusable<'a>(map: &'a LusMap, request: &MapLun) -> Option<&'a LunMapping> {
    if request.host.is_none() || request.target.is_nqn() || LUN_REUSE.check_daemons(map).is_err() {
        return None;
    }
    let entries = || map.lun_entries(&request.target);
    let shared: HashSet<Lun> = entries().filter(|it| it.host.is_none()).map(|it| it.lun).collect();
    let own: Vec<&LunMapping> = entries()
        .filter(|it| it.gone.is_some() && it.host == request.host && !shared.contains(&it.lun))
        // The reuse of such a number fails while its image's pool hangs.
        .filter(|it| !(it.is_held() && map.lu(&it.lu).is_some()))
        .collect();
    let oldest = own.iter().copied().min_by_key(|it| it.gone.as_ref().map(|gone| gone.since));
    oldest.filter(|_| own.len() >= RESERVED_PER_HOST)
}

/// A host's scan of a reused LUN.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scan {
    /// The mapping.
    pub key: LunKey,
    /// The LU that the mapping had at the time of the scan.
    pub lu: LuId,
    /// The local address of the host's connection.
    pub portal: IpAddr,
}

/// Records a scan, so that daemons serve the LUN at that portal. Ignores the scan of a mapping that has ended.
///
/// # Errors
/// [`Refusal::TooMany`], [`Refusal::TooOld`].
pub fn record_scan(map: &LusMap, origin: &Origin, scan: &Scan) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    if let Some(mapping) = map.luns.get(&scan.key).filter(|mapping| mapping.lu == scan.lu)
        && let Some(portals) = mapping.scanned.as_ref().filter(|portals| !portals.contains(&scan.portal))
    {
        if portals.len() >= SCANNED_MAX {
            return Err(Refusal::TooMany { what: "portals of a reused LUN", limit: SCANNED_MAX });
        }
        let scanned = Some(portals.iter().copied().chain([scan.portal]).collect());
        draft.put(&LunMapping { scanned, ..LunMapping::clone(mapping) });
    }
    let host = scan.key.host.as_ref().map_or("a host", |host| host.as_str());
    let why = format!("{host} scanned LUN {} at {}", scan.key.lun, scan.portal);
    draft.finish(why.clone(), why)
}

#[cfg(test)]
mod tests;
