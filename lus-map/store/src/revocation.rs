//! Finds out whether a change of the map takes access away from hosts, and from which LUs.
//!
//! `lus` uses this to decide whether the daemons must [confirm](crate::MapStore::confirm) a change, and a daemon to
//! decide which commands in flight it must wait for. Reporting too much only costs that wait.

use std::collections::BTreeSet;

use lus_map::{Host, Iqn, LuId, LunMapping, LusMap, MapDiff};

/// Returns the LUs to which a host may have less access in `after` than in `before`, or `None` if no access ends. The set
/// is empty if, for example, a host without LUNs was removed.
pub fn revoked_lus(before: &LusMap, after: &LusMap, diff: &MapDiff) -> Option<BTreeSet<LuId>> {
    // The targets and hosts that may lose sessions. The host `None` stands for all hosts.
    let mut sessions: BTreeSet<(&Iqn, Option<&Iqn>)> = BTreeSet::new();
    let restricted =
        diff.targets.changed.iter().filter(|(_, old, new)| (old.open && !new.open) || old.allow != new.allow);
    sessions.extend(restricted.map(|(target, ..)| (target, None)));
    sessions.extend(diff.targets.removed.iter().map(|(target, _)| (target, None)));
    let groups = diff.groups.changed.iter().filter(|(_, old, new)| old.portals != new.portals);
    sessions.extend(groups.map(|(key, ..)| (&key.target, None)));
    let hosts = diff.hosts.keys().filter(|key| {
        let [old, new] = [before, after].map(|map| map.host(&key.target, &key.initiator));
        before.admits(&key.target, &key.initiator)
            && (!after.admits(&key.target, &key.initiator) || is_restricted(before, old, after, new))
    });
    sessions.extend(hosts.map(|key| (&key.target, Some(&key.initiator))));

    let mut lus = BTreeSet::new();
    for (target, host) in &sessions {
        let is_seen = |it: &&LunMapping| host.is_none() || it.host.is_none() || it.host.as_ref() == *host;
        lus.extend(before.luns(target).filter(is_seen).map(|mapping| mapping.lu));
    }
    if !diff.portals.removed.is_empty() {
        lus.extend(before.all_luns().map(|mapping| mapping.lu));
    }
    let narrowed =
        diff.luns.changed.iter().filter(|(_, old, new)| {
            new.gone.is_some() || old.lu != new.lu || (new.read_only && !old.read_only)
        });
    let ended = narrowed.map(|(_, old, _)| old).chain(diff.luns.removed.iter().map(|(_, old)| old));
    lus.extend(ended.filter(|old| old.gone.is_none()).map(|old| old.lu));
    let withdrawn = diff
        .lus
        .changed
        .iter()
        .filter(|(_, old, new)| (new.read_only && !old.read_only) || (new.released && !old.released));
    lus.extend(withdrawn.map(|(id, ..)| *id).chain(diff.lus.removed.iter().map(|(id, _)| *id)));
    (!lus.is_empty() || !sessions.is_empty() || !diff.portals.removed.is_empty()).then_some(lus)
}

/// Returns whether a host has a rule that it did not have. `None` is a host that an open target does not list.
fn is_restricted(before: &LusMap, old: Option<&Host>, after: &LusMap, new: Option<&Host>) -> bool {
    let Some(new) = new else { return false };
    let portals = after.portals_of(new);
    (new.tls && old.is_none_or(|old| !old.tls))
        || (!new.allow.is_empty() && old.is_none_or(|old| old.allow != new.allow))
        || (!portals.is_empty() && old.is_none_or(|old| before.portals_of(old) != portals))
}
