//! Finds the protective settings that a change of the map removes or loosens.
//!
//! The maps before and after are compared, so a command need not know its own side effects. A rule that goes away
//! together with the access that it restricted is no loss.

use std::collections::{BTreeSet, HashMap};

use lus_map::{LunMapping, LusMap, Network, SnapshotScope};

use crate::cli::output::first_few;

/// Describes the protections that `before` has and `after` lacks. Long lists are cut for each kind separately.
pub(crate) fn warning(before: &LusMap, after: &LusMap) -> Option<String> {
    let kinds =
        [host_lists, address_rules, portal_rules, tls, read_only, schedules].map(|find| find(before, after));
    let lost: Vec<String> =
        kinds.into_iter().filter(|it| !it.is_empty()).map(|it| first_few(it.into_iter())).collect();
    (!lost.is_empty()).then(|| format!("this ends {}", lost.join(", ")))
}

/// Lists the networks of the rule `old`, if `new` admits an address outside them. An empty rule admits all.
fn loosened(old: &[Network], new: &[Network]) -> Option<String> {
    let is_kept = !new.is_empty() && new.iter().all(|new| old.iter().any(|old| old.covers(new)));
    (!old.is_empty() && !is_kept).then(|| Vec::from_iter(old.iter().map(Network::to_string)).join(" "))
}

fn host_lists(before: &LusMap, after: &LusMap) -> BTreeSet<String> {
    let opened =
        before.targets().filter(|old| !old.open && after.target(&old.iqn).is_some_and(|new| new.open));
    opened.map(|old| format!("the restriction of target '{}' to its listed hosts", old.iqn)).collect()
}

fn address_rules(before: &LusMap, after: &LusMap) -> BTreeSet<String> {
    let targets = before.targets().filter_map(|old| {
        let rule = loosened(&old.allow, &after.target(&old.iqn)?.allow)?;
        Some(format!("the address rule {rule} of target '{}'", old.iqn))
    });
    let hosts =
        before.all_hosts().filter(|old| !old.allow.is_empty() && after.admits(&old.target, &old.initiator));
    let hosts = hosts.filter_map(|old| {
        let rule =
            loosened(&old.allow, after.host(&old.target, &old.initiator).map_or(&[], |new| &new.allow))?;
        Some(format!("the address rule {rule} of host '{}' of target '{}'", old.initiator, old.target))
    });
    targets.chain(hosts).collect()
}

fn portal_rules(before: &LusMap, after: &LusMap) -> BTreeSet<String> {
    let hosts = before
        .all_hosts()
        .filter(|old| !before.portals_of(old).is_empty() && after.admits(&old.target, &old.initiator));
    let lost = hosts.filter_map(|old| {
        let new = after.host(&old.target, &old.initiator).map(|new| after.portals_of(new));
        let rule = loosened(before.portals_of(old), new.unwrap_or_default())?;
        Some(format!("the portal restriction {rule} of host '{}' of target '{}'", old.initiator, old.target))
    });
    lost.collect()
}

fn tls(before: &LusMap, after: &LusMap) -> BTreeSet<String> {
    let hosts = before.all_hosts().filter(|old| old.tls && after.admits(&old.target, &old.initiator));
    let lost = hosts.filter(|old| after.host(&old.target, &old.initiator).is_none_or(|new| !new.tls));
    lost.map(|old| format!("the TLS requirement of host '{}' of target '{}'", old.initiator, old.target))
        .collect()
}

fn read_only(before: &LusMap, after: &LusMap) -> BTreeSet<String> {
    let disks =
        before.lus().filter(|old| old.read_only && after.lu(&old.id).is_some_and(|new| !new.read_only));
    let mut readers: HashMap<_, BTreeSet<_>> = HashMap::new();
    for old in before.all_luns().filter(|old| old.read_only) {
        readers.entry((&old.target, old.lu)).or_default().insert(&old.host);
    }
    let was_read_only = |new: &LunMapping| {
        let hosts = readers.get(&(&new.target, new.lu));
        hosts.is_some_and(|hosts| new.host.is_none() || hosts.contains(&None) || hosts.contains(&new.host))
    };
    let luns = after.all_luns().filter(|new| !new.read_only && was_read_only(new));
    let luns = luns.map(|new| {
        format!("the read-only mapping of {} in target '{}'", before.lu_name(&new.lu), new.target)
    });
    disks.map(|old| format!("the read-only mode of {}", old.name())).chain(luns).collect()
}

fn schedules(before: &LusMap, after: &LusMap) -> BTreeSet<String> {
    let mut lost = BTreeSet::new();
    for old in before.schedules() {
        let schedule =
            || format!("the {} snapshot schedule of {}", old.every, before.describe_scope(&old.scope));
        if after.schedules_of(&old.scope).all(|new| new.every != old.every) {
            lost.insert(schedule());
        } else if let SnapshotScope::Group(_) = old.scope {
            let [was, is] = [before, after].map(|map| map.members_of(&old.scope).unwrap_or_default());
            let left = was.iter().filter(|lu| !is.contains(lu));
            lost.extend(left.map(|lu| format!("{} for {}", schedule(), before.lu_name(lu))));
        }
    }
    lost
}
