//! Starts and stops commands that run in an async task of their own, such as reservation commands and EXTENDED COPY.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use lusd_block::barrier::{Arrival, Denial, may_start};
use lusd_block::cancel::CancelToken;
use lusd_block::copy::abort::CopyAbort;
use lusd_block::copy::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, CopyTarget, RemoteAccess};
use lusd_block::lu::Unit;
use lusd_block::memory::{Charge, Share};
use lusd_block::reserve::{PrRequest, QueuedChange, Reply};
use lusd_block::shard::CopyRequest;
use lusd_block::shard::inbox::{Inbox, Outcome};
use lusd_sam::{TaskTag, Transport};
use lusd_scsi::{ExtendedCopy, Fault, Lun, ReserveRequest, Target};
use tokio::sync::oneshot;

use super::context::TaskContext;
use super::luns::{LunTable, Slot};
use super::nexus::ItNexus;
use super::task::{End, Task};
use crate::refusal::Refusal;
use crate::writer::Candidate;

/// Stops a job, or stops waiting for it. Returns a token if another daemon is still executing a step of the job.
type StopJob = Box<dyn Fn() -> Option<Rc<CancelToken>>>;

/// The LUs that a copy writes to.
type Destinations = Vec<(Lun, Arc<Unit>)>;

/// A connection's jobs: the commands that run in an async task of their own.
#[derive(Default)]
pub(super) struct Jobs {
    running: Vec<(TaskTag, StopJob, Destinations)>,
    /// The steps of stopped copies that another daemon may still be executing.
    pub(super) cancelled_steps: Vec<Rc<CancelToken>>,
    /// The reservation changes that may wait in their LUs' queues. Those that have ended are removed lazily.
    pub(super) queued_changes: Vec<Weak<QueuedChange>>,
}

impl Jobs {
    fn register(&mut self, tag: TaskTag, stop: StopJob) {
        self.running.push((tag, stop, Vec::new()));
    }

    pub(super) fn register_copy(&mut self, tag: TaskTag, (stop, destinations): (StopJob, Destinations)) {
        self.running.push((tag, stop, destinations));
    }

    /// Returns the LUs that the task `of` writes to, if it is a copy.
    pub(super) fn destinations(&self, of: TaskTag) -> impl Iterator<Item = &(Lun, Arc<Unit>)> {
        self.running.iter().filter(move |(tag, ..)| *tag == of).flat_map(|(.., destinations)| destinations)
    }

    /// Registers a job that the shard has started. Setting the flag `stop` stops it.
    pub(super) fn register_flag(&mut self, tag: TaskTag, stop: Rc<Cell<bool>>) {
        self.register(
            tag,
            Box::new(move || {
                stop.set(true);
                None
            }),
        );
    }

    /// Forgets the job of a completed task, if it had one.
    #[inline]
    pub(super) fn remove(&mut self, tag: TaskTag) {
        self.running.retain(|(held, ..)| *held != tag);
    }

    /// Stops the job of the task `of`, or all jobs. Returns true if another daemon is still executing a step for them. The
    /// job's outcome then follows once that daemon has finished or dropped the step.
    pub(super) fn stop(&mut self, of: Option<TaskTag>) -> bool {
        self.cancelled_steps.retain(|token| !token.is_finished());
        let before = self.cancelled_steps.len();
        let stopped = self.running.extract_if(.., |(tag, ..)| of.is_none_or(|of| of == *tag));
        self.cancelled_steps.extend(stopped.filter_map(|(_, stop, _)| stop()));
        self.cancelled_steps.len() > before
    }

    /// Queues a reservation request, or without one the storing of the settings that MODE SELECT has changed. With a
    /// `candidate`, the request needs the writer role.
    pub(super) fn start_reservation(
        &mut self,
        task: &Task,
        (slot, target): (&Slot, &str),
        request: Option<ReserveRequest>,
        change: Option<Arc<QueuedChange>>,
        candidate: Option<Candidate>,
        cx: &TaskContext<'_, impl Transport>,
    ) {
        let (answer, answered) = oneshot::channel();
        // A forwarder before 0.6 relies on the stall bound, so its changes are not renewed.
        self.queued_changes.extend(change.as_ref().filter(|_| task.stamp.may_wait).map(Arc::downgrade));
        let (nexus, arrival) = (slot.nexus.handle(), Some(task.stamp.arrival));
        let (is_barrier, unit) =
            (request.as_ref().is_some_and(ReserveRequest::aborts_tasks), task.unit.clone());
        let view = cx.service.view();
        let by_name = view.targets.get(target).map(|it| it.register_by_name.clone()).unwrap_or_default();
        let request = PrRequest { request, nexus, arrival, change, by_name, answer };
        let outcome = async move {
            // If the reply channel is dropped, the result is unknown and the session must be reset.
            let Ok(reply) = answered.await else { return Outcome::Revoked };
            match reply {
                // A conflict waits too, because it tells a host that repeats the command that the key is gone.
                Reply::Answer(_) if is_barrier => unit.barriers.outlast_former_copies().await,
                Reply::Report(_) => unit.barriers.outlast_preemptions().await,
                _ => {}
            }
            Outcome::Reserved(reply)
        };
        // Aborting the waiter cancels the reservation request if it has not started. A request that is already being
        // written to RADOS still completes, ahead of any later request.
        let Some(candidate) = candidate else {
            request.submit(&task.unit);
            return self.spawn(task.tag, cx.inbox, outcome);
        };
        let unit = task.unit.clone();
        self.spawn(task.tag, cx.inbox, async move {
            match candidate.queue(&unit, request).await {
                Ok(()) => outcome.await,
                Err(refusal) => refusal,
            }
        });
    }

    /// Runs `outcome` as the job of the task `tag`. Stopping the job drops the future.
    pub(super) fn spawn(
        &mut self,
        tag: TaskTag,
        inbox: &Rc<Inbox>,
        outcome: impl Future<Output = Outcome> + 'static,
    ) {
        let waiter = inbox.spawn_outcome(tag, outcome);
        self.register(
            tag,
            Box::new(move || {
                waiter.abort();
                None
            }),
        );
    }
}

/// Reserves up to `bytes` for the buffer of a copy between `units`. Large chunks save round trips, but would take memory from other
/// commands, and would make the steps on a throttled LU long.
fn charge_chunk<'a>(
    share: &Arc<Share>,
    bytes: usize,
    mut units: impl Iterator<Item = &'a Unit>,
) -> Option<Charge> {
    // An RBD rate limit lowers the limit of WRITE SAME.
    let is_throttled = units
        .any(|unit| unit.is_limited() || unit.scsi.limits().write_same_bytes_max < CHUNK_BYTES_MAX as u64);
    let bytes = bytes.min(share.ample_bytes() / CHUNK_BYTES_MIN * CHUNK_BYTES_MIN).max(CHUNK_BYTES_MIN);
    let large = if is_throttled || share.is_scarce() { None } else { share.try_charge(bytes) };
    large.or_else(|| share.try_charge(CHUNK_BYTES_MIN))
}

/// Starts an EXTENDED COPY between LUs that are mapped to this session. `remote` returns the route to another owner. A
/// late copy is refused, because it cannot lock all of its blocks.
pub(super) fn start_copy(
    task: &Task,
    copy: Box<ExtendedCopy>,
    luns: &LunTable,
    it_nexus: &ItNexus,
    remote: impl Fn(Lun, Arrival, &Rc<CopyAbort>) -> Option<Rc<dyn RemoteAccess>>,
    cx: &TaskContext<'_, impl Transport>,
) -> Result<(StopJob, Destinations), End> {
    let Task { tag, lun, ref unit, stamp, .. } = *task;
    let received = stamp.arrival.time;
    let nexus = luns.get_mapped(lun, unit).ok_or(Denial::Unmapped)?.nexus.handle();
    let lookup =
        |target: &Target| luns.iter().find(|(_, slot)| target.matches(&slot.unit.scsi, it_nexus.port()));
    if cx.is_late(&stamp) {
        copy.record.end(Err(Fault::CopyAborted.into()));
        return Err(Refusal::Late.into());
    }
    let units: Vec<_> = copy.targets.iter().filter_map(lookup).map(|(_, slot)| slot.unit.clone()).collect();
    let share = Arc::clone(&cx.memory.of(unit.data_pool()));
    let charge = Box::new(move |bytes| charge_chunk(&share, bytes, units.iter().map(|unit| &**unit)));
    let addressed = unit.clone();
    let abort = CopyAbort::new(unit.clone(), cx.inbox, move || {
        matches!(may_start(&addressed, &nexus, stamp.arrival, None), Err(Denial::Aborted { .. }))
    });
    let destinations =
        copy.destinations().filter_map(lookup).map(|(lun, slot)| (*lun, slot.unit.clone())).collect();
    let find = |target: &Target| {
        let (lun, slot) = lookup(target)?;
        let barriers = if task.is_for(&slot.unit) {
            stamp.arrival.barriers
        } else {
            slot.unit.barriers.last_before(received)
        };
        let arrival = Arrival { barriers, aborts: slot.nexus.aborts(), time: received };
        Some(CopyTarget {
            unit: slot.unit.clone(),
            nexus: slot.nexus.handle(),
            arrival,
            is_protected: if task.is_write_protected
                || luns.is_protected(*lun)
                || luns.is_granted_after(*lun, received)
            {
                Rc::new(Cell::new(true))
            } else {
                slot.protection()
            },
            user: slot.user(it_nexus).clone(),
            remote: remote(*lun, arrival, &abort),
        })
    };
    let (targets, record) = (copy.targets.iter().map(find).collect(), copy.record.clone());
    cx.shard.spawn_copy(
        unit,
        CopyRequest {
            copy,
            targets,
            owner: remote(lun, task.stamp.arrival, &abort),
            abort: abort.clone(),
            charge,
        },
        cx.inbox,
        tag,
        stamp,
    );
    let stop = move || {
        record.end(Err(Fault::CopyAborted.into()));
        abort.request()
    };
    Ok((Box::new(stop), destinations))
}
