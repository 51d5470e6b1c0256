//! Validation and updates of the portals that a daemon advertises to hosts.

use std::net::SocketAddr;

use super::current_up;
use crate::change::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::model::PORTALS_MAX;
use crate::value::id::{DaemonId, Epoch};

/// Checks the number of portals, and that each is an address that a host can connect to.
pub(super) fn validate(portals: &[SocketAddr]) -> Result<(), Refusal> {
    if portals.len() > PORTALS_MAX {
        return Err(Refusal::TooMany { what: "portals", limit: PORTALS_MAX });
    }
    match portals.iter().find(|portal| portal.ip().is_unspecified() || portal.port() == 0) {
        Some(portal) => Err(Refusal::Invalid {
            what: "portal",
            why: format!("{portal} is not an address that hosts can connect to"),
        }),
        None => Ok(()),
    }
}

/// Updates the portals of a daemon instance. `on_ceph_network` is the subset on the network that the daemon uses to
/// reach Ceph.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`], [`Refusal::Invalid`], [`Refusal::TooMany`].
pub fn announce(
    map: &LusMap,
    origin: &Origin,
    (id, up_from): (&DaemonId, Epoch),
    portals: &[SocketAddr],
    on_ceph_network: &[SocketAddr],
) -> Result<Change, Refusal> {
    validate(portals)?;
    if let Some(portal) = on_ceph_network.iter().find(|portal| !portals.contains(portal)) {
        return Err(Refusal::Invalid {
            what: "portal",
            why: format!("{portal} is not a portal of this daemon"),
        });
    }
    let mut instance = current_up(map, id, up_from)?.clone();
    let list: Vec<String> = portals.iter().map(ToString::to_string).collect();
    let message =
        format!("lus.{id} has portals {}", if list.is_empty() { "-".to_owned() } else { list.join(" ") });
    if instance.portals == portals && instance.ceph_portals == on_ceph_network {
        return Ok(Change::Already { message });
    }
    (instance.portals, instance.ceph_portals) = (portals.to_vec(), on_ceph_network.to_vec());
    let mut draft = Draft::new(map, origin);
    draft.put(&instance);
    draft.finish(message.clone(), message)
}

/// Updates the NVMe portals of a daemon instance.
///
/// # Errors
/// As [`announce`].
pub fn announce_nvme(
    map: &LusMap,
    origin: &Origin,
    (id, up_from): (&DaemonId, Epoch),
    portals: &[SocketAddr],
) -> Result<Change, Refusal> {
    validate(portals)?;
    let mut instance = current_up(map, id, up_from)?.clone();
    instance.nvme_portals = portals.to_vec();
    let mut draft = Draft::new(map, origin);
    draft.put(&instance);
    let message = format!("lus.{id} has NVMe portals {portals:?}");
    draft.finish(message.clone(), message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::DaemonInstance;
    use crate::testing::{id, map_of, start, then};

    #[test]
    fn announced_portals_are_stored_unless_invalid_or_sent_by_another_daemon_instance() {
        let map = map_of(&["a", "b"]);
        let a = start(&map, "a");
        let [near, far]: [SocketAddr; 2] =
            ["10.0.0.1:3260", "[2001:db8::1]:3260"].map(|p| p.parse().unwrap());
        let map =
            then(&map, 1, |map, origin| announce(map, origin, (&a.id, a.up_from), &[near, far], &[near]));
        let daemon = map.daemon(&id("a")).unwrap();
        assert_eq!((&daemon.portals[..], &daemon.ceph_portals[..]), (&[near, far][..], &[near][..]));
        let origin = crate::testing::origin(map.epoch().next(), crate::Timestamp(1));
        let again = |portals: &[SocketAddr], on_ceph_network: &[SocketAddr], up_from| {
            announce(&map, &origin, (&a.id, up_from), portals, on_ceph_network)
        };
        assert!(matches!(again(&[near, far], &[near], a.up_from), Ok(Change::Already { .. })));
        assert!(matches!(again(&[near], &[far], a.up_from), Err(Refusal::Invalid { .. })));
        assert!(matches!(
            again(&["0.0.0.0:1".parse().unwrap()], &[], a.up_from),
            Err(Refusal::Invalid { .. })
        ));
        assert!(matches!(again(&[near], &[], a.up_from.next()), Err(Refusal::Superseded { .. })));
    }

    #[test]
    fn record_writer_level_restores_a_daemons_writer_level_that_was_zeroed_in_the_map() {
        let map = map_of(&["a"]);
        let a = start(&map, "a");
        let dropped = DaemonInstance { writer: 0, ..map.daemon(&id("a")).unwrap().clone() };
        let old = then(&map, 1, |map, origin| {
            let mut draft = Draft::new(map, origin);
            draft.put(&dropped);
            draft.finish(String::new(), String::new())
        });
        assert_eq!(old.daemon(&id("a")).unwrap().writer, 0);
        let again =
            then(&old, 2, |map, origin| super::super::record_writer_level(map, origin, (&a.id, a.up_from)));
        assert_eq!(again.daemon(&id("a")), map.daemon(&id("a")));
    }
}
