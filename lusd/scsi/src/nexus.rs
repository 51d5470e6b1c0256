//! An I_T nexus of a logical unit: what it has not been told, and what reservations leave to it.

use std::sync::Arc;

use crate::attention::{AttentionLog, Told, UnitAttention};
use crate::block::BlockOp;
use crate::reservation::{Access, Book, Member, Nexus, NexusHandle, Reserved};
use crate::sense::{CheckCondition, SenseCode};
use crate::spc::CopyResults;

/// One I_T nexus and one logical unit; lives as long as the session has the logical unit.
#[derive(Debug)]
pub struct NexusLu {
    member: Arc<Member>,
    book: Arc<Book>,
    copies: CopyResults,
}

impl NexusLu {
    /// A nexus that starts with `first` pending (a new session: [`UnitAttention::PowerOn`]; one that reinstates an
    /// older session: [`UnitAttention::NexusLoss`]) and hears of what happens to the logical unit from now on.
    pub fn new(lu: &crate::LogicalUnit, nexus: Nexus, first: Option<UnitAttention>) -> NexusLu {
        Self::of_session(lu, nexus, first, None)
    }

    /// The same for a session that may outlast the way by which it comes ([`NexusLu::part`]); `session` is its number and no other's.
    pub fn of_session(
        lu: &crate::LogicalUnit,
        nexus: Nexus,
        first: Option<UnitAttention>,
        session: Option<u128>,
    ) -> NexusLu {
        let book = lu.book.clone();
        let member = book.join(nexus, Told::new(&lu.attentions, first), session);
        NexusLu { member, book, copies: CopyResults::default() }
    }

    /// The way to its session is lost, and the session may come by another one: what it held by RESERVE stays held until then, or until
    /// [`crate::LogicalUnit::give_up_absent`]. Without a number the nexus is lost with the way.
    pub fn part(&self, lu: &crate::LogicalUnit) {
        self.book.part(&self.member, &lu.attentions);
    }

    /// The same for a host that may only read, or write too. It is told by nothing else than that the nexus has begun.
    pub fn reading_only(self, read_only: bool) -> NexusLu {
        self.book.set_read_only(&self.member, read_only);
        self
    }

    /// Changes that; it is told of a difference (WP is a mode parameter).
    pub fn set_read_only(&self, read_only: bool) {
        if self.book.set_read_only(&self.member, read_only) {
            self.establish(UnitAttention::ModeParametersChanged);
        }
    }

    /// Whether the host's LUN mapping is read-only. Such a nexus changes neither the medium nor any state that other nexuses share.
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.member.is_read_only()
    }

    /// What it has copied.
    pub(crate) fn copies(&self) -> &CopyResults {
        &self.copies
    }

    /// Makes a unit attention pending for this nexus alone.
    pub fn establish(&self, attention: UnitAttention) {
        self.member.told.establish(attention);
    }

    /// It is lost, and goes on as if it had just begun (I_T NEXUS RESET, SAM-5 6.3.4): what it held by RESERVE is free; registrations and
    /// persistent reservations stay.
    pub fn reset(&self) {
        self.reset_as(UnitAttention::NexusLoss);
    }

    /// Resets this nexus alone and reports `attention` to it. This is all that a logical unit reset from a read-only nexus does.
    pub fn reset_as(&self, attention: UnitAttention) {
        self.book.reset(&self.member);
        self.establish(attention);
    }

    /// The unit attention that would be reported next; it stays pending (QUERY ASYNCHRONOUS EVENT, SAM-5 7.9).
    pub fn pending(&self, lu: &crate::LogicalUnit) -> Option<SenseCode> {
        self.member.told.pending(&lu.attentions)
    }

    /// Forgets REPORTED LUNS DATA HAS CHANGED: REPORT LUNS to any logical unit tells of it (SPC-4). It is never in
    /// the log, only in the queue.
    pub fn clear_reported_luns(&self) {
        self.member.told.forget(UnitAttention::ReportedLunsDataHasChanged);
    }

    /// Another target serves the logical unit and tells its own unit attentions, so those that are pending here are dropped, but for what
    /// is about the session.
    pub fn leave_attentions(&self, lu: &crate::LogicalUnit) -> Left {
        let mut left = Left::default();
        while let Some(check) = self.take(&lu.attentions) {
            left.is_new |= check.code == UnitAttention::PowerOn.code();
            if check.code == UnitAttention::ReportedLunsDataHasChanged.code() {
                left.luns = Some(check);
            }
        }
        left
    }

    /// What reservations leave to it now.
    #[inline]
    pub fn access(&self) -> Access {
        self.member.access()
    }

    /// Whether reservations let it do `op`: one load.
    #[inline]
    pub fn may(&self, op: &BlockOp) -> bool {
        let access = self.access();
        access == Access::Free || Reserved::of(op).is_allowed(access)
    }

    /// How often its tasks were aborted by PREEMPT AND ABORT or I_T NEXUS RESET: a task that came under another number than this is not to be begun.
    #[inline]
    pub fn aborts(&self) -> u64 {
        self.member.aborts()
    }

    /// The same nexus for whoever carries its requests out.
    pub fn handle(&self) -> NexusHandle {
        NexusHandle(self.member.clone())
    }

    /// Takes the unit attention that is to be reported next; without one this costs two loads.
    #[inline]
    pub(crate) fn take(&self, log: &AttentionLog) -> Option<CheckCondition> {
        self.member.told.take(log)
    }

    /// Takes this unit attention, if it is pending, past whatever is to be reported before it.
    pub(crate) fn take_only(&self, log: &AttentionLog, attention: UnitAttention) -> Option<CheckCondition> {
        self.member.told.take_only(log, attention)
    }

    pub(crate) fn told(&self) -> &Told {
        &self.member.told
    }
}

/// What [`NexusLu::leave_attentions`] found.
#[derive(Debug, Default)]
pub struct Left {
    /// REPORTED LUNS DATA HAS CHANGED, to be told here.
    pub luns: Option<CheckCondition>,
    /// The nexus has not been told that it has begun.
    pub is_new: bool,
}

impl Drop for NexusLu {
    fn drop(&mut self) {
        self.book.leave(&self.member);
    }
}
