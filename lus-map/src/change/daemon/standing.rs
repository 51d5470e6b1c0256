//! Changes to whether a daemon may own LUs: the leader marking a daemon down, and `lus daemon in|out|drain|rm`.

use std::collections::BTreeSet;

use super::current_up;
use crate::change::leader::{require_leader, withdraw};
use crate::change::placement::{PLACED_PER_STEP_MAX, evacuate};
use crate::change::{Change, Draft, Refusal, floating, units};
use crate::increment::Origin;
use crate::liveness::watchers::Verdict;
use crate::map::LusMap;
use crate::map::events::STORED_DOWN_PREFIX;
use crate::map::key::Key;
use crate::map::placement::EligibleDaemons;
use crate::model::flag::Flag;
use crate::model::{DaemonInstance, InstanceState, PlacementReason};
use crate::value::id::{DaemonId, Epoch};

/// Marks daemon instances down and reassigns their LUs to daemons that are up and in, if any. Leader only.
///
/// At most [`PLACED_PER_STEP_MAX`] LUs move in this map change; [`failover`](crate::change::placement::failover) moves
/// the rest. The instances' RADOS clients stay in the map until they are fenced. `verdicts` lists the instances found
/// dead. An entry is ignored if the instance is gone or not up, or is the leader itself, which guarantees that one
/// daemon stays up.
///
/// # Errors
/// [`Refusal::NotLeader`]; [`Refusal::FlagSet`] under `nofailover`.
pub fn declare_down(map: &LusMap, origin: &Origin, verdicts: &[Verdict]) -> Result<Change, Refusal> {
    let leader = require_leader(map, origin)?.instance();
    if map.is_set(Flag::NoFailover) {
        return Err(Refusal::FlagSet(Flag::NoFailover));
    }
    let judged: Vec<(&DaemonInstance, &Verdict)> = verdicts
        .iter()
        .filter_map(|verdict| Some((map.instance(&verdict.daemon, verdict.up_from)?, verdict)))
        .filter(|(instance, _)| instance.state.is_up() && instance.key() != leader)
        .collect();
    if judged.is_empty() {
        return Ok(Change::Already { message: "no daemon to mark down".to_owned() });
    }
    let down: BTreeSet<&DaemonId> = judged.iter().map(|(instance, _)| &instance.id).collect();
    let mut draft = Draft::new(map, origin);
    for (instance, _) in &judged {
        let mut instance = (*instance).clone();
        instance.state = InstanceState::Down { down_at: draft.epoch() };
        if !instance.predates(map.meta()) {
            instance.record_failure(origin.when);
        }
        draft.put(&instance);
    }
    let takers = EligibleDaemons::excluding(map, |id| down.contains(id));
    let moved = evacuate(map, &mut draft, |id| down.contains(id), &takers, PlacementReason::Failover);
    let words: Vec<String> = judged.iter().map(|(_, verdict)| verdict.to_string()).collect();
    let names: Vec<String> = down.iter().map(|id| format!("lus.{id}")).collect();
    draft.finish(
        format!("{STORED_DOWN_PREFIX}{}", words.join("; ")),
        format!("{} down, failover of {}", names.join(" "), units(moved)),
    )
}

/// Marks a daemon instance down without reassigning its LUs. Used when no daemon is the leader.
///
/// # Errors
/// [`Refusal::TooOld`] if the map requires a newer version of LUS.
pub fn mark_down(
    map: &LusMap,
    origin: &Origin,
    (id, up_from): (&DaemonId, Epoch),
    reason: &str,
) -> Result<Change, Refusal> {
    let message = format!("lus.{id} up_from {up_from} is down");
    let Some(instance) = map.instance(id, up_from).filter(|instance| instance.state.is_up()) else {
        return Ok(Change::Already { message });
    };
    let mut instance = instance.clone();
    let mut draft = Draft::new(map, origin);
    instance.state = InstanceState::Down { down_at: draft.epoch() };
    if !instance.predates(map.meta()) {
        instance.record_failure(origin.when);
    }
    draft.put(&instance);
    draft.finish(format!("{STORED_DOWN_PREFIX}lus.{id} up_from {up_from}: {reason}"), message)
}

fn find_daemon<'a>(map: &'a LusMap, id: &DaemonId) -> Result<&'a DaemonInstance, Refusal> {
    map.daemon(id).ok_or_else(|| Refusal::NoSuchDaemon(id.clone()))
}

fn set_out_flag(map: &LusMap, draft: &mut Draft<'_>, id: &DaemonId, out: bool) -> Result<(), Refusal> {
    let mut instance = find_daemon(map, id)?.clone();
    instance.out = out;
    draft.put(&instance);
    Ok(())
}

/// Marks a daemon in, so that it can own LUs. The rebalancer moves LUs to it gradually.
///
/// # Errors
/// [`Refusal::NoSuchDaemon`].
pub fn set_in(map: &LusMap, origin: &Origin, id: &DaemonId) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    set_out_flag(map, &mut draft, id, false)?;
    draft.finish(format!("daemon in lus.{id}"), format!("lus.{id} is in"))
}

/// Marks a daemon out, so that it gets no new LUs. The rebalancer moves its LUs away gradually.
///
/// # Errors
/// [`Refusal::NoSuchDaemon`].
pub fn set_out(map: &LusMap, origin: &Origin, id: &DaemonId) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    set_out_flag(map, &mut draft, id, true)?;
    draft.finish(format!("daemon out lus.{id}"), format!("lus.{id} is out"))
}

/// Marks a daemon out and immediately reassigns its LUs, at most [`PLACED_PER_STEP_MAX`] per call. Repeat until the
/// result is `Change::Already`.
///
/// # Errors
/// [`Refusal::NoSuchDaemon`]; [`Refusal::NoOtherDaemon`] if the daemon has LUs and no other daemon is up and in.
pub fn drain(map: &LusMap, origin: &Origin, id: &DaemonId) -> Result<Change, Refusal> {
    let mut draft = Draft::new(map, origin);
    set_out_flag(map, &mut draft, id, true)?;
    floating::evacuate(map, &mut draft, id, false);
    let moved = reassign_lus(map, &mut draft, id)?;
    draft.finish(format!("daemon drain lus.{id}"), drained(id, moved))
}

/// Called by a daemon that is shutting down. The daemon gets no new LUs, and its LUs are reassigned immediately, at
/// most [`PLACED_PER_STEP_MAX`] per call; repeat until the result is `Change::Already`. If no other daemon is up and
/// in, the LUs stay assigned to this daemon. The `leaving` state ends when the daemon restarts.
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`].
pub fn leave(map: &LusMap, origin: &Origin, (id, up_from): (&DaemonId, Epoch)) -> Result<Change, Refusal> {
    hand_over(map, origin, (id, up_from), format!("lus.{id} is shutting down"))
}

/// Marks a daemon instance as `leaving`, and reassigns its LUs and floating portals. `reason` is stored in the history.
pub(super) fn hand_over(
    map: &LusMap,
    origin: &Origin,
    (id, up_from): (&DaemonId, Epoch),
    reason: String,
) -> Result<Change, Refusal> {
    let mut instance = current_up(map, id, up_from)?.clone();
    instance.leaving = true;
    let mut draft = Draft::new(map, origin);
    draft.put(&instance);
    floating::evacuate(map, &mut draft, id, true);
    let moved = match reassign_lus(map, &mut draft, id) {
        Err(Refusal::NoOtherDaemon { .. }) => 0,
        moved => moved?,
    };
    draft.finish(reason, drained(id, moved))
}

fn reassign_lus(map: &LusMap, draft: &mut Draft<'_>, id: &DaemonId) -> Result<usize, Refusal> {
    let takers = EligibleDaemons::excluding(map, |other| other == id);
    let moved = evacuate(map, draft, |owner| owner == id, &takers, PlacementReason::Drained);
    let units = map.placements().filter(|placement| placement.owner == *id).count();
    if moved == 0 && units > 0 {
        return Err(Refusal::NoOtherDaemon { id: id.clone(), units });
    }
    Ok(moved)
}

fn drained(id: &DaemonId, moved: usize) -> String {
    match moved {
        0 => format!("lus.{id} has no logical units to hand over"),
        moved => format!("lus.{id} is handing over {}", units(moved)),
    }
}

/// Removes a daemon that is not up, along with its portal group tag, its weight and the pins of LUs to it. The daemon's
/// LUs move to other daemons, or stay without an owner until one is available. `force` also removes a daemon that has
/// unfenced RADOS clients; if an LU's ownership record names such a client, the LU's next owner fences the client.
///
/// # Errors
/// [`Refusal::NoSuchDaemon`], [`Refusal::DaemonUp`], [`Refusal::Unfenced`] without `force`, [`Refusal::TooMany`] if
/// more LUs are placed on or pinned to the daemon than one increment can move.
pub fn rm(map: &LusMap, origin: &Origin, id: &DaemonId, force: bool) -> Result<Change, Refusal> {
    let daemon = find_daemon(map, id)?;
    if daemon.state.is_up() {
        return Err(Refusal::DaemonUp(id.clone()));
    }
    let clients = map.instances(id).map(|instance| instance.unfenced().count()).sum();
    if clients > 0 && !force {
        return Err(Refusal::Unfenced { id: id.clone(), clients });
    }
    let takers = EligibleDaemons::excluding(map, |other| other == id);
    let mut draft = Draft::new(map, origin);
    for instance in map.instances(id) {
        draft.remove(Key::Daemon(instance.key()));
        withdraw(map, &mut draft, &instance.key());
    }
    floating::forget_daemon(map, &mut draft, id);
    let concerned = map.placements().filter(|p| p.owner == *id || p.pin.as_ref() == Some(id));
    for (n, placement) in concerned.enumerate() {
        if n >= PLACED_PER_STEP_MAX {
            return Err(Refusal::TooMany { what: "logical units on one daemon", limit: PLACED_PER_STEP_MAX });
        }
        let mut next = placement.clone();
        next.pin.take_if(|pin| pin == id);
        next.pinned = next.pin.is_some();
        if placement.owner == *id {
            let Some(owner) = takers.preferred(&next) else {
                draft.remove(Key::Placement(placement.lu));
                continue;
            };
            next = crate::model::Placement {
                owner: owner.clone(),
                since: draft.epoch(),
                reason: PlacementReason::Drained,
                moved: origin.when,
                ..next
            };
        }
        draft.put(&next);
    }
    draft.finish(format!("daemon rm lus.{id}"), format!("lus.{id} removed"))
}
