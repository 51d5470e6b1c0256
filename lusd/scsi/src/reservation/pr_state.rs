//! The live reservation state of a logical unit, and the resulting access of each connected nexus.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::action::{Action, Change, KnownPorts, Refusal};
use super::{
    Access, HostsByName, InitiatorPort, Nexus, NvmeRegister, Registration, Report, ReservationRule,
    Reservations,
};
use crate::attention::{AttentionLog, NexusAttentions, UnitAttention};
use crate::sense::{CheckCondition, Fault};

/// The state that a daemon passes to a logical unit's next owner when ownership is handed over. Persistent reservations
/// are not included: they are stored separately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandoverState {
    /// The nexus that holds the SPC-2 reservation (RESERVE (6) or (10)), if any.
    pub reserved: Option<Nexus>,
    /// Unit attentions that have not been reported yet, per nexus.
    pub pending_unit_attentions: Vec<(Nexus, Vec<UnitAttention>)>,
    /// The mode parameters, as returned by [`crate::LogicalUnit::mode`].
    pub mode: u32,
}

/// Maximum number of nexuses whose pending unit attentions are kept after the connection that forwarded their commands
/// is lost. The unit attentions of any further nexuses are dropped.
const DETACHED_ATTENTIONS_MAX: usize = 256;

/// Placeholder for a `Member::id`, used while the nexus that holds the SPC-2 reservation is not connected to this
/// daemon: after a handover of the LU, or after the connection that forwarded its commands was lost.
const ABSENT: u64 = 0;

/// A command whose outcome depends on the LU's reservation state. The daemon passes it to `LogicalUnit::decide`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReserveRequest {
    /// PERSISTENT RESERVE OUT.
    Persistent(Action),
    /// NVMe's Reservation Register, whose action depends on the current registration.
    NvmeRegister(NvmeRegister),
    /// RESERVE (6) and (10).
    Reserve,
    /// RELEASE (6) and (10).
    Release,
    /// PERSISTENT RESERVE IN.
    Report(Report),
    /// Any other command that the current reservations do not allow. The daemon reports RESERVATION CONFLICT only if it
    /// still owns the LU, because its reservation state may otherwise be stale.
    Refused,
}

impl ReserveRequest {
    /// Returns true for PREEMPT AND ABORT.
    pub fn aborts_tasks(&self) -> bool {
        matches!(self, Self::Persistent(Action::Preempt { abort: true, .. }))
    }
}

/// The outcome of evaluating a [`ReserveRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// No state change. Complete the command with this result.
    Answer(Result<(), Refusal>),
    /// No state change. Complete with GOOD status and this data-in.
    Report(Bytes),
    /// The persistent reservations change. Store this change durably, then apply it with `LogicalUnit::publish`.
    Persist(Change),
    /// Grant the SPC-2 reservation: drain the I/O in flight, then call [`crate::LogicalUnit::reserve_spc2`].
    ReserveSpc2,
    /// Release the SPC-2 reservation by calling [`crate::LogicalUnit::release_spc2`].
    ReleaseSpc2,
}

/// The properties of a connected nexus that are the same for all its logical units.
#[derive(Debug)]
pub struct NexusIdentity {
    /// The initiator port and the target port.
    pub nexus: Nexus,
    /// The host's nexus, if this one carries the I/O of that host's EXTENDED COPY commands from another daemon. It has
    /// the access that reservations give the host, and PREEMPT AND ABORT of the host aborts its tasks. The two share
    /// no unit attentions.
    pub copies_for: Option<Nexus>,
    /// Id of the host's session, if another daemon forwards its commands. Such a session can survive the loss of the
    /// forwarding connection (see [`crate::NexusLu::detach`]).
    pub session: Option<u128>,
}

/// The reservation-related state of one connected nexus.
#[derive(Debug)]
pub(crate) struct Member {
    /// Identifies this connected nexus, uniquely for the lifetime of the LU. A new session of the same nexus gets a new
    /// id.
    id: u64,
    pub(crate) identity: Arc<NexusIdentity>,
    access: AtomicU8,
    /// Incremented when PREEMPT AND ABORT or I_T NEXUS RESET aborts the nexus's tasks. Written under the `PrState` lock.
    aborts: AtomicU64,
    /// True once the nexus's session has ended, or the connection that forwarded its commands is lost. Written under
    /// the `PrState` lock.
    left: AtomicBool,
    /// The host's LUN mapping is read-only. Written under the `PrState` lock.
    read_only: AtomicBool,
    pub(crate) attentions: NexusAttentions,
}

impl Member {
    fn is_forwarded(&self) -> bool {
        self.identity.session.is_some()
    }

    /// The nexus whose registration decides about this member's access and aborts.
    fn registrant(&self) -> &Nexus {
        self.identity.copies_for.as_ref().unwrap_or(&self.identity.nexus)
    }

    #[inline]
    pub(crate) fn access(&self) -> Access {
        Access::from_discriminant(self.access.load(Ordering::Acquire))
    }

    #[inline]
    pub(crate) fn aborts(&self) -> u64 {
        self.aborts.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Acquire)
    }
}

/// A handle to a nexus for executing its reservation requests. Remains valid after the session ends.
#[derive(Clone, Debug)]
pub struct NexusHandle(pub(crate) Arc<Member>);

impl NexusHandle {
    /// The initiator port and target port of this nexus.
    pub fn nexus(&self) -> &Nexus {
        &self.0.identity.nexus
    }

    /// The nexus whose registration applies: that of the host, if this one carries the I/O of the host's copies.
    pub fn registrant(&self) -> &Nexus {
        self.0.registrant()
    }

    /// Whether the current reservations allow this nexus to run a command with the given rule.
    #[inline]
    pub fn is_allowed(&self, rule: ReservationRule) -> bool {
        let access = self.0.access();
        access == Access::Free || rule.is_allowed(access)
    }

    /// Number of times that this nexus's tasks have been aborted; see [`crate::NexusLu::aborts`].
    #[inline]
    pub fn aborts(&self) -> u64 {
        self.0.aborts()
    }

    /// True if the host's LUN mapping is read-only; see [`crate::NexusLu::is_read_only`].
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.0.is_read_only()
    }

    /// Whether the nexus's session has ended or no longer maps the logical unit.
    #[inline]
    pub fn has_left(&self) -> bool {
        self.0.left.load(Ordering::Acquire)
    }
}

/// The persistent and SPC-2 reservations of one logical unit, and its connected nexuses.
#[derive(Debug, Default)]
pub(crate) struct PrState(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    persistent: Arc<Reservations>,
    /// `Member::id` of the nexus that holds the SPC-2 reservation, if any.
    spc2: Option<u64>,
    /// The SPC-2 reservation and unit attentions kept for nexuses that are not connected to this daemon, after a
    /// handover of the LU or the loss of a forwarding connection. If `handover.reserved` is set, `spc2` is [`ABSENT`].
    handover: HandoverState,
    /// Session id of the nexus that holds the SPC-2 reservation while it is not connected, if the id is known.
    absent: Option<u128>,
    members: Vec<Weak<Member>>,
    joined: u64,
}

impl State {
    fn members(&self) -> impl Iterator<Item = Arc<Member>> {
        self.members.iter().filter_map(Weak::upgrade)
    }

    fn access_of(&self, member: &Member) -> Access {
        let copies_for_holder =
            || member.identity.copies_for.as_ref().is_some_and(|host| self.holder().as_ref() == Some(host));
        if self.spc2.is_some_and(|holder| holder != member.id) && !copies_for_holder() {
            return Access::ReservedBySpc2;
        }
        let admits_registrants = self.persistent.kind.is_some_and(super::ReservationType::admits_registrants);
        match self.persistent.access_of(member.registrant()) {
            // A read-only nexus may not register, so it gets the read access that a registration would give it.
            Access::ExclusiveAccess if admits_registrants && member.is_read_only() => Access::WriteExclusive,
            access => access,
        }
    }

    /// Recomputes the access that the reservations allow each connected nexus, and caches it in the nexus.
    fn update_access(&self) {
        for member in self.members() {
            let access = self.access_of(&member);
            member.access.store(access as u8, Ordering::Release);
        }
    }

    fn notify(&self, registration: &Registration, attention: UnitAttention) {
        for member in self.members().filter(|member| registration.is_of(&member.identity.nexus)) {
            member.attentions.establish(attention);
        }
    }

    fn holder(&self) -> Option<Nexus> {
        let here = self.members().find(|member| self.spc2 == Some(member.id));
        here.map(|member| member.identity.nexus.clone()).or_else(|| self.handover.reserved.clone())
    }

    /// Restores to a nexus that has just connected the SPC-2 reservation and unit attentions that were kept while it
    /// was not connected.
    fn restore_member(&mut self, member: &Member) {
        if member.left.load(Ordering::Acquire) {
            return;
        }
        if self.handover.reserved.take_if(|holder| *holder == member.identity.nexus).is_some() {
            // If the host has started a new session in the meantime, the old nexus was lost and its reservation is
            // released.
            let same_session = self.absent.is_none_or(|session| member.identity.session == Some(session));
            self.spc2 = same_session.then_some(member.id);
            self.update_access();
        }
        for (_, attentions) in
            self.handover.pending_unit_attentions.extract_if(.., |(nexus, _)| *nexus == member.identity.nexus)
        {
            member.attentions.inherit(&attentions);
        }
    }

    fn release_spc2(&mut self, member: &Member) {
        if self.spc2 == Some(member.id) {
            self.spc2 = None;
            self.update_access();
        }
    }

    /// Decides the outcome of RESERVE or RELEASE (6) or (10). If any persistent reservation key is registered, the
    /// compatibility rules of SPC-4 5.13.3 apply. Otherwise SPC-2 applies.
    fn decide_spc2(&self, member: &Member, reserves: bool) -> Decision {
        let persistent = &self.persistent;
        if !persistent.registrations.is_empty() {
            let compatible = persistent.registration(&member.identity.nexus).is_some_and(|own| {
                own.holder || persistent.kind.is_some_and(super::ReservationType::admits_registrants)
            });
            return Decision::Answer(if compatible { Ok(()) } else { Err(Refusal::Conflict) });
        }
        match (reserves, self.spc2) {
            (true, None) => Decision::ReserveSpc2,
            (true, Some(holder)) if holder != member.id => Decision::Answer(Err(Refusal::Conflict)),
            (false, Some(holder)) if holder == member.id => Decision::ReleaseSpc2,
            _ => Decision::Answer(Ok(())),
        }
    }

    /// Decides a PERSISTENT RESERVE OUT from a nexus with a read-only LUN mapping. Such a nexus may only release a
    /// reservation or remove a registration that it obtained while the mapping was writable.
    ///
    /// Registering is not allowed, because even a registration without a reservation affects other hosts: it makes
    /// their RESERVE (6) conflict, keeps an All Registrants reservation alive, and sets APTPL.
    fn decide_read_only(&self, member: &Member, action: &Action, known: KnownPorts<'_>) -> Decision {
        match *action {
            Action::Release { .. } => self.decide_persistent(member, action, known),
            Action::Register { key, new_key: 0, also: None, all_target_ports, .. } => {
                let aptpl = self.persistent.aptpl;
                let unregister = Action::Register { key, new_key: 0, also: None, all_target_ports, aptpl };
                self.decide_persistent(member, &unregister, known)
            }
            _ => write_protected(),
        }
    }

    fn decide_persistent(&self, member: &Member, action: &Action, known: KnownPorts<'_>) -> Decision {
        if self.spc2.is_some() {
            return Decision::Answer(Err(Refusal::Conflict));
        }
        match self.persistent.apply(&member.identity.nexus, action, known) {
            Ok(Some(change)) => Decision::Persist(change),
            Ok(None) => Decision::Answer(Ok(())),
            Err(refusal) => Decision::Answer(Err(refusal)),
        }
    }
}

fn write_protected() -> Decision {
    Decision::Answer(Err(CheckCondition::from(Fault::WriteProtected).into()))
}

impl PrState {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(crate) fn join(&self, identity: Arc<NexusIdentity>, attentions: NexusAttentions) -> Arc<Member> {
        let mut state = self.state();
        state.members.retain(|member| member.strong_count() > 0);
        state.joined += 1;
        let id = state.joined;
        let (access, aborts, left) = (AtomicU8::default(), AtomicU64::new(0), AtomicBool::new(false));
        let read_only = AtomicBool::new(false);
        let member = Arc::new(Member { id, identity, access, aborts, left, read_only, attentions });
        state.members.push(Arc::downgrade(&member));
        state.restore_member(&member);
        member.access.store(state.access_of(&member) as u8, Ordering::Release);
        member
    }

    /// Marks a nexus as read-only or writable. Returns true if that is a change.
    pub(crate) fn set_read_only(&self, member: &Member, read_only: bool) -> bool {
        // This runs for every nexus whenever the LUN mappings are updated, so avoid the lock if nothing changes.
        if member.is_read_only() == read_only {
            return false;
        }
        let state = self.state();
        let changed = member.read_only.swap(read_only, Ordering::AcqRel) != read_only;
        member.access.store(state.access_of(member) as u8, Ordering::Release);
        changed
    }

    /// Handles the loss of a nexus: marks it as gone and releases its SPC-2 reservation.
    pub(crate) fn leave(&self, member: &Member) {
        let mut state = self.state();
        member.left.store(true, Ordering::Release);
        state.release_spc2(member);
    }

    /// Handles the loss of the connection that forwarded a nexus's commands while the host's session still exists.
    /// Keeps the nexus's SPC-2 reservation and pending unit attentions until it reconnects.
    pub(crate) fn detach(&self, member: &Member, log: &AttentionLog) {
        let mut state = self.state();
        if member.identity.session.is_none() || member.left.swap(true, Ordering::AcqRel) {
            return;
        }
        if state.spc2 == Some(member.id) {
            state.spc2 = Some(ABSENT);
            state.handover.reserved = Some(member.identity.nexus.clone());
            state.absent = member.identity.session;
        }
        let pending = member.attentions.pending_for_handover(log);
        if !pending.is_empty() && state.handover.pending_unit_attentions.len() < DETACHED_ATTENTIONS_MAX {
            state.handover.pending_unit_attentions.push((member.identity.nexus.clone(), pending));
        }
    }

    pub(crate) fn reservations(&self) -> Arc<Reservations> {
        self.state().persistent.clone()
    }

    pub(crate) fn is_abandoned(&self, registration: &Registration) -> bool {
        let state = self.state();
        let uses = |member: Arc<Member>| {
            !member.left.load(Ordering::Acquire) && registration.is_of(&member.identity.nexus)
        };
        state.persistent.registrations.iter().any(|own| own.is_same_as(registration))
            && !state.members().any(uses)
    }

    pub(crate) fn decide(
        &self,
        member: &Member,
        request: &ReserveRequest,
        target_ports: &[u16],
        by_name: &HostsByName,
    ) -> Decision {
        let state = self.state();
        let persistent = |action: &Action| {
            let initiators: Vec<InitiatorPort> =
                state.members().map(|member| member.identity.nexus.initiator.clone()).collect();
            let known = KnownPorts { initiators: &initiators, target_ports, by_name };
            if member.is_read_only() {
                state.decide_read_only(member, action, known)
            } else {
                state.decide_persistent(member, action, known)
            }
        };
        match request {
            ReserveRequest::Reserve if member.is_read_only() => write_protected(),
            ReserveRequest::Persistent(action) => persistent(action),
            ReserveRequest::NvmeRegister(register) => {
                match register.action(&state.persistent, &member.identity.nexus) {
                    Ok(action) => persistent(&action),
                    Err(refusal) => Decision::Answer(Err(refusal)),
                }
            }
            ReserveRequest::Reserve => state.decide_spc2(member, true),
            ReserveRequest::Release => state.decide_spc2(member, false),
            // An SPC-2 reservation conflicts with both PERSISTENT RESERVE IN and OUT (SPC-2 5.5.1).
            ReserveRequest::Report(report) if state.spc2.is_none() => {
                Decision::Report(report.encode(&state.persistent))
            }
            ReserveRequest::Report(_) | ReserveRequest::Refused => Decision::Answer(Err(Refusal::Conflict)),
        }
    }

    pub(crate) fn publish(&self, change: Change) {
        let mut state = self.state();
        for (registration, attention) in &change.attentions {
            state.notify(registration, *attention);
        }
        for registration in &change.abort {
            for member in state.members().filter(|member| registration.is_of(member.registrant())) {
                member.aborts.fetch_add(1, Ordering::AcqRel);
            }
        }
        state.persistent = Arc::new(change.next);
        state.update_access();
    }

    /// Replaces the reservations with state written by another daemon. Connected nexuses that lost a registration or
    /// reservation get a unit attention.
    pub(crate) fn adopt(&self, next: Reservations, is_takeover: bool) {
        let mut state = self.state();
        let before = std::mem::replace(&mut state.persistent, Arc::new(next));
        for member in state.members() {
            // A forwarder also logs in for probes and for other LUs. Its host has then followed this LU at other owners,
            // so `before` says nothing about what the host knows.
            if is_takeover && member.is_forwarded() && member.attentions.is_unused() {
                continue;
            }
            let was = before.registration(&member.identity.nexus).is_some();
            let is = state.persistent.registration(&member.identity.nexus).is_some();
            if was && !is {
                member.attentions.establish(UnitAttention::RegistrationsPreempted);
            } else if was && before.kind.is_some() && before.kind != state.persistent.kind {
                member.attentions.establish(UnitAttention::ReservationsReleased);
            }
        }
        state.update_access();
    }

    pub(crate) fn reserve_spc2(&self, member: &Member, aborts: u64) -> bool {
        let mut state = self.state();
        // The session may have ended, or the RESERVE command may have been aborted, since `decide` allowed the
        // reservation.
        let holds = !member.left.load(Ordering::Acquire) && member.aborts() == aborts;
        if holds {
            state.spc2 = Some(member.id);
            state.update_access();
        }
        holds
    }

    /// Marks all tasks of the nexus as aborted and releases its SPC-2 reservation.
    pub(crate) fn reset(&self, member: &Member) {
        let mut state = self.state();
        member.aborts.fetch_add(1, Ordering::AcqRel);
        state.release_spc2(member);
    }

    pub(crate) fn release_spc2(&self, member: &Member) {
        self.state().release_spc2(member);
    }

    /// Releases the SPC-2 reservation, whichever nexus holds it. Used by resets.
    pub(crate) fn end_spc2(&self) {
        let mut state = self.state();
        if state.spc2.take().is_some() {
            state.handover.reserved = None;
            state.update_access();
        }
    }

    /// The nexus that holds the SPC-2 reservation, if any.
    pub(crate) fn holder(&self) -> Option<Nexus> {
        self.state().holder()
    }

    /// The nexus that holds the SPC-2 reservation, if that nexus is not connected to this daemon.
    pub(crate) fn absent_holder(&self) -> Option<Nexus> {
        self.state().handover.reserved.clone()
    }

    /// Returns the SPC-2 reservation and pending unit attentions to hand over to the LU's next owner, and clears the
    /// SPC-2 reservation on this daemon.
    pub(crate) fn take_handover_state(&self, log: &AttentionLog) -> HandoverState {
        let mut state = self.state();
        let mut left = HandoverState { reserved: state.holder(), ..std::mem::take(&mut state.handover) };
        let told = |member: Arc<Member>| {
            let pending = member.attentions.pending_for_handover(log);
            // A host's own session drops its copies when it forwards a command.
            if member.is_forwarded() {
                member.attentions.set_handed_over(&pending);
            }
            (member.identity.nexus.clone(), pending)
        };
        left.pending_unit_attentions
            .extend(state.members().map(told).filter(|(_, attentions)| !attentions.is_empty()));
        state.spc2 = None;
        state.update_access();
        left
    }

    /// Implements [`crate::LogicalUnit::discard_handover_state`].
    pub(crate) fn discard_handover_state(&self, log: &AttentionLog) {
        self.take_handover_state(log);
        self.state().members().for_each(|member| member.attentions.set_handed_over(&[]));
    }

    /// Restores the SPC-2 reservation and pending unit attentions that the LU's previous owner handed over.
    pub(crate) fn restore_handover_state(&self, mut left: HandoverState) {
        let mut state = self.state();
        if !state.persistent.registrations.is_empty() {
            // An SPC-2 reservation cannot coexist with registrations, so the one that was handed over must be stale.
            left.reserved = None;
        }
        state.spc2 = left.reserved.is_some().then_some(ABSENT);
        state.handover = left;
        state.absent = None;
        for member in state.members().collect::<Vec<_>>() {
            member.attentions.clear_handed_over();
            state.restore_member(&member);
        }
        state.update_access();
    }

    /// Releases the SPC-2 reservation if the nexus that holds it has not reconnected. If that nexus reconnects later,
    /// it gets a RESERVATIONS RELEASED unit attention. Returns whether a reservation was released.
    pub(crate) fn release_absent_holder(&self) -> bool {
        let mut state = self.state();
        let Some(absent) = state.handover.reserved.take() else { return false };
        state.spc2 = None;
        state.handover.pending_unit_attentions.push((absent, vec![UnitAttention::ReservationsReleased]));
        state.update_access();
        true
    }
}
