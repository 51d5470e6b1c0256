//! The settings of a target that clients of the REST API can neither show nor set.
//!
//! Those clients rename by removing and adding, and a restriction stays with the old name. Secrets and the list of hosts
//! are not hidden, because the clients send them again. The rules of a disk itself return with its image, in any target.

use std::collections::BTreeSet;

use super::{Access, Entry, Remembered, Restriction, Rules};
use crate::map::LusMap;
use crate::model::Lu;
use crate::model::schedule::SnapshotScope;
use crate::value::id::Iqn;

/// Describes the hidden settings that `target`, its hosts, groups, mappings and disks have now.
pub fn hidden_settings(map: &LusMap, target: &Iqn) -> Vec<String> {
    let access = Access::new(map, None);
    let hosts = map.hosts(target).map(|host| Entry::Host(target.clone(), host.initiator.clone()));
    let own = map.luns(target).filter(|mapping| mapping.read_only && mapping.group.is_none());
    let entries = [Entry::Target(target.clone())].into_iter().chain(hosts);
    let mut found = Vec::new();
    for entry in entries.chain(own.filter_map(|mapping| Entry::of_mapping(map, mapping))) {
        found.extend(describe(&access.rules(&entry).unwrap_or_default(), &entry));
    }
    let mut lus = BTreeSet::from_iter(map.luns(target).map(|mapping| mapping.lu));
    for group in map.groups(target) {
        let name = format!("host group '{}'", group.name);
        found.extend(describe(&Rules::of_group(group), &name));
        let read_only = group.luns.iter().filter(|it| it.read_only).filter_map(|it| map.lu(&it.lu));
        found.extend(read_only.map(|lu| format!("the read-only mode of {} for {name}", lu.name())));
        lus.extend(group.luns.iter().map(|it| it.lu));
    }
    found.extend(lus.iter().filter_map(|id| map.lu(id)).flat_map(|lu| hidden_disk_settings(map, lu)));
    found
}

/// Describes the settings of `lu` that do not return when a client removes it and adds it again.
pub fn hidden_disk_settings(map: &LusMap, lu: &Lu) -> Vec<String> {
    let (name, scope) = (lu.name(), SnapshotScope::Lu(lu.id));
    let schedules =
        map.schedules_of(&scope).map(|it| format!("the {} snapshot schedule of {name}", it.every));
    let group = map.disk_group_of(&lu.id).map(|it| format!("the disk group '{}' of {name}", it.name));
    schedules.chain(group).collect()
}

impl Remembered {
    /// Describes the hidden restrictions of the hosts and mappings that were removed from `target`.
    pub fn hidden_settings(&self, map: &LusMap, target: &Iqn) -> Vec<String> {
        let access = Access::new(map, None);
        let removed = self.iter().filter(|(entry, _)| entry.target() == Some(target) && !access.has(entry));
        removed.flat_map(|(entry, removal)| describe(&removal.rules, entry)).collect()
    }
}

fn describe(rules: &Rules, owner: &impl std::fmt::Display) -> Vec<String> {
    let hidden = rules.restrictions().filter(|it| !matches!(it, Restriction::Key | Restriction::HostList));
    hidden.map(|restriction| format!("the {restriction} of {owner}")).collect()
}
