//! Barriers: events after which older commands must not start. See doc/internals/decisions/0019-barriers.md.
//!
//! A command is stamped once, at its first daemon, with its [`Arrival`]. The LU's owner numbers each reset and each
//! PREEMPT AND ABORT, and stores them in the LU's record for the next owner. [`may_start`] compares the two before a
//! command, a reservation change or a step of a copy starts.
//!
//! A forwarder learns of barriers only from the owner's responses, so its stamp may lack one that is long past. A barrier
//! therefore ends a command only if the stamp lacks it and the command arrived before it.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use lus_map::record::{BARRIERS_MAX, Barrier, Barriers, Preempted};
use lusd_common::clock;
use lusd_scsi::{
    ANY_ISID, BlockOp, CheckCondition, Fault, InitiatorPort, Nexus, NexusHandle, Registration,
    ReservationRule,
};
use parking_lot::Mutex;

use crate::gate::LuEpoch;
use crate::lu::Unit;
use crate::stale::limits::PEER_RELEASE_TIMEOUT;
use crate::stale::{Check, is_older};

/// The LU's record lists a barrier for this long. Afterwards the next owner ends all commands of that age.
const RECENT: Duration = Duration::from_secs(300);

/// The state of an LU's barriers when a command arrived at its first daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// The number of the last barrier that this daemon knew.
    pub barriers: u64,
    /// The nexus's abort counter.
    pub aborts: u64,
    /// The time of arrival, or an earlier one.
    pub time: Instant,
}

/// The reason why a command may not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    /// A reset or a PREEMPT AND ABORT has ended the command.
    Aborted {
        /// False if the barrier happened on another daemon, so that the command may have arrived just after it.
        is_certain: bool,
    },
    /// The host's LUN is no longer mapped to the LU.
    Unmapped,
    /// A reservation excludes the host.
    Conflict,
    /// The state of the LU or of the LUN forbids the operation, for example by write protection.
    Check(CheckCondition),
}

/// Decides whether a command of `nexus` may still start, with the block operation `op` if it has one.
///
/// A block operation must ask inside the LU's gate. A barrier takes effect before the shards lock the ranges of their
/// operations, so each operation is either locked or sees the barrier.
///
/// # Errors
/// The first reason why the command may not start.
#[inline]
pub fn may_start(
    unit: &Unit,
    nexus: &NexusHandle,
    arrival: Arrival,
    op: Option<&BlockOp>,
) -> Result<(), Denial> {
    if let Some(denial) = unit.barriers.find(arrival, Some(nexus)) {
        return Err(denial);
    }
    // A LUN that was unmapped and mapped again has a new nexus, which counts from zero.
    if nexus.aborts() > arrival.aborts {
        return Err(Denial::Aborted { is_certain: true });
    }
    if nexus.has_left() {
        return Err(Denial::Unmapped);
    }
    let Some(op) = op else { return Ok(()) };
    unit.scsi.admit(op).map_err(Denial::Check)?;
    if !nexus.is_allowed(ReservationRule::of(op)) {
        Err(Denial::Conflict)
    } else if nexus.is_read_only() && op.modifies() {
        Err(Denial::Check(Fault::WriteProtected.into()))
    } else {
        Ok(())
    }
}

/// The state of an LU's barriers, as its owner tells a forwarder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BarrierReport {
    /// The number of the last barrier.
    pub last: u64,
    /// The number of the last reset.
    pub last_reset: u64,
    /// The time since that reset, at least.
    pub reset_age: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    barrier: Barrier,
    /// The time of the barrier, or a later one.
    time: Instant,
    /// True if the barrier happened on this daemon.
    is_own: bool,
}

#[derive(Debug, Default)]
struct State {
    /// Ordered by number. Only the first entry can end the commands of all hosts, because it replaces earlier ones.
    entries: Vec<Entry>,
    last_reset: u64,
    /// When [`BarrierLog::last`] changed.
    changed: Option<Instant>,
    /// Until this time, a write of a former owner's copy may start at another daemon.
    former_copies_end: Option<Instant>,
    /// True if this daemon has executed a PREEMPT AND ABORT since it became the owner.
    has_preempted: bool,
}

impl State {
    /// Adds an entry, unless the log has it or a later one for all hosts.
    fn add(&mut self, new: Entry) {
        let covers = |later: &Barrier, earlier: &Barrier| {
            later.number >= earlier.number
                && (later.preempted.is_none() || later.preempted == earlier.preempted)
        };
        if self.entries.iter().any(|entry| covers(&entry.barrier, &new.barrier)) {
            return;
        }
        self.entries.retain(|entry| !covers(&new.barrier, &entry.barrier));
        let at = self.entries.partition_point(|entry| entry.barrier.number <= new.barrier.number);
        self.entries.insert(at, new);
        if self.entries.len() > BARRIERS_MAX {
            let (oldest, next) = (self.entries.remove(0), &mut self.entries[0]);
            (next.barrier.preempted, next.time, next.is_own) = (None, next.time.max(oldest.time), false);
        }
    }

    fn stored(&self) -> Barriers {
        let now = clock::now();
        let expired = self.entries.iter().take_while(|entry| is_older(entry.time, RECENT, now)).count();
        let (expired, recent) = self.entries.split_at(expired);
        Barriers {
            last_reset: self.last_reset,
            last_expired: expired.last().map_or(0, |entry| entry.barrier.number),
            recent: recent.iter().map(|entry| entry.barrier).collect(),
        }
    }
}

/// The barriers of one LU that this daemon knows. The LU's owner knows all.
#[derive(Debug, Default)]
pub struct BarrierLog {
    /// Changes only while `state` is locked.
    last: AtomicU64,
    state: Mutex<State>,
}

impl BarrierLog {
    /// Returns the number of the last barrier.
    #[inline]
    pub fn last(&self) -> u64 {
        self.last.load(SeqCst)
    }

    /// Returns the number of a barrier that was known to be past at `time`, or 0.
    pub fn last_before(&self, time: Instant) -> u64 {
        if self.state.lock().changed.is_some_and(|changed| changed > time) { 0 } else { self.last() }
    }

    /// Finds a barrier that has ended a command of `nexus`. Without a nexus, finds only barriers for all hosts.
    #[inline]
    pub(crate) fn find(&self, arrival: Arrival, nexus: Option<&NexusHandle>) -> Option<Denial> {
        if arrival.barriers == self.last() {
            None
        } else {
            self.search(arrival, nexus.map(NexusHandle::registrant))
        }
    }

    /// Returns true if a barrier for all hosts has ended a command.
    pub fn has_reset_since(&self, arrival: Arrival) -> bool {
        self.find(arrival, None).is_some()
    }

    #[cold]
    fn search(&self, arrival: Arrival, nexus: Option<&Nexus>) -> Option<Denial> {
        let is_preempted = |Preempted { initiator, target_port }| {
            nexus.is_some_and(|nexus| {
                let InitiatorPort { name, isid } = &nexus.initiator;
                target_port.is_none_or(|port| port == nexus.target_port)
                    && [*isid, ANY_ISID].into_iter().any(|isid| initiator == hash(name, isid))
            })
        };
        // A higher number is that of a barrier that a former owner could not store. It says nothing about this log.
        let state = self.state.lock();
        let known = if arrival.barriers > self.last() { 0 } else { arrival.barriers };
        state
            .entries
            .iter()
            .filter(|entry| entry.barrier.number > known && entry.time >= arrival.time)
            .filter(|entry| entry.barrier.preempted.is_none_or(is_preempted))
            .map(|entry| entry.is_own)
            .max()
            .map(|is_certain| Denial::Aborted { is_certain })
    }

    /// The LU epoch is part of a number, so that an owner never repeats one that its predecessor could not store.
    fn next_number(&self, epoch: LuEpoch) -> u64 {
        self.last().max(epoch.0 << 32).saturating_add(1)
    }

    /// Raises the number of the last barrier, and returns a time that is later than every stamp without it.
    fn advance(&self, state: &mut State, number: u64) -> Instant {
        let is_new = self.last.fetch_max(number, SeqCst) < number;
        let now = clock::now();
        if is_new {
            state.changed = Some(now);
        }
        now
    }

    /// Ends the commands of all hosts.
    pub(crate) fn reset(&self, epoch: LuEpoch) {
        let (mut state, preempted) = (self.state.lock(), None);
        let number = self.next_number(epoch);
        let time = self.advance(&mut state, number);
        state.last_reset = number;
        state.add(Entry { barrier: Barrier { number, preempted }, time, is_own: true });
    }

    /// Ends the commands of the nexuses that have the `registrations`.
    pub(crate) fn preempt(&self, epoch: LuEpoch, registrations: &[Registration]) {
        let mut state = self.state.lock();
        let number = self.next_number(epoch);
        let time = self.advance(&mut state, number);
        add_preempted(&mut state, number, time, registrations);
        state.has_preempted = true;
    }

    /// Notes that the LU has just lost its former owner, which may have left writes of its copies at other daemons.
    pub fn note_owner_change(&self) {
        let mut state = self.state.lock();
        (state.former_copies_end, state.has_preempted) = (Some(clock::now() + PEER_RELEASE_TIMEOUT), false);
    }

    /// Waits until each such write has locked its blocks or can no longer start. No barrier reaches these writes, so none
    /// is complete before that.
    pub async fn outlast_former_copies(&self) {
        let end = self.state.lock().former_copies_end;
        if let Some(end) = end.filter(|end| *end > clock::now()) {
            tokio::time::sleep_until(end.into()).await;
        }
    }

    /// Waits until this owner's PREEMPT AND ABORT commands are complete. A host takes a missing key for a complete fence.
    pub async fn outlast_preemptions(&self) {
        let has_preempted = self.state.lock().has_preempted;
        if has_preempted {
            self.outlast_former_copies().await;
        }
    }

    /// Returns the barriers for the LU's record.
    pub fn stored(&self) -> Barriers {
        self.state.lock().stored()
    }

    /// Returns the barriers that the record will need after [`BarrierLog::preempt`], so that one write stores both a
    /// reservation change and its barrier.
    pub(crate) fn stored_with(&self, epoch: LuEpoch, registrations: &[Registration]) -> Barriers {
        let state = self.state.lock();
        let mut next = State { entries: state.entries.clone(), ..*state };
        add_preempted(&mut next, self.next_number(epoch), clock::now(), registrations);
        next.stored()
    }

    /// Adds the barriers of former owners, which count as happening now. Returns true if the last reset is a new one.
    pub(crate) fn adopt(&self, stored: &Barriers) -> bool {
        if !Check::StoredBarriers.is_on() {
            return false;
        }
        let mut state = self.state.lock();
        let last = stored.recent.iter().map(|barrier| barrier.number).fold(stored.last_expired, u64::max);
        let now = self.advance(&mut state, last);
        if stored.last_expired > 0 {
            let barrier = Barrier { number: stored.last_expired, preempted: None };
            state.add(Entry { barrier, time: now.checked_sub(RECENT).unwrap_or(now), is_own: false });
        }
        for &barrier in &stored.recent {
            state.add(Entry { barrier, time: now, is_own: false });
        }
        let is_new = stored.last_reset > state.last_reset;
        state.last_reset = state.last_reset.max(stored.last_reset);
        is_new
    }

    /// Returns the report for a forwarder.
    pub fn report(&self) -> BarrierReport {
        let state = self.state.lock();
        let reset = state.entries.first().filter(|entry| entry.barrier.number >= state.last_reset);
        let reset_age = reset.map_or(Duration::ZERO, |entry| clock::since(entry.time));
        BarrierReport { last: self.last(), last_reset: state.last_reset, reset_age }
    }

    /// Takes note of the owner's report. Returns true if the last reset is a new one.
    pub(crate) fn learn(&self, BarrierReport { last, last_reset, reset_age }: BarrierReport) -> bool {
        let mut state = self.state.lock();
        let now = self.advance(&mut state, last);
        let is_new = last_reset > state.last_reset;
        if is_new {
            state.last_reset = last_reset;
            let barrier = Barrier { number: last_reset, preempted: None };
            state.add(Entry { barrier, time: now.checked_sub(reset_age).unwrap_or(now), is_own: false });
        }
        is_new
    }
}

fn add_preempted(state: &mut State, number: u64, time: Instant, registrations: &[Registration]) {
    for Registration { initiator, target_port, .. } in registrations {
        let preempted =
            Some(Preempted { initiator: hash(&initiator.name, initiator.isid), target_port: *target_port });
        state.add(Entry { barrier: Barrier { number, preempted }, time, is_own: true });
    }
}

/// Computes [`Preempted::initiator`], which is stored and must not change. A collision only aborts commands needlessly.
fn hash(name: &str, isid: [u8; 6]) -> u64 {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    name.bytes().chain(isid).fold(0xcbf2_9ce4_8422_2325, add)
}

#[cfg(test)]
mod tests;
