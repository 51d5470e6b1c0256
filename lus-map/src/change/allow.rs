//! Address rules, which restrict logins and discovery to source networks: `lus target allow`, `lus host allow`.
//!
//! A login must satisfy both the target's rule and the host's. A host's rule therefore never widens access, and neither
//! does the removal of a host from a target that is not open.

use std::collections::BTreeSet;

use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
pub use crate::model::ALLOWED_MAX;
use crate::model::{Host, Target};
use crate::value::id::Iqn;
use crate::value::network::Network;

/// Sorts the networks and removes duplicates, as the map stores them.
///
/// # Errors
/// [`Refusal::TooMany`].
pub fn normalized(networks: &[Network]) -> Result<Vec<Network>, Refusal> {
    let networks: BTreeSet<Network> = networks.iter().copied().collect();
    if networks.len() > ALLOWED_MAX {
        return Err(Refusal::TooMany { what: "networks", limit: ALLOWED_MAX });
    }
    Ok(networks.into_iter().collect())
}

/// Returns the command's arguments for the map history, and the rule for the user's message.
fn describe(networks: &[Network]) -> (String, String) {
    let shown: Vec<String> = networks.iter().map(Network::to_string).collect();
    match shown.is_empty() {
        true => ("--off".to_owned(), "any address".to_owned()),
        false => (shown.join(" "), format!("{} only", shown.join(", "))),
    }
}

/// Restricts logins to `iqn` to the source addresses in `networks`. An empty list removes the restriction.
///
/// # Errors
/// [`Refusal::NoSuchTarget`], [`Refusal::TooMany`]; [`Refusal::FeatureNeedsUpgrade`] or [`Refusal::Upgrading`] while an
/// older daemon may read the map.
pub fn target(map: &LusMap, origin: &Origin, iqn: &Iqn, networks: &[Network]) -> Result<Change, Refusal> {
    let found = map.target(iqn).ok_or_else(|| Refusal::NoSuchTarget(iqn.clone()))?;
    let allow = normalized(networks)?;
    let (arguments, rule) = describe(&allow);
    let mut draft = Draft::new(map, origin);
    draft.put(&Target { allow, ..found.clone() });
    draft.finish(
        format!("target allow {iqn} {arguments}"),
        format!("target '{iqn}' accepts logins from {rule}"),
    )
}

/// Restricts the logins of one host to the source addresses in `networks`. An empty list removes the restriction.
///
/// # Errors
/// As [`target`]; [`Refusal::NoSuchHost`].
pub fn host(
    map: &LusMap,
    origin: &Origin,
    target: &Iqn,
    initiator: &Iqn,
    networks: &[Network],
) -> Result<Change, Refusal> {
    map.target(target).ok_or_else(|| Refusal::NoSuchTarget(target.clone()))?;
    let no_such = || Refusal::NoSuchHost { target: target.clone(), initiator: initiator.clone() };
    let found = map.host(target, initiator).ok_or_else(no_such)?;
    let allow = normalized(networks)?;
    let (arguments, rule) = describe(&allow);
    let mut draft = Draft::new(map, origin);
    draft.put(&Host { allow, ..found.clone() });
    draft.finish(
        format!("host allow {target} {initiator} {arguments}"),
        format!("host '{initiator}' of target '{target}' may log in from {rule}"),
    )
}

impl LusMap {
    /// Whether the address rules of `host` and of its target have no address in common, so that it cannot log in.
    pub fn address_rules_exclude(&self, host: &Host) -> bool {
        let of_target = self.target(&host.target).map_or(&[][..], |target| &target.allow);
        let is_shared = |own: &Network| of_target.iter().any(|network| network.overlaps(own));
        !of_target.is_empty() && !host.allow.is_empty() && !host.allow.iter().any(is_shared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::{self, together, upgrade};
    use crate::model::{ADDRESS_RULES, DaemonInstance};
    use crate::testing::{START, id, map_of, origin, then};

    fn names() -> (Iqn, Iqn) {
        ("iqn.2026-11.com.example:store".parse().unwrap(), "iqn.1994-05.com.redhat:web".parse().unwrap())
    }

    fn with_host() -> LusMap {
        let (store, web) = names();
        let map = then(&map_of(&["a"]), 0, |map, origin| change::target::create(map, origin, &store, false));
        then(&map, 0, |map, origin| change::host::add(map, origin, &store, &web))
    }

    fn networks(texts: &[&str]) -> Vec<Network> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn is_required(map: &LusMap) -> bool {
        map.meta().required_features.contains(ADDRESS_RULES)
    }

    #[test]
    fn map_requires_the_address_rule_feature_only_while_a_rule_exists() {
        let (store, web) = names();
        let lan = networks(&["2001:db8::/64", "192.0.2.7/24", "192.0.2.0/24"]);
        let map = then(&with_host(), 0, |map, origin| target(map, origin, &store, &lan));
        assert_eq!(map.target(&store).unwrap().allow, networks(&["192.0.2.0/24", "2001:db8::/64"]));
        let map = then(&map, 0, |map, origin| host(map, origin, &store, &web, &lan));
        let map = then(&map, 0, |map, origin| target(map, origin, &store, &[]));
        assert!(is_required(&map));
        assert!(!is_required(&then(&map, 0, |map, origin| change::host::remove(
            map, origin, &store, &web, false
        ))));
        assert!(!is_required(&then(&map, 0, |map, origin| change::target::remove(
            map, origin, &store, true
        ))));
    }

    #[test]
    fn address_rule_feature_stays_required_if_one_change_moves_the_only_rule_from_host_to_target() {
        let ((store, web), lan) = (names(), networks(&["192.0.2.0/24"]));
        let map = then(&with_host(), 0, |map, origin| host(map, origin, &store, &web, &lan));
        type Step<'a> = &'a dyn Fn(&LusMap, &Origin) -> Result<Change, Refusal>;
        let steps: [Step<'_>; 2] = [&|map, origin| host(map, origin, &store, &web, &[]), &|map, origin| {
            target(map, origin, &store, &lan)
        }];
        assert!(is_required(&then(&map, 0, |map, origin| together(map, origin, "apply", "done", steps))));
    }

    #[test]
    fn address_rules_are_refused_with_an_old_daemon_or_an_unfinished_upgrade() {
        let (store, lan) = (names().0, networks(&["192.0.2.0/24"]));
        let old = then(&with_host(), 0, |map, origin| {
            let mut draft = Draft::new(map, origin);
            draft.put(&DaemonInstance { writer: 6, ..map.daemon(&id("a")).unwrap().clone() });
            draft.finish(String::new(), String::new())
        });
        let refusal =
            |map: &LusMap| target(map, &origin(map.epoch().next(), START), &store, &lan).unwrap_err();
        assert!(refusal(&old).to_string().starts_with("address rules need LUS 0.3"), "{}", refusal(&old));
        assert_eq!(refusal(&then(&old, 0, upgrade::start)), Refusal::Upgrading);
    }

    #[test]
    fn host_is_excluded_if_its_allowed_networks_do_not_overlap_the_targets() {
        let (store, web) = names();
        let map =
            then(&with_host(), 0, |map, origin| target(map, origin, &store, &networks(&["10.0.0.0/16"])));
        for (own, is_excluded) in
            [("10.0.0.7", false), ("10.0.0.0/8", false), ("10.1.0.7", true), ("::/0", true)]
        {
            let map = then(&map, 0, |map, origin| host(map, origin, &store, &web, &networks(&[own])));
            assert_eq!(map.address_rules_exclude(map.host(&store, &web).unwrap()), is_excluded, "{own}");
        }
    }
}
