//! Automatic assignment of LUs to daemons (placement): initial assignment, failover and rebalancing.
//!
//! | function | caller | LUs affected | limit per increment |
//! |---|---|---|---|
//! | [`place_unplaced`] | any | LUs without a placement | [`PLACED_PER_STEP_MAX`] |
//! | [`failover`] | the leader | LUs whose owner is not up | [`PLACED_PER_STEP_MAX`] |
//! | [`rebalance`] | the leader | LUs not on their preferred daemon (rate-limited) | [`REBALANCED_PER_STEP_MAX`] |

use std::time::Duration;

use super::leader::require_leader;
use super::{Change, Draft, Refusal, daemon};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::placement::EligibleDaemons;
use crate::model::flag::Flag;
use crate::model::key::InstanceKey;
use crate::model::{BASE_WRITER, Backend, DaemonInstance, Placement, PlacementReason, REFUSED_MAX};
use crate::value::id::{DaemonId, LuId};

/// Maximum number of LUs assigned to daemons in one map change. Together with the other keys that a daemon's
/// registration writes, this stays below [`CHANGES_MAX`](crate::increment::CHANGES_MAX). Any remaining LUs need another
/// change.
pub const PLACED_PER_STEP_MAX: usize = 2048;
/// Maximum number of LUs moved in one rebalancing step.
pub const REBALANCED_PER_STEP_MAX: usize = 8;
/// Minimum interval between rebalancing steps.
pub const REBALANCE_PAUSE: Duration = Duration::from_secs(5);
/// How long a daemon must have been up before the rebalancer moves LUs to it.
pub const FAILBACK_UP: Duration = Duration::from_secs(60);

pub(super) fn place(draft: &mut Draft<'_>, lu: LuId, owner: &DaemonId, reason: PlacementReason) {
    let (since, moved) = (draft.epoch(), draft.when());
    let owner = owner.clone();
    draft.put(&Placement {
        min_writer: BASE_WRITER,
        lu,
        owner,
        since,
        reason,
        pinned: false,
        pin: None,
        moved,
        refused: Vec::new(),
    });
}

/// Assigns an LU to a new owner. If the LU is pinned to a daemon, the pin is kept.
pub(super) fn replace(draft: &mut Draft<'_>, from: &Placement, to: &DaemonId, reason: PlacementReason) {
    let (since, moved) = (draft.epoch(), draft.when());
    draft.put(&Placement { owner: to.clone(), since, reason, moved, ..from.clone() });
}

/// Assigns up to [`PLACED_PER_STEP_MAX`] LUs that have no owner to daemons that are up and in. Repeat until
/// [`LusMap::unplaced`] is empty.
///
/// # Errors
/// [`Refusal::TooOld`] if the map requires a newer version of LUS.
pub fn place_unplaced(map: &LusMap, origin: &Origin) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    for lu in map.unplaced().take(PLACED_PER_STEP_MAX) {
        let Some(owner) = map.lu(lu).and_then(|lu| map.choose_owner(lu)) else { break };
        place(&mut draft, *lu, owner, PlacementReason::Registered);
    }
    match draft.len() {
        0 => Ok(Change::Already { message: "nothing to place".to_owned() }),
        units => {
            let units = super::units(units);
            draft.finish(format!("place {units}"), format!("placed {units}"))
        }
    }
}

/// Reassigns up to [`PLACED_PER_STEP_MAX`] LUs from the daemons for which `from` returns true to the daemons in
/// `takers`. Returns the number moved.
pub(super) fn evacuate(
    map: &LusMap,
    draft: &mut Draft<'_>,
    from: impl Fn(&DaemonId) -> bool,
    takers: &EligibleDaemons<'_>,
    reason: PlacementReason,
) -> usize {
    let units = map.placements().filter(|placement| from(&placement.owner)).take(PLACED_PER_STEP_MAX);
    let mut moved = 0;
    for placement in units {
        let Some(owner) = takers.preferred(placement) else { break };
        replace(draft, placement, owner, reason);
        moved += 1;
    }
    moved
}

/// Records that the daemon instance `me` cannot serve these LUs, and reassigns them.
///
/// Each LU goes to an eligible daemon that has not reported the same for it, preferably the current holder of the LU's
/// lock, which is already serving it. Failing that, the LU goes to the lock holder even if that daemon is marked out.
/// If there is no candidate, the LU keeps its owner. An LU is not moved back to `me` until [`accept`] is called.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`].
pub fn refuse(
    map: &LusMap,
    origin: &Origin,
    me: &InstanceKey,
    units: &[(LuId, Option<DaemonId>)],
    why: &str,
) -> Result<Change, Refusal> {
    daemon::current_up(map, &me.id, me.up_from)?;
    let takers = EligibleDaemons::excluding(map, |id| *id == me.id);
    let mut draft = Draft::new(map, origin);
    for (lu, holder) in units.iter().take(PLACED_PER_STEP_MAX) {
        let Some(at) = map.placement(lu).filter(|at| at.owner == me.id) else { continue };
        let mut next = at.clone();
        next.refused.retain(|start| start != me && map.instance(&start.id, start.up_from).is_some());
        next.refused.truncate(REFUSED_MAX - 1);
        next.refused.push(me.clone());
        let holder = holder.as_ref().and_then(|id| map.daemon(id)).filter(|holder| {
            holder.id != me.id && holder.state.is_up() && !next.refused.contains(&holder.key())
        });
        let to = match (holder, takers.preferred_capable(&next)) {
            (Some(holder), _) if holder.is_eligible() => Some(&holder.id),
            (_, Some(other)) => Some(other),
            (Some(holder), None) if !holder.leaving => Some(&holder.id),
            _ => None,
        };
        match to {
            Some(to) => replace(&mut draft, &next, to, PlacementReason::Refused),
            None if at.refused.contains(me) => {}
            None => draft.put(&next),
        }
    }
    match draft.len() {
        0 => Ok(Change::Already { message: "nothing to refuse".to_owned() }),
        units => {
            let message = format!("lus.{} cannot serve {}", me.id, super::units(units));
            draft.finish(format!("{message}: {why}"), message)
        }
    }
}

/// Records that the daemon instance `me` can serve these LUs again, after it reported that it could not.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn accept(map: &LusMap, origin: &Origin, me: &InstanceKey, units: &[LuId]) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    for lu in units.iter().take(PLACED_PER_STEP_MAX) {
        if let Some(at) = map.placement(lu).filter(|at| at.refused.contains(me)) {
            let mut next = at.clone();
            next.refused.retain(|start| start != me);
            draft.put(&next);
        }
    }
    match draft.len() {
        0 => Ok(Change::Already { message: "nothing was refused".to_owned() }),
        units => {
            let message = format!("lus.{} can serve {} again", me.id, super::units(units));
            draft.finish(message.clone(), message)
        }
    }
}

/// Moves up to [`PLACED_PER_STEP_MAX`] LUs whose owner is not up to daemons that are up and in. Leader only. Repeat
/// until the result is `Change::Already`.
///
/// This covers LUs left over by [`declare_down`](super::daemon::declare_down), LUs left by a daemon that shut down, and
/// LUs that were waiting for any daemon to come up. Does nothing while `nofailover` is set.
///
/// # Errors
/// [`Refusal::NotLeader`].
pub fn failover(map: &LusMap, origin: &Origin) -> Result<Change, Refusal> {
    require_leader(map, origin)?;
    if map.is_set(Flag::NoFailover) {
        return Ok(Change::Already { message: "nofailover is set".to_owned() });
    }
    let mut draft = Draft::new(map, origin);
    let not_up = |id: &DaemonId| !map.daemon(id).is_some_and(|daemon| daemon.state.is_up());
    match evacuate(map, &mut draft, not_up, &EligibleDaemons::new(map), PlacementReason::Failover) {
        0 => Ok(Change::Already { message: "nothing to fail over".to_owned() }),
        units => {
            let units = super::units(units);
            draft.finish(format!("failover of {units}"), format!("failover of {units}"))
        }
    }
}

/// Moves up to [`REBALANCED_PER_STEP_MAX`] LUs to their preferred daemon: the pinned one, or else the one chosen by the
/// placement hash. Leader only. `origin.when` is the current time.
///
/// Nothing moves within [`REBALANCE_PAUSE`] of the previous step, while `nomove` is set, or to a daemon that is
/// flapping or has been up for less than [`FAILBACK_UP`]. A manually moved LU stays while its owner is eligible. A
/// `ram:` LU stays while its owner is up, because its data exists only there.
///
/// # Errors
/// [`Refusal::NotLeader`].
pub fn rebalance(map: &LusMap, origin: &Origin) -> Result<Change, Refusal> {
    require_leader(map, origin)?;
    if map.is_set(Flag::NoMove) {
        return Ok(Change::Already { message: "nomove is set".to_owned() });
    }
    let recent = |placement: &Placement| {
        placement.reason == PlacementReason::Rebalanced
            && placement.moved.distance(origin.when) < REBALANCE_PAUSE
    };
    if map.placements().any(recent) {
        return Ok(Change::Already { message: "logical units were moved recently".to_owned() });
    }
    let takers = EligibleDaemons::new(map);
    let settled = |id: &DaemonId| map.daemon(id).is_some_and(|daemon| is_stable(map, daemon, origin));
    let moves = map.placements().filter_map(|placement| {
        let wanted = misplaced(map, placement, &takers)?;
        (settled(wanted) && !map.bars_failback(wanted, &placement.lu)).then_some((placement, wanted))
    });
    let mut draft = Draft::new(map, origin);
    for (placement, wanted) in moves.take(REBALANCED_PER_STEP_MAX) {
        replace(&mut draft, placement, wanted, PlacementReason::Rebalanced);
    }
    match draft.len() {
        0 => Ok(Change::Already { message: "nothing to move".to_owned() }),
        units => {
            let units = super::units(units);
            draft.finish(format!("rebalance {units}"), format!("rebalance of {units}"))
        }
    }
}

/// Returns the daemon that the rebalancer should move the LU to, if any. Only LUs whose owner is up are considered.
fn misplaced<'a>(
    map: &LusMap,
    placement: &'a Placement,
    takers: &EligibleDaemons<'a>,
) -> Option<&'a DaemonId> {
    let owner = map.daemon(&placement.owner).filter(|owner| owner.state.is_up())?;
    if matches!(map.lu(&placement.lu)?.backend, Backend::Ram { .. }) {
        return None;
    }
    let stays = placement.reason == PlacementReason::Moved && placement.pin.is_none() && owner.is_eligible();
    if stays {
        return None;
    }
    takers.preferred_capable(placement).filter(|wanted| **wanted != placement.owner)
}

/// Whether a daemon has been stable long enough for the rebalancer to move LUs to it.
pub(super) fn is_stable(map: &LusMap, daemon: &DaemonInstance, origin: &Origin) -> bool {
    let up_long = daemon.registered.distance(origin.when) >= FAILBACK_UP;
    let held_back = daemon.is_flapping(origin.when) && !map.is_set(Flag::NoOut);
    up_long && !held_back
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::increment::CHANGES_MAX;
    use crate::testing::{START, id, led_by, map_of, origin, start, then, with_units, without};
    use crate::value::time::Timestamp;

    fn counts(map: &LusMap) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        map.placements().for_each(|p| *counts.entry(p.owner.as_str()).or_insert(0) += 1);
        counts
    }

    /// Runs one rebalance step as the leader, `ms` after `START`. Returns the number of LUs moved.
    fn balance(map: &mut LusMap, ms: u64) -> usize {
        let origin = origin(map.epoch().next(), Timestamp(START.0 + ms * 1000))
            .with_leader_term(map.meta().leader_term);
        match rebalance(map, &origin).unwrap() {
            Change::Already { .. } => 0,
            Change::Make { increment, .. } => {
                *map = map.apply(&increment).unwrap();
                increment.changes.len()
            }
        }
    }

    #[test]
    fn rebalance_moves_lus_in_limited_batches() {
        let mut map = with_units(&led_by(&map_of(&["a"]), "a"), 60);
        map = crate::testing::registered(&map, "b", crate::testing::addr("b"));
        assert_eq!(balance(&mut map, 59_999), 0, "not up for long enough");
        let mut steps = Vec::new();
        for ms in (60_000..120_000).step_by(500) {
            let moved = balance(&mut map, ms);
            if moved > 0 {
                steps.push((ms, moved));
            }
        }
        assert!(
            steps[..steps.len() - 1].iter().all(|(_, moved)| *moved == REBALANCED_PER_STEP_MAX),
            "{steps:?}"
        );
        assert!(steps.windows(2).all(|pair| pair[1].0 - pair[0].0 == 5_000), "{steps:?}");
        let wanted = |p: &Placement| *EligibleDaemons::new(&map).preferred(p).unwrap() == p.owner;
        assert!(map.placements().all(wanted), "each LU is on its preferred owner");
        assert!((20..40).contains(&counts(&map)["b"]), "{:?}", counts(&map));
    }

    #[test]
    fn lu_moves_off_a_daemon_that_cannot_serve_it_unless_no_other_daemon_is_available() {
        let map = with_units(&led_by(&map_of(&["a", "b", "c"]), "a"), 30);
        let lus_of = |map: &LusMap, name| -> Vec<LuId> {
            map.placements().filter(|at| at.owner == id(name)).map(|at| at.lu).collect()
        };
        let (lus_of_b, b) = (lus_of(&map, "b"), start(&map, "b"));
        assert!(lus_of_b.len() > 3);
        // Daemon b reports that it cannot serve any of its LUs. The report names no holder for the first LU, and daemon
        // a as the holder of the others.
        let units: Vec<_> =
            lus_of_b.iter().enumerate().map(|(n, lu)| (*lu, (n > 0).then(|| id("a")))).collect();
        let refuse_all = |map: &LusMap, origin: &Origin| refuse(map, origin, &b, &units, "no caps");
        let mut refused = then(&map, 0, refuse_all);
        assert_eq!(lus_of(&refused, "b"), []);
        assert!(
            lus_of_b[1..].iter().all(|lu| refused.placement(lu).unwrap().owner == id("a")),
            "the LUs return to their holder"
        );
        for ms in (60_000..200_000).step_by(5000) {
            balance(&mut refused, ms);
        }
        assert_eq!(lus_of(&refused, "b"), [], "refused LUs do not move back");
        // When daemon c fails, the LUs that daemon b could not serve do not go to b, because daemon a is available.
        let failed = without(&refused, "c");
        assert!(!lus_of(&failed, "b").iter().any(|lu| lus_of_b.contains(lu)));
        // Rebalancing moves the LUs back to daemon b once b reports that it can serve them again, or restarts.
        let mut accepted = then(&refused, 0, |map, origin| accept(map, origin, &b, &lus_of_b));
        let mut registered = crate::testing::registered(&refused, "b", "10.0.0.9:0/9".parse().unwrap());
        for map in [&mut accepted, &mut registered] {
            for ms in (60_000..200_000).step_by(5000) {
                balance(map, ms);
            }
            assert_eq!(lus_of(map, "b"), lus_of_b);
        }
        // With daemon c down and daemon a drained, the LUs stay on b although it reports that it cannot serve them.
        // Repeating the report does not change the map.
        let mut alone = without(&map, "c");
        alone = then(&alone, 0, |map, origin| daemon::drain(map, origin, &id("a")));
        let left: Vec<_> = lus_of(&alone, "b").into_iter().map(|lu| (lu, None)).collect();
        alone = then(&alone, 0, |map, origin| refuse(map, origin, &b, &left, "no caps"));
        assert_eq!(lus_of(&alone, "b").len(), 30);
        let again = refuse(&alone, &origin(alone.epoch().next(), START), &b, &left, "no caps").unwrap();
        assert!(matches!(again, Change::Already { .. }));
    }

    #[test]
    fn failover_or_drain_of_many_lus_is_split_into_several_map_changes() {
        // Build a map in which daemon b owns more LUs than two map changes can move. Then declare b down.
        let map = led_by(&map_of(&["a", "b", "c"]), "a");
        let mut raw: Vec<(String, Vec<u8>)> =
            map.raw_entries().map(|(key, raw)| (key.to_string(), raw.to_vec())).collect();
        let one = with_units(&map, 1);
        let (lu, place) = (one.lus().next().unwrap(), one.placements().next().unwrap());
        let count = PLACED_PER_STEP_MAX * 2 + 10;
        for n in 0..count as u128 {
            use crate::map::wire::Entity;
            let name = format!("v{n}").parse().unwrap();
            let mut lu = lu.clone();
            (lu.id, lu.serial) = (LuId(uuid::Uuid::from_u128(n)), n.to_string());
            lu.backend = Backend::Null { name, size_bytes: 4096 };
            let place = Placement { lu: lu.id, owner: id("b"), since: map.epoch(), ..place.clone() };
            raw.push((lu.omap_key().to_string(), lu.to_bytes()));
            raw.push((place.omap_key().to_string(), place.to_bytes()));
        }
        let entries = raw.iter().map(|(key, raw)| (key.as_str(), &raw[..]));
        let map = LusMap::decode(map.epoch(), map.modified(), entries).unwrap();
        let map = crate::testing::without(&map, "b");
        assert_eq!(counts(&map)["b"], count - PLACED_PER_STEP_MAX);
        const { assert!(PLACED_PER_STEP_MAX + 256 < CHANGES_MAX) };
        let map = then(&map, 0, failover);
        let map = then(&map, 0, failover);
        assert_eq!(counts(&map).get("b"), None);
        assert!(counts(&map).values().all(|units| *units > count / 3), "{:?}", counts(&map));
        // Draining a daemon with more LUs than one step can move also takes several steps.
        let mut map = map;
        let mut steps = 0;
        while counts(&map).contains_key("c") {
            map = then(&map, 0, |map, origin| daemon::drain(map, origin, &id("c")));
            steps += 1;
        }
        assert_eq!(steps, 2);
        let start = start(&map, "a");
        let left = then(&map, 0, |map, origin| daemon::leave(map, origin, (&start.id, start.up_from)));
        assert_eq!(counts(&left)["a"], count, "no other daemon is eligible");
    }
}
