//! EXTENDED COPY between two LUs or within one, a chunk at a time. I/O to an LU that another daemon owns is forwarded
//! to that daemon, like host I/O. The owner is looked up again before each step.
//!
//! Each chunk passes the gate (ownership and range lock check) of the source LU and then that of the destination.
//! A copy therefore blocks other commands only on the chunk being written, and waits like any other
//! command. Because a copy can run for a long time, it is aborted when its initiator is gone ([`CopyJob::check_alive`])
//! and paused while the initiator is unresponsive ([`CopyJob::is_heard`]). It fails rather than overwrite what any host
//! has written meanwhile.

pub mod abort;
mod addressed;
mod chunks;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Debug;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lusd_common::backoff::Backoff;
use lusd_common::clock;
use lusd_scsi::{
    AccessState, BlockOp, CheckCondition, CopyStep, ExtendedCopy, Fault, LogicalUnit, NexusHandle, Range,
};
use tokio::sync::Notify;

use self::abort::CopyAbort;
pub use self::chunks::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN};
use self::chunks::{chunks, writes};
use crate::backend::{BackendError, Primitive};
use crate::barrier::{Arrival, Denial, may_start};
use crate::full_pool::FullPoolWait;
use crate::gate::stall::StallDetector;
use crate::gate::{EnterError, Permit};
use crate::job::{Failure, Steps, leave};
use crate::lu::Unit;
use crate::memory::Charge;
use crate::qos::{Account, Cost};
use crate::shard::in_flight::JobRegistration;
use crate::stale::{Check, NewerData, User};
use crate::work::TaskStamp;

/// Polling interval while an EXTENDED COPY waits for an LU to accept I/O again, for QoS admission, or for input from a
/// silent initiator. Polling is needed because not all of these events send a wakeup.
const HELD_RETRY: Duration = Duration::from_millis(20);

/// Initial and maximum backoff for retrying a step.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(320));

/// The outcome of one attempt to read or write a chunk of an EXTENDED COPY. Permanent failures are returned as errors
/// instead.
#[derive(Debug)]
pub enum StepOutcome {
    /// The step succeeded. For a read, contains the data.
    Done(Bytes),
    /// The step must be retried, for as long as the initiator keeps waiting.
    Retry,
    /// The pool of an LU of this daemon has no room for the step.
    NoRoom,
    /// The step was not started: the chosen daemon does not serve the LU, or no owner was found.
    NotServed,
}

/// The future of a copy step that another daemon executes.
pub type StepFuture<'a> = Pin<Box<dyn Future<Output = Result<StepOutcome, Failure>> + 'a>>;

/// Access to LUs that other daemons serve.
pub trait RemoteAccess: Debug {
    /// Returns whether another daemon serves the LU or is about to.
    fn is_remote(&self, unit: &Unit) -> bool;
    /// Executes a read, write, write-zeroes or flush on the LU's owner. When the future resolves, the owner has either
    /// completed or abandoned the step.
    fn execute<'a>(&'a self, unit: &'a Arc<Unit>, step: Primitive) -> StepFuture<'a>;
    /// Asks the LU's owner to [watch](crate::stale::UseHistory::watch_destination) `blocks`, and does not wait for it.
    fn watch_destination(&self, unit: &Arc<Unit>, blocks: Range);
}

/// The source or destination LU of a copy.
#[derive(Clone, Debug)]
pub struct CopyTarget {
    /// The LU to read or write.
    pub unit: Arc<Unit>,
    /// The I_T nexus on whose behalf the LU is accessed. The LU's reservations apply to it.
    pub nexus: NexusHandle,
    /// The state of this LU's barriers when the copy arrived.
    pub arrival: Arrival,
    /// Set if the host's LUN has been read-only at any time since then.
    pub is_protected: Rc<Cell<bool>>,
    /// The session's entry in the LU's history of uses.
    pub user: User,
    /// The route to the LU when another daemon serves it. `None` if forwarding is unavailable.
    pub remote: Option<Rc<dyn RemoteAccess>>,
}

impl CopyTarget {
    /// Returns true if the copy can reach the LU's next owner, and that needs no administrator.
    fn expects_owner(&self) -> bool {
        self.remote.is_some()
            && !matches!(
                self.unit.scsi.access(),
                AccessState::ManualInterventionRequired | AccessState::Unavailable
            )
    }

    /// Checks that the copy may start `step` on this LU. The owner also passes the step as a block operation.
    fn check(&self, step: &Primitive, op: Option<&BlockOp>) -> Result<(), Failure> {
        match may_start(&self.unit, &self.nexus, self.arrival, op) {
            Ok(()) if step.read_len() > 0 || !self.is_protected.get() => Ok(()),
            Err(Denial::Unmapped) => Err(Failure::Check(Fault::CopyTargetNotReachable.into())),
            _ => Err(Failure::Check(Fault::ThirdPartyDeviceFailure.into())),
        }
    }
}

/// A running EXTENDED COPY command.
pub struct CopyJob<'a> {
    /// Submits the copy's reads and writes to the backend, and tracks them until they complete.
    pub steps: &'a Steps,
    /// Index of the shard that runs the copy.
    pub shard: usize,
    /// Detects stalled I/O threads, and tracks whether the daemon is isolated (barred from submitting any I/O).
    pub stall_detector: &'a StallDetector,
    /// How long a write waits while its pool is full.
    pub full_pool_wait: &'a FullPoolWait,
    /// The LU to which the command was sent.
    pub unit: &'a Arc<Unit>,
    /// The route to that LU after it has moved. `None` if forwarding is unavailable.
    pub owner: Option<&'a dyn RemoteAccess>,
    /// Cancels the step that another daemon executes.
    pub abort: &'a CopyAbort,
    /// The command's timestamps, and the counter values from its arrival that reveal a later reset or abort.
    pub entry: TaskStamp,
    /// Tries to reserve the buffer memory for one chunk of the given bytes, or for a smaller one. Its size limits the chunks.
    pub charge: &'a dyn Fn(usize) -> Option<Charge>,
    /// The age from which the host may have timed the copy out.
    pub stall_bound: Duration,
    /// Checks before each chunk whether the copy may continue; an error ends the copy. Must fail once the initiator is
    /// gone or the shard's thread has stalled.
    pub check_alive: &'a dyn Fn() -> Result<(), Failure>,
    /// Returns whether the initiator was heard from within `STALL_BOUND` (3 s). If not, the initiator may have timed
    /// out the copy and be writing newer data over another path.
    pub is_heard: &'a dyn Fn() -> bool,
    /// Lists a write among the shard's operations in flight, until the result is dropped.
    pub list_write: &'a dyn Fn(&Arc<Unit>, Range) -> JobRegistration,
}

impl CopyJob<'_> {
    /// Copies all segments. `units` is indexed like the command's target descriptors.
    ///
    /// # Errors
    /// [`Failure::Check`] with COPY ABORTED, or another [`Failure`] if the task was aborted or an LU was lost.
    pub async fn run(&self, copy: &ExtendedCopy, units: &[Option<CopyTarget>]) -> Result<(), Failure> {
        let logical: Vec<Option<&LogicalUnit>> =
            units.iter().map(|target| target.as_ref().map(|target| &target.unit.scsi)).collect();
        tokio::select! {
            biased;
            result = self.segments(copy, units, &logical) => result,
            never = self.watch_destinations(copy, units, &logical) => match never {},
        }
    }

    /// Has the destinations of a slow copy watched, so that writes to other blocks do not fail it.
    async fn watch_destinations(
        &self,
        copy: &ExtendedCopy,
        units: &[Option<CopyTarget>],
        logical: &[Option<&LogicalUnit>],
    ) -> Infallible {
        loop {
            tokio::time::sleep(self.stall_bound / 3).await;
            for step in (0..copy.segments()).filter_map(|at| copy.segment(at, logical).ok().flatten()) {
                let Some(CopyTarget { unit, remote, .. }) = &units[step.destination] else { continue };
                match remote {
                    Some(remote) if remote.is_remote(unit) => remote.watch_destination(unit, step.to),
                    _ => unit.uses.watch_destination(step.to, clock::now()),
                }
            }
        }
    }

    async fn segments(
        &self,
        copy: &ExtendedCopy,
        units: &[Option<CopyTarget>],
        logical: &[Option<&LogicalUnit>],
    ) -> Result<(), Failure> {
        let steps = (0..copy.segments()).filter_map(|at| copy.segment(at, logical).ok().flatten());
        let longest = steps.map(|step| step.from.len).max().unwrap_or(0).min(CHUNK_BYTES_MAX as u64);
        let buffer =
            self.wait_for_memory((longest as usize).max(1).next_multiple_of(CHUNK_BYTES_MIN)).await?;
        // The LUs that the copy has read and written. A repetition must not find other data in a source.
        let (mut read, mut written) = (BTreeSet::new(), BTreeSet::new());
        for at in 0..copy.segments() {
            if let Some(step) = copy.segment(at, logical).map_err(Failure::Check)? {
                let (Some(source), Some(destination)) = (&units[step.source], &units[step.destination])
                else {
                    unreachable!("a segment with a unit that cannot be reached")
                };
                read.insert(source.unit.id);
                written.insert(destination.unit.id);
                match self.segment(copy, &step, source, destination, buffer.bytes() as u64).await {
                    Err(Failure::Moved) if !read.is_disjoint(&written) => {
                        return Err(Failure::Check(Fault::CopyAborted.into()));
                    }
                    result => result?,
                }
            }
            copy.record.segment_done();
        }
        Ok(())
    }

    async fn segment(
        &self,
        copy: &ExtendedCopy,
        step: &CopyStep,
        source: &CopyTarget,
        destination: &CopyTarget,
        chunk_bytes: u64,
    ) -> Result<(), Failure> {
        let backward = Arc::ptr_eq(&source.unit, &destination.unit) && step.to.offset > step.from.offset;
        for from in chunks(step.from, source.unit.scsi.limits().object_bytes, chunk_bytes, backward) {
            let read = Primitive::Read { offset: from.offset, len: from.len as usize };
            let data = self.step(source, from, read).await?;
            let offset = step.to.offset + (from.offset - step.from.offset);
            for (to, write) in writes(offset, &data, destination.unit.scsi.is_thin()) {
                self.step(destination, to, write).await?;
                copy.record.add_bytes(to.len);
            }
        }
        Ok(())
    }

    /// Executes one read or write of the copy on whichever daemon serves the LU. While the LU is moving between
    /// daemons, waits for its next owner.
    async fn step(&self, target: &CopyTarget, range: Range, op: Primitive) -> Result<Bytes, Failure> {
        let mut backoff = BACKOFF;
        let mut first_refusal = None;
        loop {
            self.wait_for_initiator().await?;
            let elsewhere = target.remote.as_ref().filter(|elsewhere| elsewhere.is_remote(&target.unit));
            let outcome = match elsewhere {
                // The daemon that owns the LU checks its barriers, reservations and QoS limits.
                Some(elsewhere) => {
                    target.check(&op, None)?;
                    let step = elsewhere.execute(&target.unit, op.clone());
                    if self.writes_other_lu(target, &op) {
                        self.write_remotely(step).await?
                    } else {
                        step.await?
                    }
                }
                None => self.step_local(target, range, op.clone()).await?,
            };
            match outcome {
                StepOutcome::Done(data) => return Ok(data),
                StepOutcome::Retry => {}
                StepOutcome::NoRoom => {
                    self.wait_for_room(&target.unit, *first_refusal.get_or_insert_with(clock::now)).await?;
                }
                StepOutcome::NotServed => {
                    target.check(&op, None)?;
                    if !target.expects_owner() {
                        return Err(Failure::Check(Fault::CopyTargetNotReachable.into()));
                    }
                }
            }
            backoff.sleep().await;
        }
    }

    /// Returns true if `op` changes another LU than the [one that the copy was sent to](addressed).
    fn writes_other_lu(&self, target: &CopyTarget, op: &Primitive) -> bool {
        op.read_len() == 0 && !Arc::ptr_eq(&target.unit, self.unit) && Check::AddressedLu.is_on()
    }

    /// Executes one read or write of the copy on this daemon. It passes the LU's gate (the admission check for all
    /// I/O), so that it is ordered with reservation changes.
    async fn step_local(
        &self,
        target: &CopyTarget,
        range: Range,
        op: Primitive,
    ) -> Result<StepOutcome, Failure> {
        let unit = &target.unit;
        let moved = if matches!(op, Primitive::WriteZeroes { .. }) { 0 } else { range.len };
        if let Some(throttle) = unit.throttle() {
            let cost = if op.read_len() > 0 { Cost::read(moved) } else { Cost::write(moved) };
            self.wait_for_qos(throttle.account(target.user.host()), cost).await?;
        }
        let writes_other_lu = self.writes_other_lu(target, &op);
        while writes_other_lu && self.is_addressed_lu_held() {
            self.wait_for_initiator().await?;
            tokio::time::sleep(HELD_RETRY).await;
        }
        if op.read_len() == 0 {
            unit.uses.record_write(&target.user, &[range], target.arrival.time);
        }
        let Some(mut permit) = self.enter(target, range).await? else {
            return Ok(StepOutcome::NotServed);
        };
        let admitted = if op.read_len() > 0 { BlockOp::Read(range) } else { BlockOp::WriteAtomic(range) };
        unit.gate.lock_ranges(&mut permit, if admitted.modifies() { admitted.ranges() } else { &[] });
        let preparation = writes_other_lu.then(|| unit.prepare_write());
        if writes_other_lu {
            let may_write = self.may_write_locally().await;
            if may_write != Ok(true) || unit.gate.is_revoked(permit.epoch()) {
                // Nothing was submitted, so it does not matter whether this daemon still owns the LU.
                let _ = unit.gate.leave(permit);
                drop(preparation);
                may_write?;
                return self.wait_for_fence_check().await.map(|()| StepOutcome::Retry);
            }
        }
        if let Err(failure) = target.check(&op, Some(&admitted)) {
            leave(unit, permit, None)?;
            // The LU may be about to move to another daemon.
            return if unit.scsi.access() == AccessState::Serving {
                Err(failure)
            } else {
                Ok(StepOutcome::NotServed)
            };
        }
        if admitted.modifies()
            && let Err(failure) = self.check_not_overtaken(target, range)
        {
            leave(unit, permit, None)?;
            return Err(failure);
        }
        let _listed = admitted.modifies().then(|| (self.list_write)(unit, range));
        let result = self.steps.perform(unit, permit.epoch(), op).await;
        leave(unit, permit, result.as_ref().err().copied())?;
        match result {
            Ok(data) => Ok(StepOutcome::Done(data)),
            Err(BackendError::NoSpace) => Ok(StepOutcome::NoRoom),
            Err(error) => Err(Failure::Check(aborted(error))),
        }
    }

    /// Fails if the host may have timed the copy out, and `range` has newer data. The caller has locked that range.
    fn check_not_overtaken(&self, target: &CopyTarget, range: Range) -> Result<(), Failure> {
        match target.unit.uses.check_unwritten(&[range], target.arrival.time + self.stall_bound) {
            Ok(()) => Ok(()),
            Err(NewerData::OtherOwner) => Err(Failure::Moved),
            Err(NewerData::Written) => Err(Failure::Check(Fault::CopyAborted.into())),
        }
    }

    async fn wait_for_memory(&self, bytes: usize) -> Result<Charge, Failure> {
        let mut backoff = BACKOFF;
        loop {
            if let Some(charge) = (self.charge)(bytes) {
                return Ok(charge);
            }
            self.wait_for_initiator().await?;
            backoff.sleep().await;
        }
    }

    /// Waits outside the gate until the pool of `unit` has room, or the LU has left this daemon. A step was first refused
    /// at `since`.
    async fn wait_for_room(&self, unit: &Unit, since: Instant) -> Result<(), Failure> {
        loop {
            self.check_not_aborted()?;
            let full_for = unit.full_for();
            if self.full_pool_wait.is_over(clock::since(since).max(full_for.unwrap_or_default())) {
                return Err(Failure::Check(aborted(BackendError::NoSpace)));
            }
            if full_for.is_none() {
                return Ok(());
            }
            tokio::time::sleep(HELD_RETRY).await;
        }
    }

    /// Pays for one chunk from the host's share of the LU's QoS limits.
    async fn wait_for_qos(&self, mut account: Account, cost: Cost) -> Result<(), Failure> {
        account.spend(cost);
        while let Some(due) = account.repay(clock::now()) {
            self.check_not_aborted()?;
            tokio::time::sleep(due.saturating_duration_since(clock::now()).min(HELD_RETRY)).await;
        }
        Ok(())
    }

    fn check_not_aborted(&self) -> Result<(), Failure> {
        (self.check_alive)()?;
        if self.entry.is_aborted(self.unit) { Err(Failure::Aborted) } else { Ok(()) }
    }

    /// Waits while the initiator is unresponsive.
    async fn wait_for_initiator(&self) -> Result<(), Failure> {
        loop {
            self.check_not_aborted()?;
            if (self.is_heard)() {
                return Ok(());
            }
            tokio::time::sleep(HELD_RETRY).await;
        }
    }

    /// Enters the LU's gate (its ownership and range lock check) for I/O on `range`, waiting while the gate blocks it.
    /// Returns `None` if this daemon does not serve the LU.
    async fn enter(&self, target: &CopyTarget, range: Range) -> Result<Option<Permit>, Failure> {
        let waker = Arc::<Notify>::default();
        loop {
            self.wait_for_initiator().await?;
            target.user.record(clock::now());
            target.unit.uses.touch(&target.user, &[range]);
            match target.unit.gate.enter_on(self.shard, &[range], &waker, self.stall_detector) {
                Ok(permit) => return Ok(Some(permit)),
                Err(EnterError::Shut) => return Ok(None),
                Err(EnterError::Held) => {
                    // Retry after a wakeup or the timeout, whichever comes first.
                    let _ = tokio::time::timeout(HELD_RETRY, waker.notified()).await;
                }
            }
        }
    }
}

fn aborted(error: BackendError) -> CheckCondition {
    match error {
        BackendError::OutOfRange => Fault::CopyAborted.into(),
        _ => Fault::ThirdPartyDeviceFailure.into(),
    }
}
