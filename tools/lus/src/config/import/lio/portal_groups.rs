//! Merges the portal groups of a LIO target, through which hosts could log in, into one LUS target.

use std::collections::BTreeSet;
use std::net::IpAddr;

use lus_map::{Iqn, command};

use super::{Portal, PortalGroup, Target};
use crate::config::import::json;
use crate::config::import::plan::Plan;

const ISCSI_PORT: u64 = 3260;
/// The networks from which a portal on a loopback address can be reached, sorted.
const LOOPBACK: [&str; 2] = ["127.0.0.0/8", "::1"];
/// The login keys that administrators change, with LIO's defaults.
const LOGIN_KEYS: [(&str, &str); 10] = [
    ("HeaderDigest", "CRC32C,None"),
    ("DataDigest", "CRC32C,None"),
    ("MaxConnections", "1"),
    ("ErrorRecoveryLevel", "0"),
    ("InitialR2T", "Yes"),
    ("ImmediateData", "Yes"),
    ("MaxOutstandingR2T", "1"),
    ("MaxRecvDataSegmentLength", "8192"),
    ("FirstBurstLength", "65536"),
    ("MaxBurstLength", "262144"),
];

impl Portal {
    fn ip(&self) -> Option<IpAddr> {
        // LIO writes IPv6 addresses in brackets.
        self.ip_address.trim_matches(['[', ']']).parse().ok()
    }
}

impl PortalGroup {
    /// Whether the group is in demo mode, in which initiators need no ACL.
    pub(super) fn is_open(&self) -> bool {
        self.attributes.is_on("generate_node_acls")
    }

    /// Whether no other machine could reach the group's portals.
    fn is_local(&self) -> bool {
        self.portals
            .as_ref()
            .is_some_and(|all| all.iter().all(|portal| portal.ip().is_some_and(|ip| ip.is_loopback())))
    }

    /// The settings that differ from LIO's defaults and that LUS does not import, as `NAME=VALUE`.
    fn settings(&self) -> Vec<String> {
        let changed = |(key, default): &(&str, &str)| {
            self.parameters.text(key).filter(|value| value != default).map(|value| format!("{key}={value}"))
        };
        let mut settings: Vec<String> = LOGIN_KEYS.iter().filter_map(changed).collect();
        for portal in self.portals.iter().flatten() {
            let port = json::as_number(&portal.port.0).filter(|port| *port != ISCSI_PORT);
            settings.extend(port.map(|port| format!("port={port}")));
            settings.extend(portal.iser.then(|| "iser=true".to_owned()));
        }
        settings
    }
}

/// Adds a LIO target to the import plan. Returns its IQN and the portal groups to import, or `None` if the target is
/// skipped.
pub(super) fn add_target<'a>(plan: &mut Plan, found: &'a Target) -> Option<(Iqn, Vec<&'a PortalGroup>)> {
    let what = format!("target '{}'", found.wwn);
    if found.fabric != "iscsi" {
        plan.skip(what, format!("LUS supports only iSCSI, not {}", found.fabric));
        return None;
    }
    let is_local = found.tpgs.iter().all(|group| !group.enable || group.is_local());
    let obstacle = |group: &PortalGroup| match () {
        () if !group.enable => Some("it was disabled"),
        () if group.portals.as_ref().is_some_and(Vec::is_empty) => Some("it had no portal"),
        () if group.is_local() && !is_local => Some("it had only loopback portals"),
        () => None,
    };
    let groups: Vec<&PortalGroup> = found.tpgs.iter().filter(|group| obstacle(group).is_none()).collect();
    if groups.is_empty() {
        let why = found.tpgs.iter().find_map(obstacle).unwrap_or("it had no portal group");
        plan.skip(
            what,
            format!("{why}; to create it anyway: {}", command!("lus target create {}", found.wwn)),
        );
        return None;
    }
    let target = plan.target(&found.wwn, groups.iter().any(|group| group.is_open()))?;
    for (tag, why) in found.tpgs.iter().filter_map(|group| Some((group.tag, obstacle(group)?))) {
        plan.skip(
            format!("portal group {tag} of {what}"),
            format!("{why}, so its ACLs and LUNs give no access"),
        );
    }
    if groups.len() > 1 {
        let tags: Vec<String> = groups.iter().map(|group| group.tag.to_string()).collect();
        plan.change(
            format!("portal groups {} of {what}", tags.join(", ")),
            "they are merged: on every portal, a host gets the LUNs of all its ACLs",
        );
    }
    let settings: BTreeSet<String> = groups.iter().flat_map(|group| group.settings()).collect();
    plan.settings(what.clone(), &Vec::from_iter(settings));
    let portals = || groups.iter().filter_map(|group| group.portals.as_ref()).flatten();
    let has_wildcard = portals().filter_map(Portal::ip).any(|ip| ip.is_unspecified());
    if is_local {
        plan.allow.insert(target.clone(), LOOPBACK.map(|network| network.parse().expect("a network")).into());
        let allow = command!("lus target allow {} NETWORK...", target);
        plan.change(
            format!("portals of {what}"),
            format!("it had only loopback portals, so it admits only initiators on a LUS node; to admit others: {allow}"),
        );
    } else if !has_wildcard && groups.iter().all(|group| group.portals.is_some()) {
        plan.portals(&target, &portals().map(|portal| portal.ip_address.clone()).collect());
    }
    Some((target, groups))
}
