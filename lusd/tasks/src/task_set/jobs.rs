//! Starts and stops commands that run in an async task of their own, such as reservation commands and EXTENDED COPY.

use std::cell::Cell;
use std::rc::Rc;

use lusd_block::cancel::CancelToken;
use lusd_block::copy::abort::CopyAbort;
use lusd_block::copy::{CHUNK_BYTES, CopyTarget};
use lusd_block::reserve::PrRequest;
use lusd_block::shard::CopyRequest;
use lusd_block::shard::inbox::{Inbox, Outcome};
use lusd_block::stale::Change;
use lusd_sam::{TaskTag, Transport};
use lusd_scsi::{ExtendedCopy, Fault, ReserveRequest, Target};
use tokio::sync::oneshot;

use super::forwarding::remote_lu;
use super::luns::{LunTable, Slot};
use super::nexus::ItNexus;
use super::task::{ScsiTask, TaskContext};
use super::writer::Candidate;

/// Callback that stops a job (a command that runs in its own async task) or stops waiting for the job. It returns a
/// token if a peer daemon is still executing part of the job. Wait for that token before reporting the abort as
/// complete.
type StopJob = Box<dyn Fn() -> Option<Rc<CancelToken>>>;

/// A connection's jobs: the commands that run in an async task of their own, each with the callback that stops it.
#[derive(Default)]
pub(super) struct Jobs(Vec<(TaskTag, StopJob)>);

impl Jobs {
    /// Registers a multi-step operation (job) that the shard has started. Setting the `stop` flag stops the job.
    pub(super) fn register(&mut self, tag: TaskTag, stop: Rc<Cell<bool>>) {
        let stop = move || {
            stop.set(true);
            None
        };
        self.0.push((tag, Box::new(stop)));
    }

    /// Forgets the stop callback of a completed task, if the task ran as a multi-step operation (job).
    #[inline]
    pub(super) fn remove(&mut self, tag: TaskTag) {
        self.0.retain(|(held, _)| *held != tag);
    }

    /// Stops the multi-step operation (job) of task `of`, or all jobs if `of` is `None`, so that they start no further
    /// I/O. Returns a cancel token for each read or write that a peer daemon is still executing for these jobs.
    pub(super) fn stop(&mut self, of: Option<TaskTag>) -> Vec<Rc<CancelToken>> {
        let stopped = self.0.extract_if(.., |(tag, _)| of.is_none_or(|of| of == *tag));
        stopped.filter_map(|(_, stop)| stop()).collect()
    }

    /// Queues a SCSI reservation request for the async task that manages the LU's reservations. Without a `request`,
    /// asks that task to persist the settings changed by MODE SELECT instead. With a `candidate`, the request needs the
    /// writer role.
    pub(super) fn start_reservation(
        &mut self,
        task: &ScsiTask,
        slot: &Slot,
        request: Option<ReserveRequest>,
        change: Option<Change>,
        candidate: Option<Candidate>,
        cx: &TaskContext<'_, impl Transport>,
    ) {
        let ScsiTask { tag, ref unit, ref stamp, .. } = *task;
        let (answer, answered) = oneshot::channel();
        let request = PrRequest {
            request,
            nexus: slot.nexus.handle(),
            reset_generation: stamp.reset_generation,
            aborts: stamp.aborts,
            deadline: stamp.arrived + cx.stall_bound(),
            change,
            answer,
        };
        // If the reply channel is dropped, the result is unknown and the session must be reset.
        let outcome = async move { answered.await.map_or(Outcome::Revoked, Outcome::Reserved) };
        // Aborting the waiter cancels the reservation request if it has not started. A request that is already being
        // written to RADOS still completes, ahead of any later request.
        let Some(candidate) = candidate else {
            unit.pr_requests.push(request);
            return self.spawn(tag, cx.inbox, outcome);
        };
        let unit = unit.clone();
        self.spawn(tag, cx.inbox, async move {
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
        self.0.push((
            tag,
            Box::new(move || {
                waiter.abort();
                None
            }),
        ));
    }

    /// Starts an EXTENDED COPY between LUs that are mapped to this session. Returns false if it is late, because it
    /// cannot lock all of its blocks, or if there is no buffer memory for it.
    pub(super) fn start_copy(
        &mut self,
        task: &ScsiTask,
        copy: Box<ExtendedCopy>,
        luns: &LunTable,
        it_nexus: &ItNexus,
        cx: &TaskContext<'_, impl Transport>,
    ) -> bool {
        let ScsiTask { tag, lun, ref unit, stamp } = *task;
        let Some(charge) =
            cx.memory.of(unit.data_pool()).try_charge_deferrable(CHUNK_BYTES).filter(|_| !cx.is_late(&stamp))
        else {
            copy.record.end(Err(Fault::CopyAborted.into()));
            return false;
        };
        let nexus = luns.get_mapped(lun, unit).map(|slot| slot.nexus.handle());
        let copy_unit = unit.clone();
        let abort = CopyAbort::new(unit.clone(), cx.inbox, move || {
            stamp.is_aborted(&copy_unit) || nexus.as_ref().is_some_and(|nexus| nexus.aborts() != stamp.aborts)
        });
        let find = |target: &Target| {
            let mut slots = luns.iter();
            let (lun, slot) = slots.find(|(_, slot)| target.matches(&slot.unit.scsi, it_nexus.port()))?;
            let (nexus, aborts) = (slot.nexus.handle(), slot.nexus.aborts());
            Some(CopyTarget {
                unit: slot.unit.clone(),
                nexus,
                aborts,
                user: slot.user(it_nexus).clone(),
                remote: remote_lu(*lun, &abort, it_nexus, cx),
            })
        };
        let targets = copy.targets.iter().map(find).collect();
        let record = copy.record.clone();
        let request = CopyRequest { copy, targets, abort: abort.clone(), charge };
        cx.shard.spawn_copy(unit, request, cx.inbox, tag, stamp);
        let stop = move || {
            record.end(Err(Fault::CopyAborted.into()));
            abort.request()
        };
        self.0.push((tag, Box::new(stop)));
        true
    }
}
