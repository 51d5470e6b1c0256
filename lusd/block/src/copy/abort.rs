//! Aborts an EXTENDED COPY, even while another daemon is executing one of its steps.
//!
//! Invariants:
//! * No step starts, locally or remotely, after the abort is requested.
//! * No step starts while the host has been unresponsive for longer than `STALL_BOUND` (3 s), because it may have timed
//!   out the copy.
//! * An abort is reported as complete only after the other daemon has completed or aborted any step that modifies data.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lusd_common::clock;

use crate::cancel::CancelToken;
use crate::lu::Unit;
use crate::shard::inbox::Inbox;
use crate::stale::limits::job_ping_age;

/// Abort state of one EXTENDED COPY, shared by the copy and the code that may abort it.
pub struct CopyAbort {
    unit: Arc<Unit>,
    requested: Rc<Cell<bool>>,
    /// Returns true if a reset, or another host's PREEMPT AND ABORT, has aborted the copy's task.
    has_ended: Box<dyn Fn() -> bool>,
    /// The queue that delivers command results to the host's connection. Also records when the host was last heard
    /// from.
    inbox: Rc<Inbox>,
    remote_step: RefCell<Option<RemoteStep>>,
}

/// A copy step in flight at another daemon.
struct RemoteStep {
    cancel: Rc<CancelToken>,
    modifies: bool,
}

/// Guard that marks a copy step as in flight at another daemon until it is dropped.
pub struct StepGuard<'a> {
    abort: &'a CopyAbort,
    /// Cancels the step.
    pub cancel: Rc<CancelToken>,
}

impl Drop for StepGuard<'_> {
    fn drop(&mut self) {
        self.abort.remote_step.take();
    }
}

impl CopyAbort {
    /// Creates the abort state for a copy addressed to `unit`, whose outcome goes to `inbox`. `has_ended` reports
    /// whether the task was aborted by a reset or preempted.
    pub fn new(unit: Arc<Unit>, inbox: &Rc<Inbox>, has_ended: impl Fn() -> bool + 'static) -> Rc<Self> {
        Rc::new(Self {
            unit,
            requested: Rc::default(),
            has_ended: Box::new(has_ended),
            inbox: inbox.clone(),
            remote_step: RefCell::default(),
        })
    }

    /// Returns the LU to which the copy was sent.
    pub fn addressed(&self) -> &Arc<Unit> {
        &self.unit
    }

    /// Returns the flag that is set once the initiator no longer waits for the copy.
    pub fn requested(&self) -> &Rc<Cell<bool>> {
        &self.requested
    }

    /// Returns true if the copy must not start another step.
    pub fn is_aborted(&self) -> bool {
        self.requested.get() || (self.has_ended)()
    }

    /// Returns when the daemon sent the newest PDU that the host has acknowledged.
    pub fn acknowledged(&self) -> Instant {
        self.inbox.acknowledged()
    }

    /// Returns true if the host has acknowledged a PDU that is younger than `bound`. Has the host pinged in time.
    pub fn is_host_alive(&self, bound: Duration) -> bool {
        let idle = clock::since(self.acknowledged());
        if idle > job_ping_age(bound) {
            self.inbox.request_ping();
        }
        idle <= bound
    }

    /// Returns true if the copy was addressed to one of `units` and has been aborted.
    pub fn is_aborted_on(&self, units: &[Arc<Unit>]) -> bool {
        units.iter().any(|unit| Arc::ptr_eq(unit, &self.unit)) && self.is_aborted()
    }

    /// Registers a step that another daemon will execute. Returns `None` if the copy has been aborted.
    pub fn begin(&self, modifies: bool) -> Option<StepGuard<'_>> {
        if self.is_aborted() {
            return None;
        }
        let cancel = Rc::<CancelToken>::default();
        let before = self.remote_step.replace(Some(RemoteStep { cancel: cancel.clone(), modifies }));
        assert!(before.is_none(), "a copy does one step at a time");
        Some(StepGuard { abort: self, cancel })
    }

    /// Aborts the copy. Returns a token if another daemon is still executing one of the copy's writes; the caller must
    /// wait for that write to finish before reporting the abort as complete.
    pub fn request(&self) -> Option<Rc<CancelToken>> {
        self.requested.set(true);
        self.cancel_remote_step()
    }

    /// Cancels the copy step that is in flight at another daemon. If the step modifies data, returns its token, on
    /// which the caller must wait until the step has finished.
    pub fn cancel_remote_step(&self) -> Option<Rc<CancelToken>> {
        let step = self.remote_step.borrow();
        let step = step.as_ref()?;
        step.cancel.cancel();
        step.modifies.then(|| step.cancel.clone())
    }
}

impl fmt::Debug for CopyAbort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CopyAbort")
            .field("unit", &self.unit.name)
            .field("requested", &self.requested)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

    use super::*;

    fn unit() -> Arc<Unit> {
        let config = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 20);
        let scsi = LogicalUnit::new(config, AccessState::BecomingReady).unwrap();
        Unit::new(lus_map::LuId(uuid::Uuid::from_u128(7)), "ram:x".to_owned(), scsi, 1)
    }

    #[test]
    fn aborting_a_copy_waits_for_its_in_flight_write_but_not_for_its_in_flight_read() {
        let abort = CopyAbort::new(unit(), &Inbox::new(Arc::default()), || false);
        let read = abort.begin(false).unwrap();
        assert!(abort.cancel_remote_step().is_none() && read.cancel.is_cancelled());
        drop(read);
        let write = abort.begin(true).unwrap();
        let cancelled = abort.request().expect("the write may still take effect");
        assert!(Rc::ptr_eq(&cancelled, &write.cancel) && cancelled.is_cancelled());
        drop(write);
        assert!(abort.request().is_none() && abort.begin(true).is_none(), "no step starts after an abort");
    }

    #[test]
    fn lu_reset_aborts_a_copy_only_if_that_lu_received_the_copy_command() {
        let (unit, is_reset) = (unit(), Rc::new(Cell::new(false)));
        let reset = is_reset.clone();
        let abort = CopyAbort::new(unit.clone(), &Inbox::new(Arc::default()), move || reset.get());
        let (units, others) = ([unit], [self::unit()]);
        assert!(!abort.is_aborted_on(&units));
        is_reset.set(true);
        assert!(abort.is_aborted_on(&units) && !abort.is_aborted_on(&others));
        assert!(abort.begin(false).is_none());
    }
}
