//! Unit attentions (SAM-5 5.14): conditions that are reported to an I_T nexus before its next command runs.
//!
//! ```text
//! AttentionLog, one per LU                            NexusAttentions, one per I_T nexus and LU
//!   generation:   number of unit attentions raised      quiet_at: generation up to which nothing is pending
//!   latest[kind]: generation when kind was last raised  pending:  set of kinds to report
//! ```
//!
//! Invariants:
//! - Checking that nothing is pending compares two atomics and takes no lock.
//! - The pending unit attentions of a nexus are a bit set with one bit per kind, so they are bounded and have no
//!   duplicates. They are reported in the order of [`UnitAttention::ORDER`].
//! - Lock order: the LU's `AttentionLog` first, then a nexus's queue.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::sense::{CheckCondition, SenseCode, SenseKey};
use crate::spc::THRESHOLD_DESCRIPTOR_AT;
use crate::table::Row;

/// A unit attention condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum UnitAttention {
    /// POWER ON, RESET, OR BUS DEVICE RESET OCCURRED: the first use of a nexus.
    PowerOn,
    /// SCSI BUS RESET OCCURRED: a target reset.
    BusReset,
    /// BUS DEVICE RESET FUNCTION OCCURRED: a logical unit reset.
    DeviceReset,
    /// I_T NEXUS LOSS OCCURRED.
    NexusLoss,
    /// RESERVATIONS PREEMPTED: all registrations were cleared.
    ReservationsPreempted,
    /// RESERVATIONS RELEASED.
    ReservationsReleased,
    /// REGISTRATIONS PREEMPTED: another nexus removed this nexus's registration.
    RegistrationsPreempted,
    /// REPORTED LUNS DATA HAS CHANGED.
    ReportedLunsDataHasChanged,
    /// INQUIRY DATA HAS CHANGED.
    InquiryDataHasChanged,
    /// CAPACITY DATA HAS CHANGED.
    CapacityDataHasChanged,
    /// MODE PARAMETERS CHANGED.
    ModeParametersChanged,
    /// ASYMMETRIC ACCESS STATE CHANGED: a target port group of the logical unit changed state.
    AsymmetricAccessStateChanged,
    /// THIN PROVISIONING SOFT THRESHOLD REACHED: the backing storage is low on free space.
    ThinProvisioningSoftThresholdReached,
}

/// Number of unit attention kinds.
const KINDS: usize = UnitAttention::ORDER.len();

impl UnitAttention {
    /// All kinds in reporting order. SAM-5 fixes the precedence of the resets; the rest is our choice.
    pub const ORDER: [UnitAttention; 13] = [
        UnitAttention::PowerOn,
        UnitAttention::BusReset,
        UnitAttention::DeviceReset,
        UnitAttention::NexusLoss,
        UnitAttention::ReservationsPreempted,
        UnitAttention::ReservationsReleased,
        UnitAttention::RegistrationsPreempted,
        UnitAttention::ReportedLunsDataHasChanged,
        UnitAttention::InquiryDataHasChanged,
        UnitAttention::CapacityDataHasChanged,
        UnitAttention::ModeParametersChanged,
        UnitAttention::AsymmetricAccessStateChanged,
        UnitAttention::ThinProvisioningSoftThresholdReached,
    ];

    /// Returns the sense code of this unit attention.
    pub const fn code(self) -> SenseCode {
        let (asc, ascq) = match self {
            UnitAttention::PowerOn => (0x29, 0x00),
            UnitAttention::BusReset => (0x29, 0x02),
            UnitAttention::DeviceReset => (0x29, 0x03),
            UnitAttention::NexusLoss => (0x29, 0x07),
            UnitAttention::ReservationsPreempted => (0x2a, 0x03),
            UnitAttention::ReservationsReleased => (0x2a, 0x04),
            UnitAttention::RegistrationsPreempted => (0x2a, 0x05),
            UnitAttention::ReportedLunsDataHasChanged => (0x3f, 0x0e),
            UnitAttention::InquiryDataHasChanged => (0x3f, 0x03),
            UnitAttention::CapacityDataHasChanged => (0x2a, 0x09),
            UnitAttention::ModeParametersChanged => (0x2a, 0x01),
            UnitAttention::AsymmetricAccessStateChanged => (0x2a, 0x06),
            UnitAttention::ThinProvisioningSoftThresholdReached => (0x38, 0x07),
        };
        SenseCode::new(SenseKey::UnitAttention, asc, ascq)
    }

    /// Looks up a unit attention by its ASC (high byte) and ASCQ (low byte).
    pub fn from_code(code: u16) -> Option<UnitAttention> {
        UnitAttention::ORDER.into_iter().find(|attention| attention.additional() == code)
    }

    /// Returns the ASC in the high byte and the ASCQ in the low byte.
    pub const fn additional(self) -> u16 {
        let code = self.code();
        u16::from_be_bytes([code.asc, code.ascq])
    }

    /// True if this unit attention, when pending, must be handed over to the daemon that owns the LU next. The other
    /// kinds either concern the session or path, or can be derived by the next owner from its own state.
    const fn survives_handover(self) -> bool {
        !matches!(
            self,
            UnitAttention::PowerOn
                | UnitAttention::ReportedLunsDataHasChanged
                | UnitAttention::AsymmetricAccessStateChanged
                | UnitAttention::ThinProvisioningSoftThresholdReached
        )
    }

    /// Builds the CHECK CONDITION for this unit attention. For THIN PROVISIONING SOFT THRESHOLD REACHED, the
    /// INFORMATION field holds the offset of the threshold descriptor in the Logical Block Provisioning mode page
    /// (SBC-4).
    fn check(self) -> CheckCondition {
        let check = CheckCondition::new(self.code());
        match self {
            UnitAttention::ThinProvisioningSoftThresholdReached => {
                check.with_information(THRESHOLD_DESCRIPTOR_AT)
            }
            _ => check,
        }
    }

    /// True for the reset conditions (ASC 29h). A reset of higher precedence implies the lower ones, so only the
    /// highest pending reset is reported.
    const fn is_reset(self) -> bool {
        matches!(
            self,
            UnitAttention::PowerOn
                | UnitAttention::BusReset
                | UnitAttention::DeviceReset
                | UnitAttention::NexusLoss
        )
    }
}

/// A bit set of unit attention kinds. The lowest bit is reported first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pending(u16);

impl Pending {
    const RESETS: u16 = (1 << (UnitAttention::NexusLoss as u16 + 1)) - 1;

    fn add(&mut self, attention: UnitAttention) {
        let bit = 1u16 << attention as u16;
        if attention.is_reset() {
            let resets = self.0 & Pending::RESETS | bit;
            let highest = resets & resets.wrapping_neg();
            self.0 = self.0 & !Pending::RESETS | highest;
        } else {
            self.0 |= bit;
        }
        // A nexus with POWER ON still pending has seen no ALUA state yet, so there is no change to report.
        if self.has(UnitAttention::PowerOn) {
            self.remove(UnitAttention::AsymmetricAccessStateChanged);
        }
    }

    fn has(self, attention: UnitAttention) -> bool {
        self.0 & 1 << attention as u16 != 0
    }

    fn remove(&mut self, attention: UnitAttention) {
        self.0 &= !(1 << attention as u16);
    }

    fn first(self) -> Option<UnitAttention> {
        UnitAttention::ORDER.into_iter().find(|attention| self.has(*attention))
    }
}

/// The unit attention events of one logical unit that apply to all its nexuses.
#[derive(Debug, Default)]
pub(crate) struct AttentionLog {
    generation: AtomicU64,
    latest: Mutex<[u64; KINDS]>,
}

impl AttentionLog {
    /// Raises a unit attention for every nexus other than `except`.
    pub(crate) fn raise(&self, attention: UnitAttention, except: Option<&NexusAttentions>) {
        let mut latest = lock(&self.latest);
        let next = self.generation.load(Ordering::Relaxed) + 1;
        if let Some(nexus_attentions) = except {
            // The excepted nexus must skip only this unit attention: move earlier ones into its queue, and mark the new
            // one as seen.
            let mut queue = lock(&nexus_attentions.queue);
            queue.absorb(&latest, next);
            nexus_attentions.publish(&queue);
        }
        latest[attention as usize] = next;
        self.generation.store(next, Ordering::Release);
    }
}

/// The pending unit attentions of one I_T nexus for one logical unit.
#[derive(Debug)]
pub(crate) struct NexusAttentions {
    /// The generation (event count) of the LU's `AttentionLog` up to which this nexus has nothing pending. If the log
    /// is still at this generation, there is nothing to report. Holds `NEVER_QUIET` while the queue is not empty.
    quiet_at: AtomicU64,
    queue: Mutex<Queue>,
}

/// Value of `quiet_at` while a nexus has unit attentions pending. It never equals the attention log's generation, which
/// counts events from zero.
const NEVER_QUIET: u64 = u64::MAX;

#[derive(Debug)]
struct Queue {
    absorbed: u64,
    pending: Pending,
    /// The kinds that the LU's next owner has got, unless they were raised again since.
    handed_over: Pending,
    /// The pending kinds that an aborted command has returned. The LU's owner no longer has them.
    restored: Pending,
    /// True until the nexus gets its initial POWER ON, or the reset that has replaced it.
    is_unused: bool,
}

impl Queue {
    fn add(&mut self, attention: UnitAttention) {
        self.pending.add(attention);
        self.handed_over.remove(attention);
    }

    /// Adds to this nexus's pending set the unit attentions that were raised for the whole LU after generation
    /// `self.absorbed`, and records `now` as the last generation seen.
    fn absorb(&mut self, latest: &[u64; KINDS], now: u64) {
        for attention in UnitAttention::ORDER {
            if latest[attention as usize] > self.absorbed {
                self.add(attention);
            }
        }
        self.absorbed = now;
    }
}

impl NexusAttentions {
    pub(crate) fn new(log: &AttentionLog, first: Option<UnitAttention>) -> NexusAttentions {
        let mut pending = Pending::default();
        if let Some(first) = first {
            pending.add(first);
        }
        let queue = Queue {
            absorbed: log.generation.load(Ordering::Acquire),
            pending,
            handed_over: Pending::default(),
            restored: Pending::default(),
            is_unused: first == Some(UnitAttention::PowerOn),
        };
        let nexus_attentions =
            NexusAttentions { quiet_at: AtomicU64::new(NEVER_QUIET), queue: Mutex::new(queue) };
        nexus_attentions.publish(&lock(&nexus_attentions.queue));
        nexus_attentions
    }

    /// Makes a unit attention pending for this nexus alone.
    pub(crate) fn establish(&self, attention: UnitAttention) {
        let mut queue = lock(&self.queue);
        queue.add(attention);
        self.publish(&queue);
    }

    /// Implements [`crate::NexusLu::restore`].
    pub(crate) fn restore(&self, attention: UnitAttention) {
        let mut queue = lock(&self.queue);
        queue.add(attention);
        // A pending reset of higher precedence stands for this one.
        let resets = if attention.is_reset() { Pending::RESETS } else { 0 };
        queue.restored.0 |= queue.pending.0 & (resets | 1 << attention as u16);
        self.publish(&queue);
    }

    /// Returns the pending unit attentions that the LU's next owner must report. Does not clear them.
    pub(crate) fn pending_for_handover(&self, log: &AttentionLog) -> Vec<UnitAttention> {
        let latest = lock(&log.latest);
        let mut queue = lock(&self.queue);
        queue.absorb(&latest, log.generation.load(Ordering::Acquire));
        self.publish(&queue);
        let pending =
            |attention: &UnitAttention| attention.survives_handover() && queue.pending.has(*attention);
        UnitAttention::ORDER.into_iter().filter(pending).collect()
    }

    /// Records the unit attentions that the LU's next owner gets. They stay pending, because commands still arrive during
    /// a handover.
    pub(crate) fn set_handed_over(&self, attentions: &[UnitAttention]) {
        let mut queue = lock(&self.queue);
        queue.handed_over = Pending::default();
        attentions.iter().for_each(|attention| queue.handed_over.add(*attention));
    }

    /// Clears the unit attentions that were handed over, when the LU returns. A reset stays, because its report tells the
    /// forwarder about the LU's barriers. For an unused nexus it becomes POWER ON again, which no handover passes on.
    pub(crate) fn clear_handed_over(&self) {
        let mut queue = lock(&self.queue);
        let handed_over = std::mem::take(&mut queue.handed_over).0;
        queue.pending.0 &= !handed_over | Pending::RESETS;
        if queue.is_unused && handed_over & Pending::RESETS != 0 {
            queue.add(UnitAttention::PowerOn);
        }
        self.publish(&queue);
    }

    /// Returns true if `attention` is pending because an aborted command has returned it.
    pub(crate) fn is_restored(&self, attention: UnitAttention) -> bool {
        lock(&self.queue).restored.has(attention)
    }

    /// Returns true if no command has got past the nexus's initial POWER ON.
    pub(crate) fn is_unused(&self) -> bool {
        lock(&self.queue).is_unused
    }

    /// Adds the unit attentions handed over by the LU's previous owner. An inherited reset condition replaces the POWER
    /// ON that this daemon set for the new nexus, because the reset is more specific.
    pub(crate) fn inherit(&self, attentions: &[UnitAttention]) {
        let mut queue = lock(&self.queue);
        if attentions.iter().any(|attention| attention.is_reset()) {
            queue.pending.0 &= !Pending::RESETS;
        }
        attentions.iter().for_each(|attention| queue.add(*attention));
        self.publish(&queue);
    }

    /// Returns the unit attention that would be reported next, without clearing it.
    pub(crate) fn pending(&self, log: &AttentionLog) -> Option<SenseCode> {
        let latest = lock(&log.latest);
        let mut queue = lock(&self.queue);
        queue.absorb(&latest, log.generation.load(Ordering::Acquire));
        self.publish(&queue);
        queue.pending.first().map(UnitAttention::code)
    }

    /// Clears a pending unit attention. Valid only for kinds that are set on individual nexuses (`establish`), never
    /// for kinds raised for the whole LU in its `AttentionLog`.
    pub(crate) fn forget(&self, attention: UnitAttention) {
        let mut queue = lock(&self.queue);
        queue.pending.remove(attention);
        self.publish(&queue);
    }

    /// Returns true if no unit attention is pending.
    #[inline]
    pub(crate) fn is_quiet(&self, log: &AttentionLog) -> bool {
        self.quiet_at.load(Ordering::Acquire) == log.generation.load(Ordering::Acquire)
    }

    /// Implements [`crate::NexusLu::keep_path_attentions`].
    #[cold]
    pub(crate) fn keep_for_path(&self, log: &AttentionLog) -> bool {
        const OF_PATH: u16 = 1 << UnitAttention::ReportedLunsDataHasChanged as u16
            | 1 << UnitAttention::InquiryDataHasChanged as u16
            | 1 << UnitAttention::AsymmetricAccessStateChanged as u16
            | Pending::RESETS & !(1 << UnitAttention::PowerOn as u16);
        let latest = lock(&log.latest);
        let mut queue = lock(&self.queue);
        queue.absorb(&latest, log.generation.load(Ordering::Acquire));
        let reported = OF_PATH | queue.restored.0;
        queue.pending.0 &= reported | 1 << UnitAttention::PowerOn as u16;
        self.publish(&queue);
        queue.pending.0 & reported != 0
    }

    /// Removes and returns the next unit attention to report. Costs two atomic loads if none is pending.
    #[inline]
    pub(crate) fn take(&self, log: &AttentionLog) -> Option<CheckCondition> {
        if self.is_quiet(log) {
            return None;
        }
        self.take_pending(log)
    }

    /// Like [`Self::take`], but a space warning stays pending if the command is one that multipath drivers handle
    /// themselves. Microsoft's would fail the path, and not pass the warning on.
    #[inline]
    pub(crate) fn take_for(&self, log: &AttentionLog, row: &Row) -> Option<CheckCondition> {
        if self.is_quiet(log) {
            return None;
        }
        self.take_pending_for(log, row)
    }

    #[cold]
    fn take_pending_for(&self, log: &AttentionLog, row: &Row) -> Option<CheckCondition> {
        self.take_one(log, |mut pending| {
            if row.is_path_management() {
                pending.remove(UnitAttention::ThinProvisioningSoftThresholdReached);
            }
            pending.first()
        })
    }

    #[cold]
    fn take_pending(&self, log: &AttentionLog) -> Option<CheckCondition> {
        self.take_one(log, Pending::first)
    }

    /// Removes and returns `attention` if it is pending, regardless of the reporting order.
    pub(crate) fn take_only(&self, log: &AttentionLog, attention: UnitAttention) -> Option<CheckCondition> {
        self.take_one(log, |pending| pending.has(attention).then_some(attention))
    }

    fn take_one(
        &self,
        log: &AttentionLog,
        choose: impl FnOnce(Pending) -> Option<UnitAttention>,
    ) -> Option<CheckCondition> {
        let latest = lock(&log.latest);
        let mut queue = lock(&self.queue);
        queue.absorb(&latest, log.generation.load(Ordering::Acquire));
        let attention = choose(queue.pending);
        if let Some(attention) = attention {
            queue.pending.remove(attention);
            queue.restored.0 &= queue.pending.0;
            queue.is_unused &= !attention.is_reset();
        }
        self.publish(&queue);
        attention.map(UnitAttention::check)
    }

    fn publish(&self, queue: &Queue) {
        let quiet_at = if queue.pending == Pending::default() { queue.absorbed } else { NEVER_QUIET };
        self.quiet_at.store(quiet_at, Ordering::Release);
    }
}

/// Locks `mutex`.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
