//! The reservation methods of [`LogicalUnit`], through which the daemon decides and applies changes.

use std::sync::Arc;

use super::LogicalUnit;
use crate::AccessState;
use crate::reservation::{
    Change, Decision, HandoverState, HostsByName, Nexus, NexusHandle, Registration, Reservations,
    ReserveRequest,
};
use crate::spc::ModeParameters;

impl LogicalUnit {
    /// The current persistent reservation and registrations.
    pub fn reservations(&self) -> Arc<Reservations> {
        self.pr_state.reservations()
    }

    /// Whether `registration` still exists, although no session that it covers is connected.
    pub fn is_abandoned(&self, registration: &Registration) -> bool {
        self.pr_state.is_abandoned(registration)
    }

    /// Computes the outcome of a reservation request from `nexus`, without changing the reservation state. The caller
    /// must serialize requests: apply one decision before asking for the next.
    pub fn decide(&self, nexus: &NexusHandle, request: &ReserveRequest, by_name: &HostsByName) -> Decision {
        let mut target_ports = vec![nexus.0.identity.nexus.target_port];
        self.each_port_group(|tag, _| target_ports.push(tag));
        self.pr_state.decide(&nexus.0, request, &target_ports, by_name)
    }

    /// Applies a reservation change in memory. The change must already be stored durably. If the change restricts the
    /// access of any nexus, no I/O may be in flight.
    pub fn publish(&self, change: Change) {
        self.pr_state.publish(change);
    }

    /// Replaces the reservations with the stored state that another daemon wrote. Called before this daemon starts
    /// serving the LU, and when it finds that the stored state was changed from outside. No I/O may be in flight.
    /// Connected nexuses that lost a registration or reservation get a unit attention.
    pub fn adopt(&self, reservations: Reservations) {
        debug_assert!(reservations.is_valid());
        self.pr_state.adopt(reservations, self.access() != AccessState::Serving);
    }

    /// Grants `nexus` the SPC-2 reservation (RESERVE (6) or (10)). Returns false if the nexus's session has ended, or
    /// if its tasks have been aborted since the caller read `aborts` from [`NexusHandle::aborts`]. No I/O may be in
    /// flight.
    pub fn reserve_spc2(&self, nexus: &NexusHandle, aborts: u64) -> bool {
        self.pr_state.reserve_spc2(&nexus.0, aborts)
    }

    /// Releases the SPC-2 reservation if `nexus` holds it.
    pub fn release_spc2(&self, nexus: &NexusHandle) {
        self.pr_state.release_spc2(&nexus.0);
    }

    /// The nexus that holds the SPC-2 reservation, if any.
    pub fn spc2_holder(&self) -> Option<Nexus> {
        self.pr_state.holder()
    }

    /// Returns the nexus that holds the SPC-2 reservation, if that nexus is not connected to this daemon: either it has
    /// not connected since the LU was handed over ([`LogicalUnit::restore_handover_state`]), or the route that
    /// forwarded its commands was lost ([`crate::NexusLu::detach`]).
    pub fn absent_holder(&self) -> Option<Nexus> {
        self.pr_state.absent_holder()
    }

    /// Returns the state to hand over to the LU's next owner. Call this after serving has stopped and no I/O is in
    /// flight.
    pub fn take_handover_state(&self) -> HandoverState {
        HandoverState { mode: self.mode(), ..self.pr_state.take_handover_state(&self.attentions) }
    }

    /// Drops the SPC-2 reservation after a loss of the LU. Connected nexuses keep their unit attentions, since no other
    /// daemon has got them.
    pub fn discard_handover_state(&self) {
        self.pr_state.discard_handover_state(&self.attentions);
    }

    /// Restores the state handed over by the previous owner. Call this before serving starts.
    pub fn restore_handover_state(&self, handover: HandoverState) {
        {
            let _guard = self.lock_mode_select();
            ModeParameters::from_bits(handover.mode).apply(self);
        }
        self.pr_state.restore_handover_state(handover);
    }

    /// The mode parameters set by MODE SELECT, in their stored form: a bit mask of D_SENSE (1), SWP (2) and TAS clear (8).
    pub fn mode(&self) -> u32 {
        ModeParameters::current(self).to_bits()
    }

    /// Releases the SPC-2 reservation if the nexus that holds it is not connected ([`LogicalUnit::absent_holder`]).
    /// Returns whether a reservation was released.
    pub fn release_absent_holder(&self) -> bool {
        self.pr_state.release_absent_holder()
    }
}
