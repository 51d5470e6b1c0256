//! Multi-step jobs that run in their own task on the shard and deliver their outcome to the connection's inbox.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lusd_common::clock;
use lusd_sam::TaskTag;
use lusd_scsi::{BlockOp, Erasure, ExtendedCopy, Fault, Range, lba_status};
use tokio::sync::watch;

use super::Shard;
use super::in_flight::{JobInfo, name};
use super::inbox::{Inbox, Outcome};
use super::operations::{Started, leave};
use crate::backend::BackendError;
use crate::cancel::CancelToken;
use crate::copy::abort::CopyAbort;
use crate::copy::{CopyJob, CopyTarget, RemoteAccess};
use crate::erase::{self, EraseJob, Stage};
use crate::gate::{LuEpoch, Permit};
use crate::job::{self, Failure, Job};
use crate::lu::Unit;
use crate::memory::Charge;
use crate::work::{Request, TaskStamp, Work};

/// Interval at which a command waiting for an erase checks whether it has been aborted.
const ERASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The parameters of a GET LBA STATUS command.
pub(super) struct LbaStatusRequest {
    /// The blocks to report on.
    pub(super) range: Range,
    /// Maximum length of the response, in bytes.
    pub(super) allocation_length: u32,
}

/// An EXTENDED COPY that is ready to run.
pub struct CopyRequest {
    /// The parsed parameter list.
    pub copy: Box<ExtendedCopy>,
    /// The LU for each target descriptor, or `None` if no LU of the session matches it.
    pub targets: Vec<Option<CopyTarget>>,
    /// See [`CopyJob::owner`].
    pub owner: Option<Rc<dyn RemoteAccess>>,
    /// Stops the copy when its task is aborted.
    pub abort: Rc<CopyAbort>,
    /// See [`CopyJob::charge`].
    pub charge: Box<dyn Fn(usize) -> Option<Charge>>,
}

impl Shard {
    /// Spawns a job that runs once it has exclusive access to its block range.
    #[cold]
    pub(super) fn spawn_exclusive<R>(
        &self,
        unit: &Arc<Unit>,
        permit: Permit,
        request: Request,
        inbox: &Rc<Inbox>,
        tag: TaskTag,
    ) -> Started<R> {
        let work = Work { op: request.work.op.clone(), data: request.work.data.clone() };
        let entry = request.entry;
        let shard = self.me.upgrade().expect("the shard outlives its callers");
        let (unit, inbox, stop) = (unit.clone(), inbox.clone(), Rc::new(Cell::new(false)));
        let stopped = stop.clone();
        let registration = self.register_job(JobInfo {
            unit: unit.clone(),
            inbox: inbox.clone(),
            entry,
            operation: name(&work.op),
            range: work.op.exclusive_range(),
            stop: stop.clone(),
        });
        let preparation = unit.prepare_write();
        self.spawn(async move {
            let (epoch, stall_bound) = (permit.epoch(), shard.service.stall_bound);
            let job = Job { steps: &shard.steps, unit: &unit, epoch, entry, stall_bound, stop: &stopped };
            let result = match job.wait_exclusive(&permit).await {
                Ok(()) => job.run_exclusive(work).await,
                Err(failure) => Err(failure),
            };
            let error = if let Err(Failure::Backend(error)) = result { Some(error) } else { None };
            let refused = leave(&unit, permit, &entry, error);
            let outcome = refused.unwrap_or_else(|| match result {
                Ok(_) => Outcome::Done(Ok(Bytes::new())),
                Err(Failure::NoRoom) => Outcome::NoRoom(Box::new(request)),
                // A part that was stored, or that a journal replays, would fail the next comparison.
                Err(Failure::Backend(BackendError::NoSpace))
                    if !matches!(request.work.op, BlockOp::CompareAndWrite(_)) =>
                {
                    Outcome::NoRoom(Box::new(request))
                }
                Err(failure) => failure.into(),
            });
            drop((registration, preparation));
            inbox.push(tag, outcome);
        });
        Started::Stoppable(stop)
    }

    /// Spawns a GET LBA STATUS job, which finds the mapped extents in a range.
    #[cold]
    pub(super) fn spawn_lba_status(
        &self,
        unit: &Arc<Unit>,
        mut permit: Permit,
        LbaStatusRequest { range, allocation_length }: LbaStatusRequest,
        inbox: &Rc<Inbox>,
        tag: TaskTag,
        entry: TaskStamp,
    ) {
        let (unit, inbox) = (unit.clone(), inbox.clone());
        unit.gate.lock_ranges(&mut permit, &[]);
        let registration = self.register_job(JobInfo {
            unit: unit.clone(),
            inbox: inbox.clone(),
            entry,
            operation: "get lba status",
            range: Some(range),
            stop: Rc::default(),
        });
        self.spawn(async move {
            let _registration = registration;
            let result = tokio::select! {
                biased;
                result = job::mapped(&unit, range) => result,
                () = unit.gate.revoked(permit.epoch()) => Err(BackendError::Lost),
            };
            let refused = leave(&unit, permit, &entry, result.as_ref().err().copied());
            let block_size = unit.scsi.block_size();
            let outcome = refused.unwrap_or_else(|| match result {
                Ok(mapped) => Outcome::Data(lba_status(block_size, range, &mapped, allocation_length)),
                Err(error) => Outcome::Done(Err(error)),
            });
            inbox.push(tag, outcome);
        });
    }

    /// Starts a SANITIZE or FORMAT UNIT in the background. The command completes when the erase finishes or, with IMMED
    /// set, once the image metadata records that an erase is in progress.
    #[cold]
    pub(super) fn start_erasure<R>(
        &self,
        unit: &Arc<Unit>,
        epoch: LuEpoch,
        erasure: Erasure,
        inbox: &Rc<Inbox>,
        tag: TaskTag,
        entry: TaskStamp,
    ) -> Started<R> {
        let before = match erase::begin(unit, erasure.kind) {
            Ok(Some(before)) => before,
            Ok(None) => return Started::Done(Outcome::Done(Ok(Bytes::new()))),
            Err(check) => return Started::Done(Outcome::Check(check)),
        };
        let shard = self.me.upgrade().expect("the shard outlives its callers");
        let (immediate, stage) = (erasure.immediate, watch::Sender::new(Stage::Beginning));
        let mut seen = stage.subscribe();
        let erased = unit.clone();
        // The erase outlasts its command, and a loss of access must not be confirmed while it runs.
        let listed = self.register_job(JobInfo {
            unit: unit.clone(),
            inbox: inbox.clone(),
            entry,
            operation: "writes of an erase",
            range: Some(Range { offset: 0, len: unit.scsi.capacity_bytes() }),
            stop: Rc::default(),
        });
        self.spawn(async move {
            let _listed = listed;
            let (steps, index, service) = (&shard.steps, shard.index, &*shard.service);
            let stall_detector = &service.stall_detector;
            let erasing = EraseJob { steps, shard: index, unit: &erased, epoch, before, stall_detector };
            erasing.run(&erasure, &stage, || service.lock_in_flight_ranges(&erased)).await;
        });
        let (unit, inbox, stop) = (unit.clone(), inbox.clone(), Rc::new(Cell::new(false)));
        let stopped = stop.clone();
        let registration = self.register_job(JobInfo {
            unit: unit.clone(),
            inbox: inbox.clone(),
            entry,
            operation: "erase",
            range: None,
            stop: stop.clone(),
        });
        self.spawn(async move {
            let _registration = registration;
            let outcome = loop {
                let stage = *seen.borrow_and_update();
                match stage {
                    Stage::Marked if immediate => break Outcome::Done(Ok(Bytes::new())),
                    Stage::Ended(Ok(())) => break Outcome::Done(Ok(Bytes::new())),
                    // The erase was interrupted because this daemon no longer serves the LU. Report that, not a failed
                    // erase.
                    Stage::Ended(Err(Failure::Aborted)) => {
                        break Outcome::Check(unit.scsi.not_serving_sense(None));
                    }
                    Stage::Ended(Err(Failure::Backend(error))) => match unit.scsi.operation().check() {
                        Some(check) => break Outcome::Check(check),
                        None => break Outcome::Done(Err(error)),
                    },
                    Stage::Ended(Err(failure)) => break failure.into(),
                    _ if stopped.get() || entry.is_aborted(&unit) => break Outcome::Aborted,
                    Stage::Beginning | Stage::Marked => {
                        // Recheck after either a stage change or the timeout.
                        let _ = tokio::time::timeout(ERASE_POLL_INTERVAL, seen.changed()).await;
                    }
                }
            };
            inbox.push(tag, outcome);
        });
        Started::Stoppable(stop)
    }

    /// Spawns an EXTENDED COPY, which delivers its outcome to `inbox`. Aborting the copy stops it before its next step.
    pub fn spawn_copy(
        &self,
        unit: &Arc<Unit>,
        CopyRequest { copy, targets, owner, abort, charge }: CopyRequest,
        inbox: &Rc<Inbox>,
        tag: TaskTag,
        entry: TaskStamp,
    ) {
        let shard = self.me.upgrade().expect("the shard outlives its callers");
        let (unit, inbox) = (unit.clone(), inbox.clone());
        let stalls = self.heartbeat(clock::now());
        let registration = self.register_job(JobInfo {
            unit: unit.clone(),
            inbox: inbox.clone(),
            entry,
            operation: "extended copy",
            range: None,
            stop: abort.requested().clone(),
        });
        self.update_copies(|copies| copies.push(abort.clone()));
        self.spawn(async move {
            let _registration = registration;
            let check_alive = || {
                let gone = abort.is_aborted() || shard.service.is_isolated();
                let stalled = shard.heartbeat(clock::now()) != stalls;
                if gone || stalled { Err(Failure::Aborted) } else { Ok(()) }
            };
            let is_heard = || abort.is_host_alive(shard.service.stall_bound);
            let list_write = |unit: &Arc<Unit>, range| {
                let (unit, inbox, stop) = (unit.clone(), inbox.clone(), abort.requested().clone());
                let entry = TaskStamp { accepted: clock::now(), for_data_us: 0, ..entry };
                shard.register_job(JobInfo {
                    unit,
                    inbox,
                    entry,
                    operation: "write of a copy",
                    range: Some(range),
                    stop,
                })
            };
            let copying = CopyJob {
                list_write: &list_write,
                steps: &shard.steps,
                shard: shard.index,
                stall_detector: &shard.service.stall_detector,
                full_pool_wait: &shard.service.full_pool_wait,
                unit: &unit,
                owner: owner.as_deref(),
                abort: &abort,
                entry,
                charge: &*charge,
                stall_bound: shard.service.stall_bound,
                check_alive: &check_alive,
                is_heard: &is_heard,
            };
            let result = copying.run(&copy, &targets).await;
            shard.update_copies(|copies| copies.retain(|held| !Rc::ptr_eq(held, &abort)));
            // If the copy was aborted on request, the code that requested the abort has already recorded the copy's
            // final status.
            if !abort.requested().get() {
                copy.record.end(match result {
                    Ok(()) => Ok(()),
                    Err(Failure::Check(check)) => Err(check),
                    Err(_) => Err(Fault::CopyAborted.into()),
                });
            }
            let outcome = result.map_or_else(Outcome::from, |()| Outcome::Done(Ok(Bytes::new())));
            inbox.push(tag, outcome);
        });
    }

    /// Applies `change` to the shard's list of running EXTENDED COPY commands, and publishes their number to
    /// `ShardBroadcast`.
    fn update_copies(&self, change: impl FnOnce(&mut Vec<Rc<CopyAbort>>)) {
        let mut copies = self.copies.borrow_mut();
        change(&mut copies);
        self.service.broadcast.set_copy_count(self.index, copies.len());
    }

    /// For each aborted EXTENDED COPY that was addressed to one of `units`, cancels the step that another daemon is
    /// executing. The caller must wait on the returned tokens before reporting the abort as complete.
    pub(super) fn cancel_remote_copy_steps(&self, units: &[Arc<Unit>]) -> Vec<Rc<CancelToken>> {
        let copies = self.copies.borrow();
        copies
            .iter()
            .filter(|abort| abort.is_aborted_on(units))
            .filter_map(|abort| abort.cancel_remote_step())
            .collect()
    }
}
