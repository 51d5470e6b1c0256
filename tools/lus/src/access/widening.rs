//! Compares the [effective access](super::effective) before and after a change, so that a command need not know its own
//! side effects. Each caller decides which widenings its user has asked for.
//!
//! Invariants:
//! - If a login, a read or a write is possible only after the change, a widening names its host, target or disk.
//! - A rule that goes away together with the access that it restricted is no widening.
//! - A loosened rule is a widening even if another rule still hides the effect.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use lus_map::{Iqn, Lu, LuId, LusMap, Network, PLACEHOLDER_IQN};

use super::effective::{Access, Grant, Keys};

/// One way in which a change gives more access.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Widening {
    /// A target that admitted only its listed hosts becomes open.
    Opened(Iqn),
    /// A target accepts addresses outside its former rule.
    TargetSources(Iqn, Vec<Network>),
    /// A disk is no longer read-only.
    DiskWritable(Disk),
    /// A host gains access to a target. The host `None` stands for any unlisted host.
    Host { target: Iqn, host: Option<Iqn>, gain: Gain },
}

/// The access that a host gains. The networks are those of the former rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Gain {
    /// The host was not admitted, and now reaches these disks.
    Admission(Vec<Disk>),
    Disks(Vec<Disk>),
    /// The host's mapping of the disk was read-only.
    Writes(Disk),
    Sources(Vec<Network>),
    Portals(Vec<Network>),
    PlainText,
    NoAuthentication,
    /// A key that was not valid for the host becomes valid.
    Key,
}

/// A disk, with its name for messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Disk {
    pub(crate) id: LuId,
    name: String,
}

impl Disk {
    fn new(map: &LusMap, id: LuId) -> Self {
        Self { id, name: map.lu_name(&id) }
    }
}

/// Lists the ways in which `after` gives more access than `before`.
pub(crate) fn widenings(before: &Access<'_>, after: &Access<'_>) -> Vec<Widening> {
    let mut found = Vec::new();
    for new in after.map.targets() {
        let Some(old) = before.map.target(&new.iqn) else { continue };
        if new.open && !old.open {
            found.push(Widening::Opened(new.iqn.clone()));
        }
        if is_loosened(&old.allow, &new.allow) {
            found.push(Widening::TargetSources(new.iqn.clone(), old.allow.clone()));
        }
    }
    let is_writable = |old: &&Lu| old.read_only && after.map.lu(&old.id).is_some_and(|new| !new.read_only);
    let disks = before.map.lus().filter(is_writable);
    found.extend(disks.map(|old| Widening::DiskWritable(Disk::new(before.map, old.id))));

    let mut changed_shared = BTreeMap::new();
    for &(target, host) in before.named_hosts().union(&after.named_hosts()) {
        // The REST API's placeholder only reserves LUNs, and nobody knows its secret.
        if host.is_some_and(|host| host.as_str() == PLACEHOLDER_IQN) {
            continue;
        }
        let Some(new) = after.grant(target, host) else { continue };
        let (old_keys, new_keys) = (before.keys(target, host), after.keys(target, host));
        let gains = match before.grant(target, host) {
            Some(old) => {
                let shared = changed_shared.entry(target).or_insert_with(|| changed_shared_disks(&old, &new));
                gains(after.map, shared, (&old, &old_keys), (&new, &new_keys))
            }
            None => admission(after.map, &old_keys, (&new, &new_keys)),
        };
        let widening = |gain| Widening::Host { target: target.clone(), host: host.cloned(), gain };
        found.extend(gains.into_iter().map(widening));
    }
    found
}

/// Whether the rule `new` allows an address outside the networks of `old`. An empty rule allows all.
fn is_loosened(old: &[Network], new: &[Network]) -> bool {
    let is_kept = !new.is_empty() && new.iter().all(|new| old.iter().any(|old| old.covers(new)));
    !old.is_empty() && !is_kept
}

fn has_new_chap(old: &Keys<'_>, new: &Keys<'_>) -> bool {
    new.chap.is_some_and(|new| !new.is_lock() && old.chap.is_none_or(|old| old.initiator != new.initiator))
}

fn has_new_tls_key(old: &Keys<'_>, new: &Keys<'_>) -> bool {
    new.tls.iter().any(|key| !old.tls.contains(key))
}

/// The gains of a host that was not admitted.
fn admission(map: &LusMap, old_keys: &Keys<'_>, (new, new_keys): (&Grant<'_>, &Keys<'_>)) -> Vec<Gain> {
    let disks = BTreeSet::from_iter(new.shared.keys().chain(new.own.keys()));
    let mut gains = vec![Gain::Admission(disks.into_iter().map(|lu| Disk::new(map, *lu)).collect())];
    // Removing a host or its TLS requirement removes its keys. If they are still stored, the entry was lost instead.
    if !old_keys.tls.is_empty() && !new.requires_tls {
        gains.push(Gain::PlainText);
    }
    if has_new_chap(old_keys, new_keys) || has_new_tls_key(old_keys, new_keys) {
        gains.push(Gain::Key);
    }
    gains
}

/// The disks that all hosts of a target have, and that are new or have another mode.
fn changed_shared_disks(old: &Grant<'_>, new: &Grant<'_>) -> Vec<LuId> {
    new.shared.iter().filter(|(lu, writes)| old.shared.get(lu) != Some(writes)).map(|(lu, _)| *lu).collect()
}

/// The gains of a host that stays admitted.
fn gains(
    map: &LusMap,
    changed_shared: &[LuId],
    (old, old_keys): (&Grant<'_>, &Keys<'_>),
    (new, new_keys): (&Grant<'_>, &Keys<'_>),
) -> Vec<Gain> {
    let candidates = BTreeSet::from_iter(new.own.keys().chain(changed_shared));
    let (mut gains, mut disks) = (Vec::new(), Vec::new());
    for lu in candidates {
        match (old.may_write(lu), new.may_write(lu)) {
            (None, _) => disks.push(Disk::new(map, *lu)),
            (Some(false), Some(true)) => gains.push(Gain::Writes(Disk::new(map, *lu))),
            _ => {}
        }
    }
    if !disks.is_empty() {
        gains.push(Gain::Disks(disks));
    }
    if is_loosened(old.sources, new.sources) {
        gains.push(Gain::Sources(old.sources.to_vec()));
    }
    if is_loosened(old.portals, new.portals) {
        gains.push(Gain::Portals(old.portals.to_vec()));
    }
    if old.requires_tls && !new.requires_tls {
        gains.push(Gain::PlainText);
    }
    if old_keys.chap.is_some() && new_keys.chap.is_none() {
        gains.push(Gain::NoAuthentication);
    }
    // A first key only restricts a host that needed none.
    if (old_keys.chap.is_some() && has_new_chap(old_keys, new_keys))
        || (old.requires_tls && has_new_tls_key(old_keys, new_keys))
    {
        gains.push(Gain::Key);
    }
    gains
}

impl Widening {
    /// The gain, if the widening concerns one host.
    pub(crate) fn gain(&self) -> Option<&Gain> {
        match self {
            Self::Host { gain, .. } => Some(gain),
            Self::Opened(_) | Self::TargetSources(..) | Self::DiskWritable(_) => None,
        }
    }

    /// Whether a restriction ends, as opposed to a host, a disk or a key being added.
    pub(crate) fn ends_protection(&self) -> bool {
        !matches!(self.gain(), Some(Gain::Admission(_) | Gain::Disks(_) | Gain::Key))
    }

    /// The protection that ends, or the access that is added.
    pub(crate) fn object(&self) -> String {
        let rule = |networks: &[Network]| Vec::from_iter(networks.iter().map(Network::to_string)).join(" ");
        let names = |disks: &[Disk]| Vec::from_iter(disks.iter().map(|it| it.name.as_str())).join(", ");
        let (target, host, gain) = match self {
            Self::Opened(target) => {
                return format!("the restriction of target '{target}' to its listed hosts");
            }
            Self::TargetSources(target, old) => {
                return format!("the address rule {} of target '{target}'", rule(old));
            }
            Self::DiskWritable(disk) => return format!("the read-only mode of {}", disk.name),
            Self::Host { target, host, gain } => (target, host, gain),
        };
        let host = host.as_ref().map_or_else(|| "any host".to_owned(), |host| format!("host '{host}'"));
        let whose = format!("{host} of target '{target}'");
        match gain {
            Gain::Admission(disks) if disks.is_empty() => whose,
            Gain::Admission(disks) | Gain::Disks(disks) => format!("{whose} to {}", names(disks)),
            Gain::Writes(disk) => {
                format!("the read-only mapping of {} in target '{target}' for {host}", disk.name)
            }
            Gain::Sources(old) => format!("the address rule {} of {whose}", rule(old)),
            Gain::Portals(old) => format!("the portal restriction {} of {whose}", rule(old)),
            Gain::PlainText => format!("the TLS requirement of {whose}"),
            Gain::NoAuthentication => format!("the authentication of {whose}"),
            Gain::Key => format!("{whose} with a key that is not valid for it now"),
        }
    }
}

impl fmt::Display for Widening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.ends_protection() { "ends" } else { "admits" }, self.object())
    }
}

/// Lists `widenings` below `heading`, one in each line. The list is never cut, because the user confirms all of it.
pub(crate) fn list(heading: &str, widenings: &[Widening]) -> Option<String> {
    let lines = widenings.iter().map(|widening| format!("\n    {widening}"));
    (!widenings.is_empty()).then(|| format!("{heading}:{}", String::from_iter(lines)))
}
