//! The service actions of PERSISTENT RESERVE OUT as functions from one state to the next (SPC-4 5.13.7 to 5.13.11).

use super::{
    HostsByName, InitiatorPort, Nexus, REGISTRATIONS_MAX, Registration, ReservationType, Reservations,
};
use crate::attention::UnitAttention;
use crate::sense::{CheckCondition, Fault};

/// Invalid field error for SCOPE and TYPE, which share byte 2 of the CDB.
const SCOPE_AND_TYPE: CheckCondition = CheckCondition::invalid_field(2, None);
/// Invalid field error for SERVICE ACTION in the CDB.
const SERVICE_ACTION: CheckCondition = CheckCondition::invalid_field(1, Some(4));
/// Invalid parameter error for SERVICE ACTION RESERVATION KEY.
pub(super) const NEW_KEY: CheckCondition = CheckCondition::invalid_parameter(8, None);
/// Invalid parameter error for SPEC_I_PT.
const SPEC_I_PT: CheckCondition = CheckCondition::invalid_parameter(20, Some(3));
/// Invalid parameter error for the first TransportID of a REGISTER.
const TRANSPORT_IDS: CheckCondition = CheckCondition::invalid_parameter(28, None);
/// Invalid parameter error for the RELATIVE TARGET PORT IDENTIFIER of a REGISTER AND MOVE.
const MOVE_TARGET_PORT: CheckCondition = CheckCondition::invalid_parameter(18, None);
/// Invalid parameter error for the TransportID of a REGISTER AND MOVE.
const MOVE_TRANSPORT_ID: CheckCondition = CheckCondition::invalid_parameter(24, None);

/// An iSCSI TransportID (SPC-4 7.6.4.6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransportId {
    /// One initiator port.
    Port(InitiatorPort),
    /// All logged-in or registered initiator ports with this iSCSI name.
    Device(String),
}

/// A PERSISTENT RESERVE OUT service action with its parameters. `kind` holds SCOPE and TYPE, and is `None` if they are
/// invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of the parameter list")]
pub enum Action {
    /// REGISTER, and REGISTER AND IGNORE EXISTING KEY.
    Register {
        /// RESERVATION KEY, or `None` for REGISTER AND IGNORE EXISTING KEY.
        key: Option<u64>,
        new_key: u64,
        /// The additional initiator ports to register, if SPEC_I_PT is set.
        also: Option<Vec<TransportId>>,
        all_target_ports: bool,
        aptpl: bool,
    },
    /// RESERVE.
    Reserve { key: u64, kind: Option<ReservationType> },
    /// RELEASE.
    Release { key: u64, kind: Option<ReservationType> },
    /// CLEAR.
    Clear { key: u64 },
    /// PREEMPT, and PREEMPT AND ABORT.
    Preempt { key: u64, victim: u64, kind: Option<ReservationType>, abort: bool },
    /// REGISTER AND MOVE.
    Move { key: u64, new_key: u64, to: TransportId, target_port: u16, unregister: bool, aptpl: bool },
}

/// The status with which a reservation request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Status RESERVATION CONFLICT.
    Conflict,
    /// Status CHECK CONDITION.
    Check(CheckCondition),
}

impl From<CheckCondition> for Refusal {
    fn from(check: CheckCondition) -> Refusal {
        Refusal::Check(check)
    }
}

/// A new reservation state and the side effects of applying it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The next state.
    pub next: Reservations,
    /// The unit attentions to raise. Each one goes to the nexuses that the paired registration covers.
    pub attentions: Vec<(Registration, UnitAttention)>,
    /// The registrations whose nexuses have their tasks aborted.
    pub abort: Vec<Registration>,
    /// True if the change restricts some nexus, so that commands in flight must be drained first.
    pub narrows: bool,
}

/// The initiator and target ports that a PERSISTENT RESERVE OUT command may name, in addition to those already
/// registered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownPorts<'a> {
    /// Initiator ports that are logged in.
    pub(crate) initiators: &'a [InitiatorPort],
    /// Target ports of the logical unit.
    pub(crate) target_ports: &'a [u16],
    /// The hosts that register by name.
    pub(crate) by_name: &'a HostsByName,
}

impl Reservations {
    /// Computes the effect of `action` from nexus `from`. `Ok(None)` means GOOD status with no change.
    pub(crate) fn apply(
        &self,
        from: &Nexus,
        action: &Action,
        known: KnownPorts<'_>,
    ) -> Result<Option<Change>, Refusal> {
        let initiator = self.registrant(&from.initiator, known.by_name).ok_or(Refusal::Conflict)?;
        let from = &Nexus { initiator, target_port: from.target_port };
        match action {
            Action::Register { key, new_key, also, all_target_ports, aptpl } => {
                let target_port = if *all_target_ports { None } else { Some(from.target_port) };
                let step = self.step();
                match self.registration(from) {
                    None if key.is_some_and(|key| key != 0) => Err(Refusal::Conflict),
                    None if *new_key == 0 => Ok(None),
                    None => step.register(from, *new_key, also.as_deref(), target_port, *aptpl, known),
                    Some(own) if key.is_some_and(|key| key != own.key) => Err(Refusal::Conflict),
                    Some(_) if also.is_some() => Err(SPEC_I_PT.into()),
                    Some(own) if *new_key == 0 => step.unregister(own, *aptpl),
                    Some(own) => step.change_key(own, *new_key, target_port, *aptpl),
                }
            }
            Action::Reserve { key, kind } => self.reserve(self.own(from, *key)?, *kind),
            Action::Release { key, kind } => self.release(self.own(from, *key)?, *kind),
            Action::Clear { key } => self.clear(self.own(from, *key)?),
            Action::Preempt { key, victim, kind, abort } => {
                self.preempt(self.own(from, *key)?, *victim, *kind, *abort)
            }
            Action::Move { key, new_key, to, target_port, unregister, aptpl } => {
                let own = self.own(from, *key)?;
                let to = self.destination(from, own, *new_key, to, *target_port, known)?;
                Ok(self.move_to(own, *new_key, to, *target_port, *unregister, *aptpl)?)
            }
        }
    }

    /// Returns the registration of the nexus `from`. Fails with RESERVATION CONFLICT unless that nexus is registered
    /// with `key`.
    fn own(&self, from: &Nexus, key: u64) -> Result<&Registration, Refusal> {
        self.registration(from).filter(|own| own.key == key).ok_or(Refusal::Conflict)
    }

    pub(super) fn step(&self) -> ChangeBuilder<'_> {
        ChangeBuilder { state: self, next: self.clone(), attentions: Vec::new(), abort: Vec::new() }
    }

    /// The RESERVE service action (SPC-4 5.13.9).
    fn reserve(&self, own: &Registration, kind: Option<ReservationType>) -> Result<Option<Change>, Refusal> {
        let kind = kind.ok_or(SCOPE_AND_TYPE)?;
        match self.kind {
            None => {
                let mut step = self.step();
                step.hold(own, kind);
                Ok(Some(step.done()))
            }
            Some(current) if current == kind && self.holds(own) => Ok(None),
            Some(_) => Err(Refusal::Conflict),
        }
    }

    /// The RELEASE service action (SPC-4 5.13.11.2.2).
    fn release(&self, own: &Registration, kind: Option<ReservationType>) -> Result<Option<Change>, Refusal> {
        match self.kind {
            Some(current) if self.holds(own) => {
                if kind != Some(current) {
                    return Err(CheckCondition::from(Fault::InvalidReleaseOfPersistentReservation).into());
                }
                let mut step = self.step();
                step.next.end_reservation();
                if current.admits_registrants() {
                    step.notify_others(own, UnitAttention::ReservationsReleased);
                }
                Ok(Some(step.done()))
            }
            _ => Ok(None),
        }
    }

    /// The CLEAR service action (SPC-4 5.13.11.2.7).
    fn clear(&self, own: &Registration) -> Result<Option<Change>, Refusal> {
        let mut step = self.step();
        step.notify_others(own, UnitAttention::ReservationsPreempted);
        step.next.registrations.clear();
        step.next.end_reservation();
        Ok(Some(step.finish_with_new_generation()))
    }

    /// Validates a REGISTER AND MOVE (SPC-4 5.13.8) and returns the destination initiator port.
    fn destination(
        &self,
        from: &Nexus,
        own: &Registration,
        new_key: u64,
        to: &TransportId,
        target_port: u16,
        known: KnownPorts<'_>,
    ) -> Result<InitiatorPort, Refusal> {
        match self.kind {
            None => return Err(SERVICE_ACTION.into()),
            Some(_) if !own.holder => return Err(Refusal::Conflict),
            Some(_) => {}
        }
        if new_key == 0 {
            return Err(NEW_KEY.into());
        }
        if !known.target_ports.contains(&target_port) {
            return Err(MOVE_TARGET_PORT.into());
        }
        Ok(self.single_port(to, known).filter(|to| *to != from.initiator).ok_or(MOVE_TRANSPORT_ID)?)
    }

    /// Returns the port to register for `id`. A name without an ISID identifies one only if that host registers by name.
    fn single_port(&self, id: &TransportId, known: KnownPorts<'_>) -> Option<InitiatorPort> {
        match id {
            TransportId::Port(port) => self.registrant(port, known.by_name),
            TransportId::Device(name) => self.registrant(&InitiatorPort::any_of(name), known.by_name),
        }
    }

    /// Performs a validated REGISTER AND MOVE (SPC-4 5.13.8).
    fn move_to(
        &self,
        own: &Registration,
        new_key: u64,
        to: InitiatorPort,
        target_port: u16,
        unregister: bool,
        aptpl: bool,
    ) -> Result<Option<Change>, CheckCondition> {
        let mut step = self.step();
        let next = &mut step.next;
        next.registrations.iter_mut().for_each(|registration| registration.holder = false);
        let destination = Nexus { initiator: to, target_port };
        match next.registrations.iter_mut().find(|registration| registration.is_of(&destination)) {
            Some(registration) => (registration.key, registration.holder) = (new_key, true),
            None => next.registrations.push(Registration {
                initiator: destination.initiator,
                target_port: Some(target_port),
                key: new_key,
                holder: true,
            }),
        }
        if unregister {
            next.registrations.retain(|registration| !registration.is_same_as(own));
        }
        next.aptpl = aptpl;
        next.check_registration_limit()?;
        Ok(Some(step.finish_with_new_generation()))
    }

    /// Releases the reservation and keeps the registrations.
    pub(super) fn end_reservation(&mut self) {
        self.kind = None;
        self.registrations.iter_mut().for_each(|registration| registration.holder = false);
    }

    /// Releases the reservation if it has no holder left (SPC-4 5.13.10). Returns whether it was released.
    pub(super) fn end_if_unheld(&mut self) -> bool {
        let held = self.registrations.iter().any(|registration| self.holds(registration));
        let ends = self.kind.is_some() && !held;
        if ends {
            self.kind = None;
        }
        ends
    }

    fn check_registration_limit(&self) -> Result<(), CheckCondition> {
        if self.registrations.len() > REGISTRATIONS_MAX {
            return Err(Fault::InsufficientRegistrationResources.into());
        }
        Ok(())
    }
}

/// Builder for a [`Change`].
pub(super) struct ChangeBuilder<'a> {
    state: &'a Reservations,
    pub(super) next: Reservations,
    attentions: Vec<(Registration, UnitAttention)>,
    pub(super) abort: Vec<Registration>,
}

impl ChangeBuilder<'_> {
    pub(super) fn notify(&mut self, registration: &Registration, attention: UnitAttention) {
        self.attentions.push((registration.clone(), attention));
    }

    /// Queues a unit attention for every nexus that was registered before this change, except the command's sender,
    /// `own`.
    fn notify_others(&mut self, own: &Registration, attention: UnitAttention) {
        let others = self.state.registrations.iter().filter(|other| !other.is_same_as(own));
        self.attentions.extend(others.map(|other| (other.clone(), attention)));
    }

    /// Replaces any existing reservation with one of type `kind` held by `own`.
    pub(super) fn hold(&mut self, own: &Registration, kind: ReservationType) {
        self.next.kind = Some(kind);
        for registration in &mut self.next.registrations {
            registration.holder = registration.is_same_as(own) && !kind.is_all_registrants();
        }
    }

    /// Handles REGISTER from an unregistered nexus (SPC-4 tables 67 and 68).
    fn register(
        mut self,
        from: &Nexus,
        key: u64,
        also: Option<&[TransportId]>,
        target_port: Option<u16>,
        aptpl: bool,
        known: KnownPorts<'_>,
    ) -> Result<Option<Change>, Refusal> {
        let mut ports = vec![from.initiator.clone()];
        for specified in also.unwrap_or_default() {
            for port in self.ports_of(specified, known)? {
                if !ports.contains(&port) {
                    ports.push(port);
                }
            }
            if ports.len() > REGISTRATIONS_MAX {
                return Err(CheckCondition::from(Fault::InsufficientRegistrationResources).into());
            }
        }
        for (at, initiator) in ports.into_iter().enumerate() {
            let covers = |own: &Registration| {
                own.initiator == initiator
                    && (target_port.is_none() || own.target_port.is_none() || own.target_port == target_port)
            };
            if at > 0 && self.state.registrations.iter().any(covers) {
                return Err(TRANSPORT_IDS.into());
            }
            self.next.put(Registration { initiator, target_port, key, holder: false });
        }
        self.next.aptpl = aptpl;
        self.next.check_registration_limit()?;
        Ok(Some(self.finish_with_new_generation()))
    }

    fn ports_of(
        &self,
        specified: &TransportId,
        known: KnownPorts<'_>,
    ) -> Result<Vec<InitiatorPort>, Refusal> {
        if let Some(port) = self.state.single_port(specified, known) {
            return Ok(vec![port]);
        }
        let TransportId::Device(name) = specified else { return Err(TRANSPORT_IDS.into()) };
        let registered = self.state.registrations.iter().map(|registration| &registration.initiator);
        let mut ports: Vec<_> = known
            .initiators
            .iter()
            .chain(registered)
            .filter(|port| port.name == *name)
            .filter_map(|port| self.state.registrant(port, known.by_name))
            .collect();
        ports.sort();
        ports.dedup();
        if ports.is_empty() { Err(TRANSPORT_IDS.into()) } else { Ok(ports) }
    }

    /// Removes the registration `own` (SPC-4 5.13.11.2.3).
    fn unregister(mut self, own: &Registration, aptpl: bool) -> Result<Option<Change>, Refusal> {
        let kind = self.state.kind;
        self.next.registrations.retain(|registration| !registration.is_same_as(own));
        if self.next.end_if_unheld() && kind.is_some_and(ReservationType::is_registrants_only) {
            self.notify_others(own, UnitAttention::ReservationsReleased);
        }
        self.next.aptpl = aptpl;
        Ok(Some(self.finish_with_new_generation()))
    }

    /// Changes the key of the registration `own`. The reservation holder is unaffected.
    fn change_key(
        mut self,
        own: &Registration,
        key: u64,
        target_port: Option<u16>,
        aptpl: bool,
    ) -> Result<Option<Change>, Refusal> {
        // If either the old or the new registration has ALL_TG_PT, the result covers all target ports.
        let target_port = if target_port.is_none() { None } else { own.target_port };
        self.next.put(Registration { key, target_port, ..own.clone() });
        self.next.aptpl = aptpl;
        Ok(Some(self.finish_with_new_generation()))
    }

    /// Increments PRgeneration and returns the finished change.
    pub(super) fn finish_with_new_generation(mut self) -> Change {
        self.next.generation = self.next.generation.wrapping_add(1);
        self.done()
    }

    fn done(self) -> Change {
        debug_assert!(self.next.is_valid(), "{:?}", self.next);
        let narrows = !self.abort.is_empty() || self.state.is_narrowed_by(&self.next);
        Change { next: self.next, attentions: self.attentions, abort: self.abort, narrows }
    }
}

impl Reservations {
    /// Inserts `registration`, replacing the existing registrations whose nexuses it covers. If a replaced registration
    /// held the reservation, the new one holds it.
    fn put(&mut self, mut registration: Registration) {
        let covers = |other: &Registration| {
            other.initiator == registration.initiator
                && (registration.target_port.is_none() || other.target_port == registration.target_port)
        };
        let index = self.registrations.iter().position(covers);
        registration.holder = self.registrations.iter().any(|other| covers(other) && other.holder);
        self.registrations.retain(|other| !covers(other));
        let index = index.unwrap_or(usize::MAX).min(self.registrations.len());
        self.registrations.insert(index, registration);
    }

    /// True if changing to the state `next` may reduce the access of any nexus.
    fn is_narrowed_by(&self, next: &Reservations) -> bool {
        let Some(kind) = next.kind else { return false };
        if self.kind != Some(kind) {
            return true;
        }
        let keeps = |before: &Registration| {
            next.registrations.iter().any(|after| {
                after.initiator == before.initiator
                    && (after.target_port.is_none() || after.target_port == before.target_port)
                    && (after.holder || !before.holder)
            })
        };
        !self.registrations.iter().all(keeps)
    }
}
