//! Restricts the portals that a host may use: `lus host portals`.
//!
//! While any restriction exists, the map requires a feature flag that daemons of older LUS versions lack. Those daemons
//! would accept the host on all of their portals.

use crate::model::portal::FloatingPortal;
use std::collections::BTreeSet;

use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::Entity;
pub use crate::model::NETWORKS_MAX;
use crate::model::{GROUP_WRITER, HOST_PORTALS, Host, HostGroup, Meta};
use crate::value::id::{DaemonId, GroupName, Iqn};
use crate::value::network::Network;

/// The host or group that a portal restriction applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestrictionScope {
    /// A single host. The host's own portal restriction overrides that of its group.
    Host(Iqn),
    /// All members of a group that have no restriction of their own.
    Group(GroupName),
}

/// Restricts logins to the portals in `networks`. An empty list removes the restriction.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::NoSuchHost`], [`Refusal::NoSuchGroup`], [`Refusal::TooMany`];
/// [`Refusal::NoPortal`] if no daemon has a portal in these networks; [`Refusal::OldDaemons`] while daemons are up that
/// would ignore the restriction.
pub fn bind(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    scope: &RestrictionScope,
    networks: &[Network],
) -> Result<Change, Refusal> {
    map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    let portals: Vec<Network> = networks.iter().copied().collect::<BTreeSet<_>>().into_iter().collect();
    if portals.len() > NETWORKS_MAX {
        return Err(Refusal::TooMany { what: "networks", limit: NETWORKS_MAX });
    }
    let up = || map.daemons().filter(|daemon| daemon.state.is_up());
    if !portals.is_empty() {
        let old: Vec<DaemonId> =
            up().filter(|daemon| daemon.writer < GROUP_WRITER).map(|daemon| daemon.id.clone()).collect();
        if !old.is_empty() {
            return Err(Refusal::OldDaemons(old));
        }
        if up().next().is_some() && !map.has_portal(target, &portals) {
            return Err(Refusal::NoPortal(portals));
        }
    }
    let mut draft = Draft::new(map, origin);
    let (command, whose) = match scope {
        RestrictionScope::Host(initiator) => {
            let no_such = || Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() };
            let host = map.host(target, initiator).ok_or_else(no_such)?;
            let mut host = Host { portals: portals.clone(), portals_of_group: false, ..host.clone() };
            host.update_min_writer();
            draft.put(&host);
            (format!("host portals {target} {initiator}"), format!("host '{initiator}'"))
        }
        RestrictionScope::Group(name) => {
            let no_such = || Refusal::NoSuchGroup { target: target.clone(), group: name.clone() };
            let group = map.group(target, name).ok_or_else(no_such)?;
            draft.put(&HostGroup { portals: portals.clone(), ..group.clone() });
            (format!("host group portals {target} {name}"), format!("host group '{name}'"))
        }
    };
    let shown: Vec<String> = portals.iter().map(Network::to_string).collect();
    let (words, message) = match shown.as_slice() {
        [] => ("--off".to_owned(), "all portals".to_owned()),
        shown => (shown.join(" "), format!("the portals in {} only", shown.join(", "))),
    };
    draft.finish(format!("{command} {words}"), format!("{whose} of target '{target}' may use {message}"))
}

impl LusMap {
    /// The networks whose portals `host` may use. Empty means unrestricted.
    pub fn portals_of<'a>(&'a self, host: &'a Host) -> &'a [Network] {
        let group = host.group.as_ref().filter(|_| host.portals.is_empty());
        group.and_then(|name| self.group(&host.target, name)).map_or(&host.portals, |group| &group.portals)
    }

    /// Whether one of these networks contains a floating portal, or a portal of a daemon that is up.
    pub(crate) fn has_portal(&self, target: &Iqn, networks: &[Network]) -> bool {
        if target.is_nqn() {
            let up = self.daemons().filter(|daemon| daemon.state.is_up());
            let mut portals = up.flat_map(|daemon| &daemon.nvme_portals).peekable();
            // NVMe portals do not float, and are unknown until the daemons have seen the first subsystem.
            return portals.peek().is_none()
                || portals.any(|portal| networks.iter().any(|network| network.contains(portal.ip())));
        }
        let up = self.daemons().filter(|daemon| daemon.state.is_up());
        let floating = self.floating_portals().map(FloatingPortal::socket);
        up.flat_map(|daemon| daemon.portals.iter().copied())
            .chain(floating)
            .any(|portal| networks.iter().any(|network| network.contains(portal.ip())))
    }

    /// Whether any host or group has a portal restriction.
    pub(crate) fn binds_portals(&self) -> bool {
        self.all_hosts().any(|host| !host.portals.is_empty())
            || self.all_groups().any(|group| !group.portals.is_empty())
    }
}

impl Draft<'_> {
    /// Keeps the `HOST_PORTALS` feature flag set exactly while some host or group has a portal restriction. Runs for
    /// every change.
    pub(super) fn require_portals(&mut self) {
        let binds = |key: &Key, raw: &[u8]| match key {
            Key::Host(_) => Host::from_bytes(raw).is_ok_and(|host| !host.portals.is_empty()),
            Key::Group(_) => HostGroup::from_bytes(raw).is_ok_and(|group| !group.portals.is_empty()),
            _ => false,
        };
        let required = self.map.meta().required_features.contains(HOST_PORTALS);
        let new = self.changes.iter().any(|(key, new)| new.as_deref().is_some_and(|raw| binds(key, raw)));
        let touched = self.changes.keys().any(|key| matches!(key, Key::Host(_) | Key::Group(_)));
        if new == required || (required && !touched) {
            return;
        }
        let stays = |key: Key| !self.changes.contains_key(&key);
        let left = !new
            && (self.map.all_hosts().any(|host| !host.portals.is_empty() && stays(Key::Host(host.key())))
                || self
                    .map
                    .all_groups()
                    .any(|group| !group.portals.is_empty() && stays(Key::Group(group.key()))));
        if left {
            return;
        }
        let new_meta = self.changes.get(&Key::Meta).and_then(|raw| Meta::from_bytes(raw.as_deref()?).ok());
        let mut meta = new_meta.unwrap_or_else(|| self.map.meta().clone());
        if new {
            meta.required_features.insert(HOST_PORTALS.to_owned());
        } else {
            meta.required_features.remove(HOST_PORTALS);
        }
        self.put(&meta);
    }
}
