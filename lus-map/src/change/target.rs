//! Targets: `lus target create|rm`.

use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::model::nvme::DISCOVERY_NQN;
use crate::model::{BASE_WRITER, Target};
use crate::value::id::Iqn;
use crate::value::visible::check_new_name;

/// Maximum number of targets. Bounds the SendTargets response to an initiator that may see all of them.
pub const TARGETS_MAX: usize = 4096;

/// Creates a target. With `open`, any initiator may log in, without authentication.
///
/// # Errors
/// [`Refusal::TargetDiffers`] if the target exists with a different `open` setting, [`Refusal::TooMany`].
pub fn create(map: &LusMap, origin: &Origin, iqn: &Iqn, open: bool) -> Result<Change, Refusal> {
    if let Some(target) = map.target(iqn) {
        if target.open != open {
            return Err(Refusal::TargetDiffers { target: iqn.clone(), open: target.open });
        }
        return Ok(Change::Already { message: format!("target '{iqn}' already exists") });
    }
    check_new_name("target name", iqn.as_str())?;
    if iqn.as_str() == DISCOVERY_NQN {
        return Err(Refusal::Invalid { what: "NQN", why: format!("{iqn} is reserved for discovery") });
    }
    if map.targets.len() >= TARGETS_MAX {
        return Err(Refusal::TooMany { what: "targets", limit: TARGETS_MAX });
    }
    let mut draft = Draft::new(map, origin);
    draft.put(&Target {
        min_writer: BASE_WRITER,
        iqn: iqn.clone(),
        open,
        created: origin.when,
        allow: Vec::new(),
        identity: None,
        copy: false,
    });
    let why = format!("target create {iqn}{}", if open { " --open" } else { "" });
    draft.finish(why, format!("target '{iqn}' created"))
}

/// Makes a target admit any initiator, or only its hosts.
///
/// # Errors
/// [`Refusal::NoSuchTarget`].
pub fn set_open(map: &LusMap, origin: &Origin, iqn: &Iqn, open: bool) -> Result<Change, Refusal> {
    let target = map.target(iqn).ok_or_else(|| Refusal::NoSuchTarget(iqn.clone()))?;
    let mut draft = Draft::new(map, origin);
    draft.put(&Target { open, ..target.clone() });
    let why = format!("target '{iqn}' admits {}", if open { "any initiator" } else { "only its hosts" });
    draft.finish(why.clone(), why)
}

/// Removes a target and its host groups. `force` also removes its hosts and LUNs.
///
/// # Errors
/// [`Refusal::NoSuchTarget`]; without `force`, [`Refusal::TargetInUse`].
pub fn remove(map: &LusMap, origin: &Origin, iqn: &Iqn, force: bool) -> Result<Change, Refusal> {
    if map.target(iqn).is_none() {
        return Err(Refusal::NoSuchTarget(iqn.clone()));
    }
    let (hosts, luns) = (map.hosts(iqn).count(), map.luns(iqn).count());
    // A host group without members has no per-host mappings, so count the groups' own LUNs too.
    let luns = luns.max(map.groups(iqn).map(|group| group.luns.len()).sum());
    if !force && hosts + luns > 0 {
        return Err(Refusal::TargetInUse { target: iqn.clone(), hosts, luns });
    }
    let mut draft = Draft::new(map, origin);
    draft.remove(Key::Target(iqn.clone()));
    map.groups(iqn).for_each(|group| draft.remove(Key::Group(group.key())));
    map.hosts(iqn).for_each(|host| draft.remove(Key::Host(host.key())));
    map.luns(iqn).for_each(|mapping| draft.remove(Key::Lun(mapping.key())));
    draft.finish(format!("target rm {iqn}"), format!("target '{iqn}' removed"))
}
