//! Keeps LUN numbers safe across a restore of the map.
//!
//! Hosts that stay logged in still address their disks by the LUNs of the replaced map. None of these numbers may lead
//! to a different disk, either in the restored map or after a later `lus lun map`.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::{Change, Draft, Refusal};
use crate::begun_luns::BeginNote;
use crate::command;
use crate::increment::{CHANGES_MAX, ORIGIN_TEXT_BYTES_MAX, Origin};
use crate::logins::Logins;
use crate::map::LusMap;
use crate::model::key::LunKey;
use crate::model::lun_quarantine::LunQuarantine;
use crate::model::{HostGroup, LunMapping};
use crate::value::id::{GroupName, LuId};

/// Whether a logged-in host may still have the LUN of `mapping` cached. `mapping` is a live or unmapped (quarantined)
/// entry of `before`, the map that the restore replaces.
fn is_known(before: &LusMap, mapping: &LunMapping, logins: &Logins) -> bool {
    if mapping.gone.is_some() {
        return mapping.is_held()
            || matches!(before.quarantine_status(mapping, logins), LunQuarantine::Hosts(_));
    }
    let sees = |name: &str| name.is_empty() || mapping.host.as_ref().is_none_or(|host| host.as_str() == name);
    logins.for_target(&mapping.target).any(|login| login.since <= before.epoch() && sees(&login.initiator))
}

/// Returns the LUN mappings in the restored `map` whose number a host still associates with a different LU. If such a
/// LUN belongs to a host group, the mappings of all its members are returned.
pub fn conflicts<'a>(map: &'a LusMap, before: &LusMap, logins: &Logins) -> Vec<&'a LunMapping> {
    let mut found = BTreeSet::new();
    for old in
        before.all_luns().chain(before.all_quarantined_luns()).filter(|old| is_known(before, old, logins))
    {
        // Only a mapping for the same host can take over the scans of a reused LUN.
        let differs = |new: &&LunMapping| new.lu != old.lu || (old.scanned.is_some() && new.host != old.host);
        found.extend(map.overlapping_luns(old).filter(differs).map(LunMapping::key));
    }
    with_group_members(map, map.all_luns().filter(|mapping| found.contains(&mapping.key())))
}

/// Returns `mappings` of `map`, and for each that belongs to a host group, the mappings of all its members.
pub fn with_group_members<'a>(
    map: &'a LusMap,
    mappings: impl IntoIterator<Item = &'a LunMapping>,
) -> Vec<&'a LunMapping> {
    let found = BTreeSet::from_iter(mappings.into_iter().map(unit));
    map.all_luns().filter(|mapping| found.contains(&unit(mapping))).collect()
}

/// The mappings that begin and end together have the same result.
fn unit(mapping: &LunMapping) -> (LunKey, Option<&GroupName>) {
    let host = mapping.host.clone().filter(|_| mapping.group.is_none());
    (LunKey { host, ..mapping.key() }, mapping.group.as_ref())
}

/// Removes `mapping` from the restored `map`, and from its host group.
fn purge(draft: &mut Draft<'_>, map: &LusMap, mapping: &LunMapping) {
    draft.purge_lun(mapping.key());
    if let Some(group) = mapping.group.as_ref().and_then(|name| map.group(&mapping.target, name)) {
        let luns = group.luns.iter().filter(|it| it.lun != mapping.lun).copied().collect();
        draft.put(&HostGroup { luns, ..group.clone() });
    }
}

/// A mapping of a backup that a restore leaves out.
#[derive(Debug, Clone)]
pub struct Withheld {
    /// The mapping.
    pub key: LunKey,
    /// True if the mapping has ended since the backup, and false if that is unknown.
    pub has_ended: bool,
}

/// Replaces a mapping or a quarantine entry of the restored `map` with a [held](crate::Unmapped::held) number.
pub(crate) fn withhold(map: &LusMap, origin: &Origin, withheld: &Withheld) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    if let Some(mapping) = map.luns.get(&withheld.key) {
        purge(&mut draft, map, mapping);
        let mut held = if mapping.gone.is_some() { LunMapping::clone(mapping) } else { mapping.to_held(map) };
        if let Some(gone) = &mut held.gone {
            (gone.since, gone.held) = (map.epoch(), true);
            if withheld.has_ended {
                // Hosts may have any disk under the number, so not even this one may return unchecked.
                (held.lu, gone.was) = (LuId(Uuid::nil()), "an unknown disk".to_owned());
            }
        }
        draft.put(&held);
    }
    draft.finish(String::new(), String::new())
}

/// Holds a number that the restored `map` lacks.
pub(crate) fn hold(map: &LusMap, origin: &Origin, note: &BeginNote) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    draft.put(&note.to_held(map));
    draft.finish(String::new(), String::new())
}

/// The command that makes the mapping `lun` of `map` again.
pub fn map_command(map: &LusMap, lun: &LunMapping) -> String {
    let to = match (&lun.group, &lun.host) {
        (Some(group), _) => command!(" --group {}", group),
        (None, Some(host)) => command!(" --host {}", host),
        (None, None) => String::new(),
    };
    command!("lus lun map {} {} --lun {}", lun.target, map.lu_name(&lun.lu), lun.lun)
        + &to
        + if lun.read_only { " --read-only" } else { "" }
}

/// The event for unmapped `conflicts` of one LUN number. It has only whole commands, because a command that was cut short
/// could map a disk to more hosts.
fn describe_conflicts(map: &LusMap, conflicts: &[&LunMapping]) -> String {
    let mut text =
        "restore: unmapped a LUN that hosts know as a different disk; when they have logged out".to_owned();
    let mut separator = ": ";
    for command in conflicts.iter().map(|lun| map_command(map, lun)).collect::<BTreeSet<_>>() {
        if text.len() + separator.len() + command.len() <= ORIGIN_TEXT_BYTES_MAX {
            text.extend([std::mem::replace(&mut separator, " && "), &command]);
        }
    }
    text
}

/// Removes the [`conflicts`] from the restored `map`, and reserves (quarantines) the LUN numbers that hosts have cached
/// from `before`, the replaced map. Each call changes a limited number of keys; repeat until the result is
/// `Change::Already`.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn protect_luns(
    map: &LusMap,
    origin: &Origin,
    before: &LusMap,
    logins: &Logins,
) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    let conflicts = conflicts(map, before, logins);
    // Remove a host group's LUN from all members in a single map change.
    if let Some(first) = conflicts.first() {
        let of_number = conflicts.iter().filter(|new| new.target == first.target && new.lun == first.lun);
        let of_number = Vec::from_iter(of_number.copied());
        of_number.iter().for_each(|new| purge(&mut draft, map, new));
        let why = describe_conflicts(map, &of_number);
        return draft.finish(why.clone(), why);
    }
    for old in
        before.all_luns().chain(before.all_quarantined_luns()).filter(|old| is_known(before, old, logins))
    {
        if draft.len() >= CHANGES_MAX - 1 {
            break;
        }
        if let Some(new) = map.overlapping_luns(old).find(|new| new.host.is_none() || new.host == old.host) {
            // Scans describe the host's devices, which a restore does not change.
            if new.scanned != old.scanned {
                draft.put(&LunMapping { scanned: old.scanned.clone(), ..new.clone() });
            }
            continue;
        }
        let Some(mut known) = old.to_quarantined(before) else { continue };
        let is_reserved = map.luns.get(&old.key()).is_some_and(|entry| {
            // A repeated restore may have found that a withheld mapping has ended.
            let covers = entry.lu == known.lu || (entry.lu.0.is_nil() && old.is_held());
            covers && entry.gone.as_ref().is_some_and(|gone| gone.since > before.epoch())
        });
        if !is_reserved {
            if let Some(gone) = &mut known.gone {
                gone.since = map.epoch();
                gone.held |= map.luns.get(&old.key()).is_some_and(|entry| entry.is_held());
            }
            draft.put(&known);
        }
    }
    let why = "restore: reserve the LUNs that hosts have cached".to_owned();
    draft.finish(why.clone(), why)
}
