//! The leader's placement of floating portals: first placement, failover and rebalancing.
//!
//! Every move resets the portal's sessions, and libiscsi does not reconnect within 3 s of its previous reconnect. So a
//! portal goes straight to its final holder, and the rebalancer leaves a portal alone for a while after any move.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::change::leader::require_leader;
use crate::change::placement::{FAILBACK_UP, REBALANCE_PAUSE, is_stable};
use crate::change::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::model::flag::Flag;
use crate::model::portal::FloatingPortal;
use crate::model::{DaemonInstance, PlacementReason};
use crate::value::id::DaemonId;

/// How long a new portal waits for all daemons to report whether they are in its subnet. Otherwise it would always go
/// to the daemon that reports first.
const REPORT_GRACE: Duration = Duration::from_secs(1);

/// How long a portal stays with a holder that cannot activate it, if the other daemons have failed too.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The holders of all floating portals while a change is being built.
pub(super) struct Plan<'a> {
    map: &'a LusMap,
    holders: BTreeMap<IpAddr, Option<&'a DaemonId>>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(map: &'a LusMap) -> Self {
        let holder =
            |portal: &FloatingPortal| (portal.ip(), map.portal_holder(portal).map(|daemon| &daemon.id));
        Self { map, holders: map.floating_portals().map(holder).collect() }
    }

    /// Counts the portals other than `portal` that `daemon` holds: those in the same subnet, and all of them.
    fn load(&self, portal: &FloatingPortal, daemon: &DaemonInstance) -> (usize, usize) {
        let held = self.holders.iter().filter(|(ip, id)| **ip != portal.ip() && **id == Some(&daemon.id));
        held.fold((0, 0), |(same, all), (ip, _)| {
            (same + usize::from(portal.address.subnet().contains(*ip)), all + 1)
        })
    }

    /// Chooses among the daemons that pass `filter`: the portal's preferred daemon, or else the least loaded one, if
    /// possible at its location. A daemon whose link is settling comes last.
    pub(super) fn best(
        &self,
        portal: &FloatingPortal,
        filter: impl Fn(&DaemonInstance) -> bool,
    ) -> Option<&'a DaemonInstance> {
        let rank = |daemon: &&DaemonInstance| {
            (
                portal.is_settling_on(daemon),
                portal.prefer.as_ref() != Some(&daemon.id),
                portal.is_away_on(daemon),
                self.load(portal, daemon),
            )
        };
        self.map.daemons().filter(|daemon| filter(daemon)).min_by_key(rank)
    }

    /// Starts a new placement of `portal`, whose epoch is that of the draft.
    pub(super) fn assign(
        &mut self,
        draft: &mut Draft<'_>,
        portal: &FloatingPortal,
        to: Option<&'a DaemonInstance>,
        reason: PlacementReason,
    ) {
        self.holders.insert(portal.ip(), to.map(|daemon| &daemon.id));
        let (holder, since, moved) = (to.map(DaemonInstance::key), draft.epoch(), draft.when());
        let refused =
            portal.refused.iter().filter(|failed| Some(*failed) != holder.as_ref()).cloned().collect();
        draft.put(&FloatingPortal { holder, since, moved, reason, refused, ..portal.clone() });
    }
}

/// Places the portals that have no holder, and moves those whose holder has failed, is stopping, is out, or cannot
/// configure the address. Leader only. While `nofailover` is set, the portal of a failed daemon waits for that daemon.
///
/// # Errors
/// [`Refusal::NotLeader`].
pub fn place(map: &LusMap, origin: &Origin) -> Result<Change, Refusal> {
    require_leader(map, origin)?;
    let (mut plan, mut draft, mut moves) = (Plan::new(map), Draft::new(map, origin), Vec::new());
    for portal in map.floating_portals() {
        let holder = map.portal_holder(portal);
        let Some(reason) = why_move(map, portal, holder, origin) else { continue };
        let waits_for = portal.holder.as_ref().filter(|_| holder.is_none() && map.is_set(Flag::NoFailover));
        let is_allowed = |daemon: &DaemonInstance| waits_for.is_none_or(|failed| failed.id == daemon.id);
        let mut to = plan.best(portal, |daemon| is_allowed(daemon) && portal.can_move_to(daemon));
        let can_wait = reason == PlacementReason::Drained && holder.is_some_and(|holder| !holder.leaving);
        to.take_if(|to| can_wait && portal.is_settling_on(to));
        if let (None, Some(holder)) = (to, holder)
            && (holder.leaving
                || portal.refused.contains(&holder.key())
                    && portal.moved.distance(origin.when) >= RETRY_PAUSE)
        {
            // An earlier failure may have been temporary. Try the daemon whose failure is the oldest.
            let mut failed = portal.refused.iter().filter_map(|key| map.instance(&key.id, key.up_from));
            to = failed.find(|it| it.id != holder.id && it.is_eligible() && portal.is_reachable_from(it));
        }
        if to.is_none() && holder.is_none_or(|holder| !portal.is_reachable_from(holder)) {
            // Nobody serves the portal, so even a daemon that is out, or has failed to activate it, is better.
            let can_try = |daemon: &DaemonInstance| {
                is_allowed(daemon)
                    && daemon.state.is_up()
                    && !daemon.leaving
                    && portal.is_reachable_from(daemon)
            };
            to = plan.best(portal, can_try);
            if to.is_none() && portal.holder.is_some() && waits_for.is_none() {
                plan.assign(&mut draft, portal, None, reason);
                moves.push(format!("portal {} has no holder", portal.socket()));
            }
        }
        if let Some(daemon) = to {
            plan.assign(&mut draft, portal, to, reason);
            moves.push(format!("portal {} to lus.{} ({reason})", portal.socket(), daemon.id));
        }
    }
    draft.finish(moves.join("; "), moves.join("; "))
}

/// Returns why `portal` needs another holder, if it does. `holder` is its current holder, if that is up.
fn why_move(
    map: &LusMap,
    portal: &FloatingPortal,
    holder: Option<&DaemonInstance>,
    origin: &Origin,
) -> Option<PlacementReason> {
    let Some(holder) = holder else {
        if portal.holder.is_some() || portal.reason != PlacementReason::Created {
            return Some(PlacementReason::Failover);
        }
        let all_reported =
            map.daemons().all(|daemon| !daemon.is_eligible() || portal.is_reachable_from(daemon));
        let is_due = all_reported || portal.created.distance(origin.when) >= REPORT_GRACE;
        return is_due.then_some(PlacementReason::Created);
    };
    if !portal.is_reachable_from(holder) || portal.refused.contains(&holder.key()) {
        return Some(PlacementReason::Refused);
    }
    (holder.leaving || !holder.is_eligible() && !map.is_set(Flag::NoMove)).then_some(PlacementReason::Drained)
}

/// Moves at most one portal, to its preferred daemon or location, or to spread the portals more evenly. Leader only.
///
/// The limits are those for LUs: nothing moves while `nomove` is set, within [`REBALANCE_PAUSE`] of the previous step,
/// or to a daemon that is flapping or has been up for less than [`FAILBACK_UP`]. A portal also stays if it has moved
/// within [`FAILBACK_UP`], or was moved by an administrator. It never moves to a link that is settling.
///
/// # Errors
/// [`Refusal::NotLeader`].
pub fn rebalance(map: &LusMap, origin: &Origin) -> Result<Change, Refusal> {
    require_leader(map, origin)?;
    let nothing = || Ok(Change::Already { message: "no portal to move".to_owned() });
    let moved_within = |portal: &FloatingPortal, time| portal.moved.distance(origin.when) < time;
    let is_pausing = |portal: &FloatingPortal| {
        portal.reason == PlacementReason::Rebalanced && moved_within(portal, REBALANCE_PAUSE)
    };
    if map.is_set(Flag::NoMove) || map.floating_portals().any(is_pausing) {
        return nothing();
    }
    let mut plan = Plan::new(map);
    let better_holder = |portal: &FloatingPortal| {
        let holder = map.portal_holder(portal).filter(|holder| portal.prefer.as_ref() != Some(&holder.id))?;
        let best = plan.best(portal, |daemon| {
            portal.can_move_to(daemon) && !portal.is_settling_on(daemon) && is_stable(map, daemon, origin)
        })?;
        let is_preferred = portal.prefer.as_ref() == Some(&best.id);
        let cost = |daemon| (portal.is_away_on(daemon), plan.load(portal, daemon));
        let is_for_balance = !is_preferred && portal.is_away_on(best) == portal.is_away_on(holder);
        (is_preferred || cost(best) < cost(holder)).then_some((is_for_balance, best))
    };
    let movable = map
        .floating_portals()
        .filter(|portal| portal.reason != PlacementReason::Moved && !moved_within(portal, FAILBACK_UP));
    // Preferences come first, because following them may already even out the load.
    let moves = movable.filter_map(|portal| Some((better_holder(portal)?, portal)));
    let Some(((_, to), portal)) = moves.min_by_key(|((is_for_balance, _), _)| *is_for_balance) else {
        return nothing();
    };
    let mut draft = Draft::new(map, origin);
    plan.assign(&mut draft, portal, Some(to), PlacementReason::Rebalanced);
    let message = format!("portal {} to lus.{} (rebalanced)", portal.socket(), to.id);
    draft.finish(message.clone(), message)
}
