//! Refuses a file that lists more objects than a map can hold, before memory and time are spent on each.

use std::collections::HashMap;

use lus_map::change::disk_group::DISK_GROUPS_MAX;
use lus_map::change::group::GROUPS_MAX;
use lus_map::change::host::HOSTS_MAX;
use lus_map::change::lu::LUS_MAX;
use lus_map::change::lun::LUNS_MAX;
use lus_map::change::target::TARGETS_MAX;

use crate::yaml::{Node, Value};
use crate::{Error, Result};

/// The key of a list's parent, its own key, the name of its entries, and their maximum number in the file.
const LISTS: &[(&str, &str, &str, usize)] = &[
    ("", "portals", "portals", lus_map::FLOATING_PORTALS_MAX),
    ("", "pools", "pools", lus_map::POOL_LOCATIONS_MAX),
    ("", "disks", "disks", LUS_MAX),
    ("", "disk_groups", "disk groups", DISK_GROUPS_MAX),
    ("disk_groups", "disks", "members of disk groups", LUS_MAX),
    ("", "targets", "targets", TARGETS_MAX),
    // Entries with `listed: false` take no room in the map.
    ("targets", "hosts", "hosts", 2 * HOSTS_MAX),
    ("targets", "groups", "host groups", GROUPS_MAX),
    ("groups", "hosts", "members of host groups", HOSTS_MAX),
    ("targets", "luns", "LUNs", LUNS_MAX),
    ("hosts", "luns", "LUNs", LUNS_MAX),
    ("groups", "luns", "LUNs", LUNS_MAX),
];

pub(crate) fn check(documents: &[Node]) -> Result<()> {
    count(documents, "", &mut HashMap::new())
}

fn count(nodes: &[Node], parent: &str, totals: &mut HashMap<&str, usize>) -> Result<()> {
    for (_, key, what, limit) in LISTS.iter().filter(|list| list.0 == parent) {
        for node in nodes {
            let entries = items(node, key);
            let Some(first) = entries.first() else { continue };
            // The map has each LUN of a group once for each member.
            let copies =
                if (parent, *key) == ("groups", "luns") { items(node, "hosts").len().max(1) } else { 1 };
            let total = totals.entry(what).or_default();
            *total += entries.len() * copies;
            if *total > *limit {
                return Err(Error::invalid(first.line, format!("the file has more than {limit} {what}")));
            }
            count(entries, key, totals)?;
        }
    }
    Ok(())
}

fn items<'a>(node: &'a Node, key: &str) -> &'a [Node] {
    let Value::Map(entries) = &node.value else { return &[] };
    match entries.iter().find(|entry| &*entry.key == key).map(|entry| &entry.value) {
        None | Some(Node { value: Value::Null, .. }) => &[],
        Some(Node { value: Value::List(items), .. }) => items,
        Some(single) => std::slice::from_ref(single),
    }
}
