//! Tracks a shard's in-flight operations, from the LU ownership check (the gate) before submission to the one after
//! completion.
//!
//! librbd cannot cancel an operation and does not order overlapping writes. An aborted operation that modifies data
//! therefore becomes an orphan ([`Shard::orphan`]): nothing waits for it and no response is sent, but its blocks stay
//! range-locked until RADOS completes it.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lusd_common::clock;
use lusd_completion::Errno;
use lusd_sam::TaskTag;
use lusd_scsi::{BlockOp, NexusHandle};
use tokio::sync::Notify;
use tracing::debug;

use super::Shard;
use super::inbox::{Inbox, Outcome};
use super::jobs::LbaStatusRequest;
use super::merge::{self, Membership, Place};
use crate::backend::{BackendError, Preparation, Submitted};
use crate::barrier::{Denial, may_start};
use crate::gate::{EnterError, Permit};
use crate::job::{self, Steps};
use crate::lu::Unit;
use crate::memory::Charge;
use crate::stale::limits::RANGE_LOCK_AFTER;
use crate::stale::{Check, blocks_of, is_older};
use crate::work::{Continuation, Next, Parts, Request, RequestRef, TaskStamp, Work};

/// An in-flight block operation.
pub(super) struct Op {
    pub(super) unit: Arc<Unit>,
    /// Proof that the operation passed the LU's ownership check. Held for as long as it counts as in flight.
    pub(super) permit: Option<Permit>,
    /// The requested block operation.
    pub(super) op: BlockOp,
    /// The Data-Out, for another attempt if the pool is full.
    data: Bytes,
    pub(super) entry: TaskStamp,
    /// True if the operation was aborted, or its connection was already told that this daemon lost the LU. The
    /// operation's outcome is then discarded.
    pub(super) is_orphan: bool,
    pub(super) inbox: Rc<Inbox>,
    tag: TaskTag,
    pub(super) charge: Option<Charge>,
    /// Number of backend operations that were submitted for this block operation and have not completed.
    outstanding: u32,
    /// Number of bytes that the read in flight must return.
    read_len: usize,
    error: Option<BackendError>,
    then: Continuation,
    /// Held by a change that begins with a query. Its host could be fenced during the query, and a snapshot taken.
    preparation: Option<Preparation>,
    pub(super) membership: Option<Membership>,
    /// Time at which the periodic scan for slow operations first saw the current backend operations in flight.
    pub(super) first_seen: Option<Instant>,
}

impl Op {
    /// Creates an operation with nothing submitted yet. Moves the block operation, its data and the memory charge out
    /// of `request`.
    fn new(
        unit: &Arc<Unit>,
        permit: Permit,
        request: &mut Request,
        inbox: &Rc<Inbox>,
        tag: TaskTag,
        then: Continuation,
    ) -> Self {
        Self {
            unit: unit.clone(),
            permit: Some(permit),
            op: std::mem::replace(&mut request.work.op, BlockOp::Flush),
            data: std::mem::take(&mut request.work.data),
            entry: request.entry,
            is_orphan: false,
            inbox: inbox.clone(),
            tag,
            charge: request.charge.take(),
            outstanding: 0,
            read_len: 0,
            error: None,
            then,
            preparation: None,
            membership: None,
            first_seen: None,
        }
    }

    /// Whether a further backend operation may start.
    pub(super) fn may_continue(&self) -> bool {
        // The scan for revoked operations may not have run yet, and the LU may already have the back end of a new epoch.
        !self.is_orphan
            && self.permit.as_ref().is_some_and(|permit| !self.unit.gate.is_revoked(permit.epoch()))
    }

    /// Called when all submitted backend operations have completed. Returns the next ones to submit, or `Err` if the
    /// block operation is finished. The `Err` holds the offset of a miscompare, if there was one.
    #[inline]
    fn next(&mut self, data: &Bytes) -> Result<Parts, Option<u64>> {
        if self.error.is_some() || matches!(self.then, Continuation::Answer) || !self.may_continue() {
            return Err(None);
        }
        match std::mem::replace(&mut self.then, Continuation::Answer).next(data) {
            Next::Submit(parts, then) => {
                self.then = then;
                Ok(parts)
            }
            Next::Done => Err(None),
            Next::Miscompare(byte) => Err(Some(byte)),
        }
    }

    /// Range-locks the blocks that this operation modifies, so that later operations on them wait for it. A read locks
    /// nothing.
    fn lock_range(&mut self) {
        let Some(permit) = &mut self.permit else { return };
        let changed = if self.op.modifies() { self.op.ranges() } else { &[] };
        self.unit.gate.lock_ranges(permit, changed);
    }

    /// Rechecks the LU's ownership, stops counting the operation as in flight, and returns its outcome.
    fn finish(&mut self, data: Bytes, miscompare: Option<u64>) -> Outcome {
        let Some(permit) = self.permit.take() else { return Outcome::Revoked };
        let ended = self.error.map_or(Ok(data), Err);
        match (finish(&self.unit, permit, &self.entry, ended, &mut self.charge), miscompare) {
            (Outcome::Done(Ok(_)), Some(byte)) => Outcome::Miscompare(byte),
            (Outcome::Done(Err(BackendError::NoSpace)), _) => self.return_request(),
            (outcome, _) => outcome,
        }
    }

    #[cold]
    fn return_request(&mut self) -> Outcome {
        let work = Work { op: self.op.clone(), data: std::mem::take(&mut self.data) };
        Outcome::NoRoom(Box::new(Request { work, charge: self.charge.take(), entry: self.entry }))
    }
}

/// Result of [`Shard::advance`].
enum Advanced {
    /// The operation has completed.
    Ended(Outcome),
    /// Backend operations are in flight and will complete with this token.
    Pending(usize),
}

/// Result of [`Shard::start`].
pub enum Started<R> {
    /// The operation completed immediately.
    Done(Outcome),
    /// The operation is in flight. Its outcome will be queued in the connection's `Inbox`.
    Pending,
    /// The operation runs as a multi-step job, and its outcome will be queued in the connection's `Inbox`. Setting the
    /// contained flag aborts it: no further step starts, and the job, or the command's wait for the job, soon ends.
    Stoppable(Rc<Cell<bool>>),
    /// The blocks are range-locked or I/O on the LU is temporarily paused. The request is unchanged; retry once
    /// [`Gate::version`](crate::gate::Gate::version) has changed, or on a timer tick.
    Held,
    /// This daemon does not serve the LU, or no longer does.
    Shut,
    /// [`may_start`] has denied the operation. The request is unchanged.
    Denied(Denial),
    /// The caller's own check has stopped the operation. The request is unchanged.
    Stopped(R),
}

impl Shard {
    /// Range-locks the in-flight operations selected by `which` until they complete.
    pub(super) fn lock_ranges(&self, which: impl Fn(&Op) -> bool) {
        self.send_held();
        for (_, op) in self.ops.borrow_mut().iter_mut().filter(|(_, op)| which(op)) {
            op.lock_range();
        }
    }

    /// Abandons the operation `tag` of the connection that owns `inbox`, or all of its operations. An abandoned
    /// operation (an "orphan") delivers no outcome and starts no further step. The blocks it may still modify stay
    /// range-locked until RADOS completes it.
    pub fn orphan(&self, inbox: &Rc<Inbox>, tag: Option<TaskTag>) {
        self.send_held();
        for (_, op) in self.ops.borrow_mut().iter_mut() {
            if Rc::ptr_eq(&op.inbox, inbox) && tag.is_none_or(|tag| tag == op.tag) {
                op.lock_range();
                op.is_orphan = true;
            }
        }
    }

    /// Range-locks long-running operations, and ends with `Outcome::Revoked` those on an LU that this daemon no longer
    /// owns. The latter may never complete in RADOS, which is safe: their RADOS client is blocklisted before the LU is
    /// served again.
    pub(super) fn check_in_flight(&self, now: Instant) {
        let mut revoked = Vec::new();
        for (_, op) in self.ops.borrow_mut().iter_mut() {
            let Some(permit) = &op.permit else { continue };
            if op.unit.gate.is_revoked(permit.epoch()) {
                let _ = op.permit.take().map(|permit| op.unit.gate.leave(permit));
                if !std::mem::replace(&mut op.is_orphan, true) {
                    revoked.push((op.inbox.clone(), op.tag));
                }
            } else if is_older(op.entry.proof.time, RANGE_LOCK_AFTER, now) {
                op.lock_range();
            }
        }
        for (inbox, tag) in revoked {
            inbox.push(tag, Outcome::Revoked);
        }
    }

    /// Enters the LU's gate, which checks ownership and range locks and counts the operation as in flight. Then makes the
    /// checks that are final only inside the gate.
    #[inline(always)]
    fn enter<R>(
        &self,
        unit: &Unit,
        nexus: &NexusHandle,
        RequestRef { op, entry, .. }: &RequestRef<'_>,
        waker: &Arc<Notify>,
        is_late: bool,
        recheck: impl FnOnce() -> Result<(), R>,
    ) -> Result<Permit, Started<R>> {
        let stall_detector = &self.service.stall_detector;
        let entered = if is_late && Check::BlockLock.is_on() || op.exclusive_range().is_some() {
            unit.gate.enter_exclusive(self.index, blocks_of(op), waker, stall_detector)
        } else {
            unit.gate.enter_on(self.index, op.ranges(), waker, stall_detector)
        };
        let permit = match entered {
            Ok(permit) => permit,
            Err(EnterError::Held) => return Err(Started::Held),
            Err(EnterError::Shut) => return Err(Started::Shut),
        };
        let checked = may_start(unit, nexus, entry.arrival, Some(op)).map_err(Started::Denied);
        let Err(refusal) = checked.and_then(|()| recheck().map_err(Started::Stopped)) else {
            return Ok(permit);
        };
        // Nothing was submitted, so it does not matter whether this daemon still owns the LU.
        let _ = unit.gate.leave(permit);
        Err(refusal)
    }

    /// Passes the request through the LU's gate (its ownership check) and submits it. An operation that completes
    /// immediately no longer counts as in flight on return. A [late change](crate::stale) locks its blocks
    /// before `recheck` runs.
    #[inline(always)]
    pub fn start<R>(
        &self,
        (unit, nexus): (&Arc<Unit>, &NexusHandle),
        mut request: RequestRef<'_>,
        inbox: &Rc<Inbox>,
        tag: TaskTag,
        is_late: bool,
        recheck: impl FnOnce() -> Result<(), R>,
    ) -> Started<R> {
        let permit = match self.enter(unit, nexus, &request, &inbox.notify, is_late, recheck) {
            Ok(permit) => permit,
            Err(started) => return started,
        };
        let backend = unit.backend();
        let Some(backend) = backend.as_ref() else {
            return Started::Done(finish(
                unit,
                permit,
                request.entry,
                Err(BackendError::Lost),
                request.charge,
            ));
        };
        let Some(primitive) = request.take_single(unit, &***backend) else {
            return self.start_other(unit, permit, request.take(), inbox, tag);
        };
        // Pick the slot in the operation table before submitting, because its index is the completion token. The slot
        // is filled only if the operation does not complete immediately.
        let (token, read_len) = (self.ops.borrow().vacant_key(), primitive.read_len());
        let (membership, held) = match Self::enter_stream(backend, inbox, &primitive) {
            Place::Held(membership, limits) => (Some(membership), Some((primitive, (membership, limits)))),
            Place::Alone(membership) => {
                if let Submitted::Done(ended) = backend.submit(&self.context, primitive, token as u64) {
                    self.leave_stream(inbox, membership);
                    return Started::Done(match finish(unit, permit, request.entry, ended, request.charge) {
                        Outcome::Done(Err(BackendError::NoSpace)) => {
                            Outcome::NoRoom(Box::new(request.take()))
                        }
                        outcome => outcome,
                    });
                }
                (membership, None)
            }
        };
        let op = Op {
            outstanding: 1,
            read_len,
            membership,
            ..Op::new(unit, permit, &mut request.take(), inbox, tag, Continuation::Answer)
        };
        self.track(op, token);
        if let Some((primitive, place)) = held {
            self.hold(backend, inbox, (token, primitive), place);
        }
        Started::Pending
    }

    /// Starts an operation other than a plain read or write, which has entered the gate.
    #[inline(never)]
    fn start_other<R>(
        &self,
        unit: &Arc<Unit>,
        permit: Permit,
        mut request: Request,
        inbox: &Rc<Inbox>,
        tag: TaskTag,
    ) -> Started<R> {
        let Request { work, entry, .. } = &request;
        if let BlockOp::LbaStatus { range, allocation_length } = work.op {
            let request = LbaStatusRequest { range, allocation_length };
            self.spawn_lba_status(unit, permit, request, inbox, tag, *entry);
            return Started::Pending;
        }
        if work.op.exclusive_range().is_some() {
            return self.spawn_exclusive(unit, permit, request, inbox, tag);
        }
        if let BlockOp::Erase(erasure) = &work.op {
            let started = self.start_erasure(unit, permit.epoch(), (**erasure).clone(), inbox, tag, *entry);
            // Keep this command counted as in flight until the erase has started, so that a reset or reservation change
            // is ordered entirely before or entirely after the start.
            let _ = unit.gate.leave(permit);
            return started;
        }
        let (parts, then) = work.first();
        let mut op = Op::new(unit, permit, &mut request, inbox, tag, then);
        match self.advance(&mut op, parts) {
            Advanced::Ended(outcome) => Started::Done(outcome),
            Advanced::Pending(token) => {
                // An UNMAP can take seconds. With its ranges locked, a COMPARE AND WRITE on other blocks does not wait.
                if matches!(op.op, BlockOp::Unmap(_)) {
                    op.lock_range();
                }
                if !matches!(op.then, Continuation::Answer) && op.op.modifies() {
                    op.preparation = unit.prepare_write();
                }
                self.track(op, token);
                Started::Pending
            }
        }
    }

    /// Submits the backend operations `parts` of `op`, and continues with the next ones for as long as they complete
    /// immediately.
    fn advance(&self, op: &mut Op, mut parts: Parts) -> Advanced {
        loop {
            // Pick the slot in the operation table first: its index is the completion token, and a completion may be
            // queued before `submit` returns. The completion is only processed later, on this thread.
            let token = self.ops.borrow().vacant_key();
            let data = self.submit(op, parts, token as u64);
            if op.outstanding > 0 {
                return Advanced::Pending(token);
            }
            match op.next(&data) {
                Ok(more) => parts = more,
                Err(miscompare) => return Advanced::Ended(op.finish(data, miscompare)),
            }
        }
    }

    /// Stores `op` in slot `token` of the in-flight table, where the completions of its backend operations will find
    /// it.
    fn track(&self, op: Op, token: usize) {
        let slot = self.ops.borrow_mut().insert(op);
        assert_eq!(slot, token, "the slot changed while an operation was submitted");
    }

    /// Submits `parts` to the backend and records pending counts and errors in `op`. Returns the data of a read that
    /// completed immediately.
    fn submit(&self, op: &mut Op, mut parts: Parts, token: u64) -> Bytes {
        let backend = op.unit.backend();
        let mut data = Bytes::new();
        let Some(backend) = backend.as_ref() else {
            op.error = Some(BackendError::Lost);
            return data;
        };
        // The submission order does not matter: only a deallocation submits more than one backend operation at a time.
        while let Some(part) = parts.pop() {
            op.read_len = part.read_len();
            match backend.submit(&self.context, part, token) {
                Submitted::Pending => op.outstanding += 1,
                Submitted::Done(Ok(bytes)) => {
                    op.then.note_result(&bytes);
                    data = bytes;
                }
                Submitted::Done(Err(err)) => op.error = worse(op.error, err),
            }
        }
        data
    }

    /// Handles the completion of one backend operation. The result of a read contains its data.
    pub(super) fn complete(&self, token: u64, result: Result<Bytes, Errno>) {
        if Steps::is_step(token) {
            return self.steps.complete(token, result);
        }
        let result = result.map_err(|errno| {
            debug!(%errno, "librbd operation failed");
            BackendError::from_errno(errno)
        });
        if merge::is_merged(token) {
            self.complete_merged(token, result);
        } else {
            self.complete_op(token as usize, result);
        }
    }

    /// Handles the result of one backend operation for the entry `token` of the in-flight table.
    #[inline]
    pub(super) fn complete_op(&self, token: usize, result: Result<Bytes, BackendError>) {
        let mut ops = self.ops.borrow_mut();
        let op = ops.get_mut(token).expect("a back end completed an operation that was never submitted");
        op.outstanding -= 1;
        match &result {
            Err(error) => {
                debug!(unit = %op.unit.name, ?error, "an operation has failed");
                op.error = worse(op.error, *error);
            }
            // The image shrank during the read. Fail the command rather than invent data past the end.
            Ok(data) if data.len() < op.read_len => op.error = worse(op.error, BackendError::OutOfRange),
            Ok(data) => op.then.note_result(data),
        }
        let data = result.unwrap_or_default();
        if op.outstanding > 0 {
            return;
        }
        let mut op = ops.remove(token);
        drop(ops);
        let (inbox, tag) = (op.inbox.clone(), op.tag);
        self.leave_stream(&inbox, op.membership.take());
        if let Some(since) = op.first_seen.take() {
            op.unit.slow_ops.record_slow_completion(since, clock::now());
        }
        let advanced = match op.next(&data) {
            Ok(more) => self.advance(&mut op, more),
            Err(miscompare) => Advanced::Ended(op.finish(data, miscompare)),
        };
        match advanced {
            Advanced::Ended(_) if op.is_orphan => {}
            Advanced::Ended(outcome) => inbox.push(tag, outcome),
            Advanced::Pending(token) => self.track(op, token),
        }
    }
}

/// Rechecks the LU's ownership after an operation has completed, and builds the outcome. Read data keeps its buffer
/// reservation until it has been sent.
#[inline(always)]
fn finish(
    unit: &Unit,
    permit: Permit,
    entry: &TaskStamp,
    ended: Result<Bytes, BackendError>,
    charge: &mut Option<Charge>,
) -> Outcome {
    if let Some(outcome) = leave(unit, permit, entry, ended.as_ref().err().copied()) {
        return outcome;
    }
    Outcome::Done(ended.map(|data| match charge.take() {
        Some(charge) if !data.is_empty() => charge.attach(data),
        _ => data,
    }))
}

/// Rechecks the LU's ownership for an operation that completed with `error`. Returns an overriding outcome if the real
/// result must not be reported, for example after a loss of ownership or a reset.
#[inline(always)]
pub(super) fn leave(
    unit: &Unit,
    permit: Permit,
    entry: &TaskStamp,
    error: Option<BackendError>,
) -> Option<Outcome> {
    let reset = entry.is_aborted(unit);
    match job::leave(unit, permit, error) {
        Err(failure) => Some(failure.into()),
        Ok(()) if reset => Some(Outcome::Aborted),
        Ok(()) => None,
    }
}

/// Returns the more severe of two errors.
fn worse(a: Option<BackendError>, b: BackendError) -> Option<BackendError> {
    let rank = |err: BackendError| match err {
        BackendError::Lost => 6,
        BackendError::Unknown => 5,
        BackendError::Medium => 4,
        BackendError::NoSpace => 3,
        BackendError::OutOfRange => 2,
        BackendError::Refused => 1,
        BackendError::Busy => 0,
    };
    Some(match a {
        Some(a) if rank(a) >= rank(b) => a,
        _ => b,
    })
}

#[cfg(test)]
mod tests {
    use lusd_completion::CompletionQueue;
    use lusd_scsi::{
        AccessState, Identity, InitiatorPort, LogicalUnit, LogicalUnitConfig, Nexus, NexusLu, Operation,
        Range,
    };

    use super::*;
    use crate::backend;
    use crate::backend::ram::RamStore;
    use crate::barrier::Arrival;
    use crate::gate::LuEpoch;
    use crate::service::BlockService;

    /// An erase starts after a write has passed the SCSI checks, but before the write enters the gate. The erase cannot
    /// wait for such a write, so the write must be refused.
    #[test]
    fn write_that_passed_the_scsi_checks_is_refused_at_the_gate_if_a_sanitize_has_since_started() {
        const CAPACITY: u64 = 1 << 20;
        let config = LogicalUnitConfig::new(Identity::new([7; 16]), CAPACITY);
        let scsi = LogicalUnit::new(config, AccessState::BecomingReady).unwrap();
        let unit = Unit::new(lus_map::LuId(uuid::Uuid::from_u128(7)), "ram:x".to_owned(), scsi, 1);
        unit.serve(LuEpoch(1), backend::shared(RamStore::new(CAPACITY)));
        let service = BlockService::without_front_end(1);
        let shard = Shard::new(0, service, CompletionQueue::new().unwrap());
        let mut op = BlockOp::Write { range: Range { offset: 0, len: 512 }, fua: false };
        assert_eq!(unit.scsi.admit(&op), Ok(()));
        let now = Instant::now();
        let entry = TaskStamp::new(
            Arrival { barriers: 0, aborts: 0, time: now },
            crate::stale::Proof::acknowledged(now),
        );
        let mut data = Bytes::from_static(&[7; 512]);
        let request = RequestRef { op: &mut op, data: &mut data, charge: &mut None, entry: &entry };
        let initiator = InitiatorPort { name: "iqn.a:host".into(), isid: [0; 6] };
        let nexus = NexusLu::new(&unit.scsi, Nexus { initiator, target_port: 1 }, None);
        let enter =
            || shard.enter::<()>(&unit, nexus.as_handle(), &request, &Arc::default(), false, || Ok(()));
        unit.scsi.begin_operation(Operation::Sanitizing(0)).unwrap();
        match enter() {
            Err(Started::Denied(Denial::Check(check))) => {
                assert_eq!((check.code.asc, check.code.ascq), (4, 0x1b));
            }
            Err(_) => panic!("refused for the wrong reason"),
            Ok(permit) => panic!("entered during an erase: {permit:?}"),
        }
        assert_eq!(unit.gate.in_flight(), 0);
        unit.scsi.set_operation(Operation::None);
        let permit = enter().unwrap_or_else(|_| panic!("refused although the erase has ended"));
        let _ = unit.gate.leave(permit);
    }
}
