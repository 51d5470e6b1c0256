//! Per-nexus state of a logical unit: pending unit attentions and the access that reservations allow.

use std::sync::{Arc, OnceLock};

use crate::attention::{AttentionLog, NexusAttentions, UnitAttention};
use crate::block::BlockOp;
use crate::reservation::{Access, Nexus, NexusHandle, NexusIdentity, PrState, ReservationRule};
use crate::sense::{CheckCondition, SenseCode};
use crate::spc::CopyResults;

/// The state of one I_T nexus for one logical unit. Exists as long as the LU is mapped in the session.
#[derive(Debug)]
pub struct NexusLu {
    handle: NexusHandle,
    pr_state: Arc<PrState>,
    /// Created on first use, because a session may have thousands of idle LUNs.
    copies: OnceLock<Box<CopyResults>>,
}

impl NexusLu {
    /// Attaches an I_T nexus to `lu`, so that it receives the LU's unit attentions from now on. `first` is its initial
    /// unit attention: [`UnitAttention::PowerOn`] for a new session, or [`UnitAttention::NexusLoss`] for a reinstated
    /// one.
    pub fn new(lu: &crate::LogicalUnit, nexus: Nexus, first: Option<UnitAttention>) -> NexusLu {
        Self::with_identity(lu, Arc::new(NexusIdentity { nexus, copies_for: None, session: None }), first)
    }

    /// Like [`NexusLu::new`], with an identity that the logical units of a session share.
    pub fn with_identity(
        lu: &crate::LogicalUnit,
        identity: Arc<NexusIdentity>,
        first: Option<UnitAttention>,
    ) -> NexusLu {
        let pr_state = lu.pr_state.clone();
        let member = pr_state.join(identity, NexusAttentions::new(&lu.attentions, first));
        NexusLu { handle: NexusHandle(member), pr_state, copies: OnceLock::new() }
    }

    /// Records that the connection that forwarded this nexus's commands is lost, although the host's session may
    /// reconnect by another route. The nexus keeps its SPC-2 reservation until the session reconnects or
    /// [`crate::LogicalUnit::release_absent_holder`] is called. A nexus created without a session id cannot reconnect,
    /// and counts as lost.
    pub fn detach(&self, lu: &crate::LogicalUnit) {
        self.pr_state.detach(&self.handle.0, &lu.attentions);
    }

    /// Whether this is a nexus with `lu`.
    pub fn is_with(&self, lu: &crate::LogicalUnit) -> bool {
        Arc::ptr_eq(&self.pr_state, &lu.pr_state)
    }

    /// Sets whether a newly created nexus is read-only. Unlike `set_read_only`, raises no unit attention.
    pub fn with_read_only(self, read_only: bool) -> NexusLu {
        self.pr_state.set_read_only(&self.handle.0, read_only);
        self
    }

    /// Sets whether the nexus is read-only. A change raises MODE PARAMETERS CHANGED for this nexus, because MODE SENSE
    /// reports write protection in its WP bit.
    pub fn set_read_only(&self, read_only: bool) {
        if self.pr_state.set_read_only(&self.handle.0, read_only) {
            self.establish(UnitAttention::ModeParametersChanged);
        }
    }

    /// Whether the host's LUN mapping is read-only. Such a nexus changes neither the medium nor any state that other nexuses share.
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.handle.0.is_read_only()
    }

    /// Whether the initiator is an NVMe host.
    pub(crate) fn is_nvme(&self) -> bool {
        self.handle.0.identity.nexus.initiator.nvme_host_id().is_some()
    }

    /// The results of this nexus's EXTENDED COPY commands.
    pub(crate) fn copies(&self) -> &CopyResults {
        self.copies.get_or_init(Box::default)
    }

    /// Makes a unit attention pending for this nexus alone.
    pub fn establish(&self, attention: UnitAttention) {
        self.handle.0.attentions.establish(attention);
    }

    /// Makes a unit attention pending again, because the response that carried it was dropped. This daemon reports it,
    /// even if another daemon owns the LU.
    pub fn restore(&self, attention: UnitAttention) {
        self.attentions().restore(attention);
    }

    /// Performs an I_T NEXUS RESET (SAM-5 6.3.4). Releases the nexus's SPC-2 reservation and raises I_T NEXUS LOSS
    /// OCCURRED. Registrations and persistent reservations stay.
    pub fn reset(&self) {
        self.reset_as(UnitAttention::NexusLoss);
    }

    /// Resets only this nexus and raises `attention` for it. A logical unit reset from a host with a read-only LUN
    /// mapping does only this, so that other hosts are not affected.
    pub fn reset_as(&self, attention: UnitAttention) {
        self.pr_state.reset(&self.handle.0);
        self.establish(attention);
    }

    /// The unit attention that would be reported next; it stays pending (QUERY ASYNCHRONOUS EVENT, SAM-5 7.9).
    pub fn pending(&self, lu: &crate::LogicalUnit) -> Option<SenseCode> {
        self.handle.0.attentions.pending(&lu.attentions)
    }

    /// Clears the REPORTED LUNS DATA HAS CHANGED unit attention, which a REPORT LUNS command to any logical unit must
    /// do (SPC-4). This condition is only ever set on individual nexuses, never raised for the whole LU.
    pub fn clear_reported_luns(&self) {
        self.handle.0.attentions.forget(UnitAttention::ReportedLunsDataHasChanged);
    }

    /// Discards the pending unit attentions that the LU's owner reports, because that is another daemon. Returns true if
    /// this daemon must report one itself: a reset, REPORTED LUNS DATA HAS CHANGED, INQUIRY DATA HAS CHANGED,
    /// ASYMMETRIC ACCESS STATE CHANGED, or a [restored](NexusLu::restore) one.
    /// POWER ON stays pending for [`NexusLu::take_power_on`].
    #[inline]
    pub fn keep_path_attentions(&self, lu: &crate::LogicalUnit) -> bool {
        !self.attentions().is_quiet(&lu.attentions) && self.attentions().keep_for_path(&lu.attentions)
    }

    /// Clears the POWER ON unit attention. Returns true if it was pending, which means that the nexus is new.
    #[inline]
    pub fn take_power_on(&self, lu: &crate::LogicalUnit) -> bool {
        !self.attentions().is_quiet(&lu.attentions)
            && !self.attentions().is_restored(UnitAttention::PowerOn)
            && self.take_only(&lu.attentions, UnitAttention::PowerOn).is_some()
    }

    /// Clears ASYMMETRIC ACCESS STATE CHANGED, because the caller reports it for another reason.
    pub fn clear_state_change(&self, lu: &crate::LogicalUnit) {
        self.take_only(&lu.attentions, UnitAttention::AsymmetricAccessStateChanged);
    }

    /// The access that the current reservations allow this nexus.
    #[inline]
    pub fn access(&self) -> Access {
        self.handle.0.access()
    }

    /// Whether the current reservations allow this nexus to perform `op`. Costs one atomic load.
    #[inline]
    pub fn is_allowed(&self, op: &BlockOp) -> bool {
        let access = self.access();
        access == Access::Free || ReservationRule::of(op).is_allowed(access)
    }

    /// Number of times that PREEMPT AND ABORT or I_T NEXUS RESET has aborted this nexus's tasks. If the count has
    /// changed since a task arrived, that task is aborted and must not be started.
    #[inline]
    pub fn aborts(&self) -> u64 {
        self.handle.0.aborts()
    }

    /// Returns a shareable handle to this nexus, for the code that executes its reservation requests.
    pub fn handle(&self) -> NexusHandle {
        self.handle.clone()
    }

    /// Like [`NexusLu::handle`], without sharing it.
    #[inline]
    pub fn as_handle(&self) -> &NexusHandle {
        &self.handle
    }

    /// Removes and returns the next unit attention to report. Costs two atomic loads if none is pending.
    #[inline]
    pub(crate) fn take(&self, log: &AttentionLog) -> Option<CheckCondition> {
        self.handle.0.attentions.take(log)
    }

    /// Removes and returns `attention` if it is pending, regardless of the reporting order.
    pub(crate) fn take_only(&self, log: &AttentionLog, attention: UnitAttention) -> Option<CheckCondition> {
        self.handle.0.attentions.take_only(log, attention)
    }

    pub(crate) fn attentions(&self) -> &NexusAttentions {
        &self.handle.0.attentions
    }
}

impl Drop for NexusLu {
    fn drop(&mut self) {
        self.pr_state.leave(&self.handle.0);
    }
}
