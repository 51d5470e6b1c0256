//! Changes by a daemon that has lost, or regained, its links to all other daemons.
//!
//! A self-isolated daemon is marked as `leaving`, so leaders of all versions give it neither LUs nor floating portals.

use super::current_up;
use super::standing::hand_over;
use crate::change::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::events::STORED_SELF_ISOLATION_SUFFIX;
use crate::model::DaemonInstance;
use crate::model::flag::Flag;
use crate::model::key::InstanceKey;

/// Whether the other daemons could serve every LU and floating portal that `me` could, wherever it is placed.
pub fn is_dispensable(map: &LusMap, me: &InstanceKey) -> bool {
    let others = || map.daemons().filter(|other| other.id != me.id && other.is_eligible());
    let mut lus = map.placements().filter(|placement| !placement.refused.contains(me));
    let daemon = map.instance(&me.id, me.up_from);
    let mut portals =
        map.floating_portals().filter(|portal| daemon.is_some_and(|me| portal.is_reachable_from(me)));
    others().next().is_some()
        && lus.all(|placement| others().any(|other| !placement.refused.contains(&other.key())))
        && portals.all(|portal| others().any(|other| portal.can_move_to(other)))
}

/// Hands over the LUs and floating portals of `me`, which reaches no other daemon, if that helps hosts. Repeat until
/// the result is `Change::Already`.
///
/// It helps if a majority of the daemons remains, if hosts depend on forwarding because they use floating portals, or
/// if `me` has `lost_hosts` too. Two daemons that only have multipath hosts both keep serving. Map changes are
/// serialized, so one daemon remains even if all ask at once.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`].
pub fn self_isolate(
    map: &LusMap,
    origin: &Origin,
    me: &InstanceKey,
    lost_hosts: bool,
) -> Result<Change, Refusal> {
    let up = || map.daemons().filter(|daemon| daemon.state.is_up());
    let remaining = up().filter(|other| other.id != me.id && !other.leaving).count();
    let helps = 2 * remaining > up().count() || map.floating_portals().next().is_some() || lost_hosts;
    if !helps || map.is_set(Flag::NoFailover) || !is_dispensable(map, me) {
        return Ok(Change::Already { message: format!("lus.{} keeps its paths", me.id) });
    }
    hand_over(map, origin, (&me.id, me.up_from), format!("lus.{} {STORED_SELF_ISOLATION_SUFFIX}", me.id))
}

/// Ends the self-isolation of `me`. The rebalancer then returns its LUs and floating portals.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`].
pub fn rejoin(map: &LusMap, origin: &Origin, me: &InstanceKey) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    draft.put(&DaemonInstance { leaving: false, ..current_up(map, &me.id, me.up_from)?.clone() });
    let message = format!("lus.{} serves again", me.id);
    draft.finish(message.clone(), message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::flags;
    use crate::testing::{START, led_by, map_of, origin, start, then, with_units};

    fn self_isolates(map: &LusMap, id: &str, lost_hosts: bool) -> bool {
        let change = self_isolate(map, &origin(map.epoch(), START), &start(map, id), lost_hosts);
        matches!(change, Ok(Change::Make { .. }))
    }

    fn after_self_isolation(map: &LusMap, id: &str) -> LusMap {
        then(map, 0, |map, origin| self_isolate(map, origin, &start(map, id), true))
    }

    #[test]
    fn only_a_minority_self_isolates_while_it_has_hosts_and_the_last_daemon_never_does() {
        let map = with_units(&led_by(&map_of(&["a", "b", "c"]), "a"), 9);
        assert!(self_isolates(&map, "a", false));
        let map = after_self_isolation(&map, "a");
        assert!(!self_isolates(&map, "b", false));
        let map = after_self_isolation(&map, "b");
        assert!(map.placements().all(|placement| placement.owner.as_str() == "c"));
        assert!(!self_isolates(&map, "c", true));
        let map = then(&map, 0, |map, origin| rejoin(map, origin, &start(map, "a")));
        assert!(self_isolates(&map, "c", true));
    }

    #[test]
    fn no_daemon_self_isolates_under_nofailover() {
        let map = led_by(&map_of(&["a", "b", "c"]), "a");
        let map = then(&map, 0, |map, origin| flags::set(map, origin, Flag::NoFailover));
        assert!(!self_isolates(&map, "a", true));
    }
}
