//! Decides which LU crashes or hangs its owners, suspends it, and returns it to service (decision 20).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use super::{Change, Draft, Refusal, placement};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::placement::EligibleDaemons;
use crate::model::crash::{
    Activity, BLAMED_MAX, CANDIDATES_MAX, CRASH_LIFETIME, CRASHES_MAX, Crash, CrashState, EVIDENCE_MAX,
    Evidence, FAST_ROUNDS, SEARCH_LIFETIME, SUSPENDED_MAX, SUSPENSION_MAX,
};
use crate::model::flag::Flag;
use crate::model::{BASE_WRITER, PlacementReason};
use crate::value::id::{DaemonId, Epoch, LuId, LuName};
use crate::value::time::Timestamp;

/// How long one daemon has seen each timestamp of the record of crashes. Another node's clock may be wrong, so its
/// timestamps only identify events.
#[derive(Debug, Clone, Default)]
pub struct Ages(BTreeMap<Timestamp, Duration>);

impl Ages {
    /// Adds `elapsed` to the known timestamps of `map`, and starts the new ones at zero.
    pub fn advance(&mut self, map: &LusMap, elapsed: Duration) {
        let before = std::mem::take(&mut self.0);
        let Some(state) = map.crash_state() else { return };
        for stamp in state.crashes.iter().map(|it| it.when).chain(state.blamed.values().map(|it| it.changed))
        {
            self.0.insert(stamp, before.get(&stamp).map_or(Duration::ZERO, |age| *age + elapsed));
        }
    }

    /// A daemon's own timestamps are compared with its clock, so that their age survives its restarts.
    fn of(&self, stamp: Timestamp, is_own: bool, now: Timestamp) -> Duration {
        if is_own { stamp.distance(now) } else { self.0.get(&stamp).copied().unwrap_or_default() }
    }
}

/// Records a crash of `daemon`, and draws the conclusions. Does nothing if the crash is known or old, or if the daemon
/// has registered again.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn record(
    map: &LusMap,
    origin: &Origin,
    daemon: &DaemonId,
    evidence: &Evidence,
) -> Result<Change, Refusal> {
    let (mut state, when) = (current(map, origin.when, daemon, &Ages::default()), Timestamp(evidence.when));
    let is_valid = map.fsid().as_u128() == evidence.fsid && when.distance(origin.when) < SEARCH_LIFETIME;
    let instance = map.instance(daemon, Epoch(evidence.up_from)).map(|instance| instance.key());
    let Some(instance) = instance.filter(|key| is_valid && state.crashes.iter().all(|it| it.daemon != *key))
    else {
        return Ok(Change::Already { message: "the crash is known or old".to_owned() });
    };
    let crash = Crash {
        daemon: instance,
        when,
        report: evidence.report.map(Uuid::from_u128),
        host: evidence.host,
        is_hang: evidence.is_hang,
        is_searched: evidence.lu.is_none() && evidence.host.is_none() && !evidence.is_own_panic,
        is_explained: false,
    };
    push_bounded(&mut state.crashes, crash.clone(), CRASHES_MAX);
    let blamed = if crash.is_searched { narrow(&mut state, evidence) } else { evidence.lu.map(lu_id) };
    let mut draft = Draft::new(map, origin);
    let mut message = format!("lus.{daemon} {}", if evidence.is_hang { "hung" } else { "crashed" });
    // Every daemon runs a task for each LU. A suspension would not end the crashes of one that is only on standby.
    let is_involved = |lu: &LuId| {
        map.placement(lu).is_some_and(|at| at.owner == *daemon)
            || evidence.lus.iter().any(|(id, _)| lu_id(*id) == *lu)
    };
    if let Some(lu) = blamed.filter(is_involved).and_then(|lu| map.lu(&lu))
        && map.suspended().count() < SUSPENDED_MAX
        && blame(&mut draft, &mut state, &lu.id, crash, &evidence.version)
    {
        message = format!("{message}; {} is suspended", lu.name());
    }
    finish(draft, state, message)
}

/// Runs one round of the search among the crashed daemon's LUs. Returns the LU that has failed a trial, if any.
fn narrow(state: &mut CrashState, evidence: &Evidence) -> Option<LuId> {
    let with = |wanted: &[Activity]| -> BTreeSet<LuId> {
        evidence
            .lus
            .iter()
            .filter(|(_, activity)| wanted.contains(activity))
            .map(|(lu, _)| lu_id(*lu))
            .collect()
    };
    let (waiting, open) = (with(&[Activity::Waiting]), with(&[Activity::Idle, Activity::Busy]));
    let busy = with(&[Activity::Busy]);
    let active = if busy.is_empty() || state.rounds >= FAST_ROUNDS { &open } else { &busy };
    let batch: BTreeSet<LuId> =
        evidence.batch.iter().copied().map(lu_id).filter(|lu| active.contains(lu)).collect();
    let failed = batch.first().copied().filter(|_| evidence.is_trial && state.may_search());
    let known = if batch.is_empty() { active & &state.candidates } else { batch };
    for (lu, blame) in &mut state.blamed {
        let has_passed = open.contains(lu) && !evidence.batch.contains(&lu.0.as_u128());
        if has_passed && !blame.is_suspended && blame.is_searched() {
            blame.crashes.clear();
        }
    }
    if known.is_empty() {
        // The daemon has crashed without the waiting LUs, which voids their trials.
        state.blamed.retain(|lu, blame| blame.is_suspended || !blame.is_searched() || !waiting.contains(lu));
    }
    // Such a crash may also have a second cause. The first must then stay closed, or it would spoil every round.
    if known.is_empty() || !state.deferred.is_disjoint(&waiting) {
        state.deferred.extend(&waiting);
    }
    state.deferred = state.deferred.difference(&open).copied().take(CANDIDATES_MAX).collect();
    let elsewhere = state.candidates.iter().filter(|lu| !open.contains(lu) && !waiting.contains(lu));
    let here = if known.is_empty() { active } else { &known };
    state.candidates = here.iter().chain(elsewhere).copied().take(CANDIDATES_MAX).collect();
    state.rounds = state.rounds.saturating_add(1);
    failed
}

/// Counts a crash against an LU. Returns true if that suspends it. Otherwise the LU moves, so that the next crash tells
/// a bad LU from a bad node.
fn blame(draft: &mut Draft<'_>, state: &mut CrashState, lu: &LuId, crash: Crash, version: &str) -> bool {
    let map = draft.map;
    let (Some(image_id), Some(at)) = (map.image_id_of(lu), map.placement(lu)) else { return false };
    if map.is_suspended(lu) || state.blamed.len() >= BLAMED_MAX && !state.blamed.contains_key(lu) {
        return false;
    }
    let crashed = crash.daemon.id.clone();
    let may_move = !map.is_set(Flag::NoMove) && !map.is_set(Flag::NoFailover);
    let has_crashed = |id: &DaemonId| {
        map.daemon(id).is_some_and(|it| state.crashes.iter().any(|crash| crash.daemon == it.key()))
    };
    let other = EligibleDaemons::excluding(map, has_crashed).preferred_capable(at).filter(|_| may_move);
    let blame = state.blamed.entry(*lu).or_default();
    let is_confirmed = blame.crashes.iter().any(|earlier| other.is_none() || earlier.daemon.id != crashed);
    (blame.image_id, blame.changed) = (image_id.to_owned(), draft.when());
    push_bounded(&mut blame.crashes, crash, EVIDENCE_MAX);
    blame.versions.retain(|known| known != version);
    push_bounded(&mut blame.versions, version.to_owned(), EVIDENCE_MAX);
    if !is_confirmed {
        if let Some(other) = other.filter(|_| at.owner == crashed) {
            placement::replace(draft, at, other, PlacementReason::Refused);
        }
        return false;
    }
    (blame.is_suspended, blame.suspensions) = (true, blame.suspensions.saturating_add(1));
    for crash in &mut state.crashes {
        crash.is_explained |= blame.crashes.contains(crash) || crash.is_searched && blame.is_searched();
    }
    if blame.is_searched() {
        // A search for a second cause starts with the remaining candidates.
        state.rounds = state.rounds.min(2);
        state.candidates.remove(lu);
    }
    true
}

/// Forgets old crashes, and ends the suspensions that are due. An LU on `daemon` also returns if `version` has not
/// crashed on it, or is `None`.
///
/// # Errors
/// [`Refusal::TooOld`].
pub fn expire(
    map: &LusMap,
    origin: &Origin,
    daemon: &DaemonId,
    version: Option<&str>,
    ages: &Ages,
) -> Result<Change, Refusal> {
    let (mut state, mut names) = (current(map, origin.when, daemon, ages), Vec::new());
    for (lu, blame) in state.blamed.iter_mut().filter(|(_, blame)| blame.is_suspended) {
        let is_due = ages.of(blame.changed, blame.was_changed_by(daemon), origin.when) >= blame.suspension();
        let is_untried = !blame.versions.iter().any(|crashed| Some(crashed.as_str()) == version);
        if is_due || is_untried && map.placement(lu).is_some_and(|at| at.owner == *daemon) {
            (blame.is_suspended, blame.changed) = (false, origin.when);
            names.extend(map.lu(lu).map(|lu| lu.name().to_string()));
        }
    }
    let message = if names.is_empty() {
        "forget old crashes".to_owned()
    } else {
        format!("retry {}", names.join(", "))
    };
    finish(Draft::new(map, origin), state, message)
}

/// `lus lu resume`: ends an LU's suspension, and forgets the crashes that counted against it.
///
/// # Errors
/// [`Refusal::NoSuchLu`], [`Refusal::TooOld`].
pub fn resume(map: &LusMap, origin: &Origin, name: &LuName) -> Result<Change, Refusal> {
    let lu = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    if !map.is_suspended(&lu.id) {
        return Ok(Change::Already { message: format!("logical unit '{name}' is not suspended") });
    }
    let mut state = map.crash_state().cloned().unwrap_or_default();
    state.blamed.remove(&lu.id);
    finish(Draft::new(map, origin), state, format!("logical unit '{name}' is no longer suspended"))
}

/// The map's state without the evidence that has expired, or whose image has left the map.
fn current(map: &LusMap, now: Timestamp, daemon: &DaemonId, ages: &Ages) -> CrashState {
    let age_of = |crash: &Crash| ages.of(crash.when, crash.daemon.id == *daemon, now);
    let mut state = map.crash_state().cloned().unwrap_or_default();
    state.crashes.retain(|crash| age_of(crash) < CRASH_LIFETIME);
    if state.searched().next().is_none_or(|last| age_of(last) >= SEARCH_LIFETIME) {
        (state.rounds, state.candidates, state.deferred) = Default::default();
    }
    state.blamed.retain(|lu, blame| {
        let age = ages.of(blame.changed, blame.was_changed_by(daemon), now);
        if !blame.is_suspended && age >= if blame.is_searched() { SEARCH_LIFETIME } else { CRASH_LIFETIME } {
            blame.crashes.clear();
        }
        let counts = !blame.crashes.is_empty() || blame.suspensions > 0 && age < SUSPENSION_MAX;
        counts && map.image_id_of(lu) == Some(&blame.image_id)
    });
    state
}

fn finish(mut draft: Draft<'_>, state: CrashState, message: String) -> Result<Change, Refusal> {
    if state.crashes.is_empty() && state.blamed.is_empty() {
        draft.remove(Key::Suspensions);
    } else if draft.map.crash_state() != Some(&state) {
        draft.put(&CrashState { min_writer: BASE_WRITER, ..state });
    }
    draft.finish(message.clone(), message)
}

fn lu_id(number: u128) -> LuId {
    LuId(Uuid::from_u128(number))
}

fn push_bounded<T>(list: &mut Vec<T>, item: T, max: usize) {
    list.push(item);
    list.drain(..list.len().saturating_sub(max));
}

#[cfg(test)]
mod tests;
